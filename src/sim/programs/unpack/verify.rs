//! Reads the directory of a burst, and compares it with the burst's changes.
//!
//! 1. While the writer has its session, all changes are visible.
//! 2. Otherwise a prefix of the changes to names and attributes is, including all saved ones.
//! 3. A writer that lives replays all changes, or records a loss.
//! 4. Its data is then in the files, or parked.
//!
//! Each call starts from a remembered inode, so that any of them can be a new daemon's first.

use std::fmt::{Debug, Display};
use std::sync::Arc;

use super::burst::{Burst, Folder, LABEL, content_of};
use super::{INTRUDER, Unpack};
use crate::checker::Checker;
use crate::cluster::Mount;
use crate::history::Fate;
use crate::models::directory::{Directory, Entries, Number};
use crate::programs::{Content, must_be_parked, read_path};
use okapifs_client::Fs;
use okapifs_protocol::types::{Errno, FileKind, Ino};

impl Unpack<'_> {
    /// Returns `None` if it could not read everything.
    pub(super) async fn verify(&self, mount: &Mount, at: usize) -> Option<()> {
        let burst = self.bursts.borrow()[at].clone();
        if burst.may_be_outside && mount.setup.has_subtree {
            return None;
        }
        let found = self.read_directory(mount, &burst).await?;
        self.judge_directory(&burst, &found);
        let mut whole = Vec::new();
        for &(kind, number) in found.entries.values() {
            match (kind, burst.inodes.get(&number)) {
                (FileKind::Symlink, Some(&ino)) => {
                    self.verify_link(mount, &burst, number, ino).await?;
                }
                (_, Some(_)) if self.verify_file(mount, &burst, number).await? => {
                    whole.push(number);
                }
                _ => {}
            }
        }
        if !burst.is_settled {
            return Some(());
        }
        for (&file, &ino) in burst.inodes.iter().filter(|_| !burst.writer.process.is_dead()) {
            if burst.last().has_file(file) && !whole.contains(&file) {
                must_be_parked(&self.history, ino, &content_of(file), Vec::new());
            }
        }
        let burst = &mut self.bursts.borrow_mut()[at];
        (burst.states, burst.is_in_doubt) = (vec![found], false);
        burst.saved_files.extend(whole);
        Some(())
    }

    /// Lists a directory without the names that other mounts have taken.
    pub(super) async fn list(
        &self,
        mount: &Mount,
        folder: Folder,
    ) -> Option<Vec<(Number, FileKind, Ino)>> {
        let list = move |fs: Arc<Fs>| async move {
            let entries = fs.readdir(folder.ino, 0, 100, false).await?.entries.into_iter();
            Ok(Vec::from_iter(entries.map(|entry| (escaped(&entry.name), entry.kind, entry.ino))))
        };
        let entries = self.ask(mount, format!("list {}", folder.ino), list).await?;
        let own = entries.into_iter().filter(|(_, kind, _)| *kind != INTRUDER);
        Some(own.map(|(name, kind, ino)| (self.number(folder, &name), kind, ino)).collect())
    }

    async fn read_directory(&self, mount: &Mount, burst: &Burst) -> Option<Directory> {
        let folder @ Folder { ino: dir, .. } = burst.folder;
        let entry = |(name, kind, ino)| {
            let known = burst.inodes.iter().find(|(_, known)| **known == ino);
            (name, (kind, known.map_or(name, |(number, _)| *number)))
        };
        let entries = Entries::from_iter(self.list(mount, folder).await?.into_iter().map(entry));
        let stat =
            move |fs: Arc<Fs>| async move { fs.getattr(dir).await.map(|it| (it.mode, it.uid)) };
        let (mode, uid) = self.ask(mount, format!("get the mode and owner of {dir}"), stat).await?;
        if uid != mount.setup.policy().to_local(burst.uid) {
            self.fail(
                Checker::Names,
                format_args!("{dir} belongs to {} in the cluster", burst.uid),
            );
        }
        let get_label = move |fs: Arc<Fs>| async move {
            match fs.listxattr(dir).await?.is_empty() {
                true => Ok(None),
                false => Ok(Some(escaped(&fs.getxattr(dir, LABEL).await?))),
            }
        };
        let label = self.ask(mount, format!("get the label of {dir}"), get_label).await?;
        Some(Directory { entries, mode, label: label.map(|label| self.number(folder, &label)) })
    }

    fn judge_directory(&self, burst: &Burst, found: &Directory) {
        let is_complete = self.is_complete(burst);
        let acknowledged = burst.states.len() - 1 - usize::from(burst.is_in_doubt);
        let allowed = &burst.states[if is_complete { acknowledged } else { 0 }..];
        // A replay may advance between the listing and the other calls.
        let is_stable = is_complete || burst.is_settled;
        let fits =
            |state: &Directory| state == found || !is_stable && state.entries == found.entries;
        // docs/reference/mount-failures.md: a lost chmod still removes the permissions that it
        // would have removed.
        let fits_lost_chmod = |pair: &[Directory]| {
            *found == Directory { mode: pair[0].mode & pair[1].mode, ..pair[0].clone() }
        };
        if !allowed.iter().any(fits) && !allowed.windows(2).any(fits_lost_chmod) {
            let allowed = String::from_iter(allowed.iter().map(|state| format!("\n  {state:?}")));
            let dir = burst.folder.ino;
            self.fail(
                Checker::Names,
                format_args!("{dir} is {found:?}, but must be one of:{allowed}"),
            );
        }
    }

    async fn verify_link(
        &self,
        mount: &Mount,
        burst: &Burst,
        link: Number,
        ino: Ino,
    ) -> Option<()> {
        let read = move |fs: Arc<Fs>| async move { Ok(escaped(&fs.readlink(ino).await?)) };
        let what = format!("read the link {link}");
        match self.history.call(mount, what, &[Errno::Stale], read).await.1? {
            Ok(target) if burst.folder.number(&target) == Some(link) => Some(()),
            Err(_) if !self.is_complete(burst) && !burst.is_settled => Some(()),
            _ => self.fail(Checker::Names, format_args!("the link {link} has lost its target")),
        }
    }

    /// Returns whether the file is whole.
    async fn verify_file(&self, mount: &Mount, burst: &Burst, file: Number) -> Option<bool> {
        let ino = burst.inodes[&file];
        let (what, read) = (format!("read {file}"), move |fs| read_path(fs, ino, Vec::new()));
        let read = self.history.call(mount, what, &[Errno::Stale], read).await.1?;
        let is_whole = read.is_ok_and(|Content(bytes)| bytes == content_of(file));
        let is_saved = burst.saved_files.contains(&file) && burst.last().has_file(file);
        if !is_whole && (is_saved || self.is_complete(burst)) {
            self.fail(
                Checker::Content,
                format_args!("the unpacked file {file} is not as it was written"),
            );
        }
        Some(is_whole)
    }

    /// Returns true if no change that the writer has acknowledged may be missing.
    fn is_complete(&self, burst: &Burst) -> bool {
        match self.history.fate(burst.owner, self.history.now()) {
            Fate::Intact => true,
            Fate::Evicted => burst.is_settled && !burst.writer.has_recorded_loss(),
            Fate::Dead => false,
        }
    }

    async fn ask<T, F>(
        &self,
        mount: &Mount,
        what: String,
        call: impl FnOnce(Arc<Fs>) -> F + Clone + Send + 'static,
    ) -> Option<T>
    where
        T: Debug + Send + 'static,
        F: Future<Output = Result<T, Errno>> + Send,
    {
        self.history.call(mount, what, &[], call).await.1?.ok()
    }

    fn number(&self, folder: Folder, text: &str) -> Number {
        let unknown = || self.fail(Checker::Names, format_args!("no program has written {text}"));
        folder.number(text).unwrap_or_else(unknown)
    }

    fn fail(&self, checker: Checker, what: impl Display) -> ! {
        self.history.fail(checker, self.history.now(), what)
    }
}

fn escaped(text: &[u8]) -> String {
    text.escape_ascii().to_string()
}
