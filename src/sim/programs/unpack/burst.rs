//! Makes the changes of one burst, and records what its mount has promised about them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;

use crate::checks::SECRET;
use crate::cluster::Mount;
use crate::crash::Thread;
use crate::history::{History, Owner};
use crate::models::directory::{Change, Directory, Number};
use crate::programs::{READ_WRITE, ROOT, content, new_inode};
use okapifs_client::Fs;
use okapifs_client::fs::{NewInode, Place, SetAttr};
use okapifs_protocol::types::{Errno, FileKind, Ino};
use okapifs_protocol::wire::mutations::{RenameMode, XattrMode};

pub(super) const LABEL: &[u8] = b"user.label";

/// A directory, and the form of the names in it.
#[derive(Clone, Copy)]
pub(super) struct Folder {
    pub(super) ino: Ino,
    /// Its volume encrypts names.
    pub(super) is_secret: bool,
}

#[derive(Clone)]
pub(super) struct Burst {
    pub(super) folder: Folder,
    pub(super) writer: Mount,
    /// The session that created the directory.
    pub(super) owner: Owner,
    /// The directory's user ID in the cluster.
    pub(super) uid: u32,
    /// The last state that is known to be saved, and the state after each later change.
    pub(super) states: Vec<Directory>,
    /// The last change has failed, and may or may not have been applied.
    pub(super) is_in_doubt: bool,
    /// The inodes whose creations and writes have succeeded.
    pub(super) inodes: BTreeMap<Number, Ino>,
    pub(super) saved_files: BTreeSet<Number>,
    pub(super) may_be_outside: bool,
    /// The writer will replay nothing more.
    pub(super) is_settled: bool,
}

impl Folder {
    /// Returns the name, link target or attribute value that a number stands for.
    pub(super) fn text(self, number: Number) -> Vec<u8> {
        format!("{}{number}", self.prefix()).into_bytes()
    }

    pub(super) fn number(self, text: &str) -> Option<Number> {
        text.strip_prefix(self.prefix())?.parse().ok()
    }

    fn prefix(self) -> &'static str {
        if self.is_secret { SECRET } else { "public-" }
    }
}

pub(super) fn content_of(file: Number) -> Bytes {
    content(file, 0..8 + file as usize * 997 % 6000)
}

impl Burst {
    pub(super) fn new(folder: Folder, writer: &Mount, owner: Owner, local_uid: u32) -> Self {
        Self {
            folder,
            writer: writer.clone(),
            owner,
            uid: writer.setup.policy().to_cluster(local_uid),
            states: vec![Directory::NEW],
            is_in_doubt: false,
            inodes: BTreeMap::new(),
            saved_files: BTreeSet::new(),
            may_be_outside: false,
            is_settled: false,
        }
    }

    pub(super) fn last(&self) -> &Directory {
        self.states.last().expect("one state is saved")
    }

    /// Returns true if the change has succeeded.
    pub(super) async fn change(&mut self, history: &History<'_>, change: Change) -> bool {
        // A file without a name does not survive its session.
        let expected: &[Errno] = if matches!(change, Change::Publish(_)) {
            &[Errno::Stale, Errno::NotFound]
        } else {
            &[]
        };
        let what = format!("{change:?} in {}", self.folder.ino);
        let requests = async |thread: &Thread<'_>| self.request(thread, change).await;
        let (_, answer) = history.change(&self.writer, what, expected, requests).await;
        self.states.push(self.last().clone().after(change));
        let Some(Ok(made)) = answer else {
            self.is_in_doubt = true;
            return false;
        };
        self.inodes.extend(made);
        let is_saved = match change {
            Change::Write(file) if self.writer.setup.has("sync_on_close") => {
                self.saved_files.insert(file);
                true
            }
            Change::Chmod(_) | Change::Label(_) => false,
            _ => self.writer.setup.syncs_names(),
        };
        if is_saved {
            self.states.drain(..self.states.len() - 1);
        }
        true
    }

    /// Returns the inode that the change has created.
    async fn request(
        &self,
        thread: &Thread<'_>,
        change: Change,
    ) -> Result<Option<(Number, Ino)>, Errno> {
        let folder @ Folder { ino: dir, .. } = self.folder;
        let ino_of = |name: Number| self.inodes[&self.last().entries[&name].1];
        match change {
            Change::Write(file) | Change::Publish(file) => {
                let is_named = matches!(change, Change::Write(_));
                return Ok(Some((file, self.write(thread, file, is_named).await?)));
            }
            Change::Symlink(name) => {
                let new = NewInode { target: folder.text(name), ..new_inode(FileKind::Symlink) };
                let make = move |fs: Arc<Fs>| async move {
                    fs.make(ROOT, dir, &folder.text(name), new).await
                };
                return Ok(Some((name, thread.request(make).await?.ino)));
            }
            Change::Link { from, to } => self.link(thread, ino_of(from), to).await?,
            Change::Rename { from, to, mode } => {
                let rename = thread.request(move |fs| async move {
                    fs.rename(dir, &folder.text(from), dir, &folder.text(to), mode).await
                });
                match mode {
                    RenameMode::Replace => self.removing(to, rename).await?,
                    _ => rename.await?,
                }
            }
            Change::Remove(name) => {
                let unlink = thread.request(move |fs| async move {
                    match fs.remove_deferred(dir, &folder.text(name), false).await {
                        Some(_) => Ok(()),
                        None => fs.unlink(dir, &folder.text(name)).await,
                    }
                });
                self.removing(name, unlink).await?;
            }
            Change::Chmod(mode) => {
                let changes = SetAttr { mode: Some(mode), ..SetAttr::default() };
                thread.request(move |fs| async move { fs.setattr(dir, changes).await }).await?;
            }
            Change::Label(label) => {
                let set = move |fs: Arc<Fs>| async move {
                    match label.map(|label| folder.text(label)) {
                        Some(value) => {
                            fs.setxattr(dir, LABEL, &value, XattrMode::Create, false).await
                        }
                        None => fs.removexattr(dir, LABEL).await,
                    }
                };
                thread.request(set).await?;
            }
        }
        Ok(None)
    }

    /// Runs a call that removes a name. The kernel refers to its file until the call returns.
    async fn removing<T>(&self, name: Number, call: impl Future<Output = T>) -> T {
        match self.last().entries[&name] {
            (FileKind::Regular, file) => self.writer.referring_to(self.inodes[&file], call).await,
            _ => call.await,
        }
    }

    async fn write(&self, thread: &Thread<'_>, file: Number, is_named: bool) -> Result<Ino, Errno> {
        let folder = self.folder;
        let create = move |fs: Arc<Fs>| async move {
            match is_named {
                true => fs.create(ROOT, folder.ino, &folder.text(file), 0o644, READ_WRITE).await,
                false => fs.create_nameless(ROOT, folder.ino, 0o644, READ_WRITE, true).await,
            }
        };
        let (attr, handle) = thread.request(create).await?;
        let written = async {
            thread.write(handle, Place::At(0), content_of(file), false).await?;
            if !is_named {
                self.link(thread, attr.ino, file).await?;
            }
            thread
                .request(move |fs| async move { fs.flush(handle, fs.syncs_on_close()).await })
                .await
        };
        let written = written.await;
        thread.release(handle).await;
        written.map(|()| attr.ino)
    }

    async fn link(&self, thread: &Thread<'_>, ino: Ino, name: Number) -> Result<(), Errno> {
        let (dir, name) = (self.folder.ino, self.folder.text(name));
        thread.request(move |fs| async move { fs.link(ino, dir, &name).await.map(drop) }).await
    }
}
