//! Namespace operations: lookup, creation, removal, renaming and listing.

use std::sync::Arc;

use super::{Caller, Changed, Fs, Handle, Listing, NewInode, OpenMode};
use crate::file::File;
use crate::files::{CREATION, Unlinking};
use crate::journal::requests::{self, Step};
use crate::locks::wal::Database;
use crate::losses::{Effect, Name};
use crate::rider::Rider;
use crate::session::allowances::Owners;
use crate::session::change_error::ChangeError;
use crate::session::queries::Writers;
use crate::session::{unpack, wrong_reply};
use okapifs_protocol::types::limits::NAME_MAX;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino, SessionId};
use okapifs_protocol::wire::metadata::MUTATIONS_MAX;
use okapifs_protocol::wire::mutations::{
    Create, Op, Removed, Rename, RenameMode, Reply, TmpFile, Whiteout,
};
use okapifs_protocol::wire::queries::{Answer, DirEntry, Query};
use okapifs_protocol::wire::quotas::Amount;

impl Fs {
    /// Looks up a name in a directory.
    pub async fn lookup(&self, parent: Ino, name: &[u8]) -> Result<Attr, Errno> {
        if name.len() > NAME_MAX {
            return Err(Errno::NameTooLong);
        }
        if let Some(dir) = self.session.past.listed(parent) {
            return self.shown(dir, name).await;
        }
        let lookup = Query::Lookup { parent, name: name.to_vec() };
        self.session.wait_out_lapse(&lookup).await;
        if self.session.cached(&lookup).is_none() {
            // A change may remove a file's attributes from the cache, but its holder knows them.
            if let Some(file) = self.cached_ino(parent, name).and_then(|ino| self.files.find(ino))
                && let Some(attr) = self.granted_attr(&file).await
            {
                return Ok(attr);
            }
            self.list_ahead(parent).await;
        }
        let mut session = self.session.id();
        let mut answer = self.session.query_cached_with(Writers::Glimpse, lookup).await;
        loop {
            let found = match self.found_in(parent, unpack!(Answer::Attr, answer)).await {
                Err(Errno::NotFound) if self.is_snapdir(name) && !parent.is_past() => {
                    return self.snapshots_of(parent).await;
                }
                Err(Errno::Stale) => {
                    return self.must_be_covered(parent).await.and(Err(Errno::Stale));
                }
                found => found?,
            };
            match self.freshen_glimpsed(found, session).await {
                // The inode was removed after the reply, and another one may have its name now.
                Err(Errno::Stale) => session = self.session.id(),
                fresh => return fresh,
            }
            answer = self.session.query(Query::Lookup { parent, name: name.to_vec() }).await;
        }
    }

    /// Creates an inode without opening it (mknod, mkdir, symlink).
    pub async fn make(
        &self,
        caller: Caller,
        parent: Ino,
        name: &[u8],
        new: NewInode,
    ) -> Result<Attr, Errno> {
        self.may_create(name)?;
        let new = &new;
        let attempt = |session| async move {
            if let Some(attr) = self.changed_earlier(Step::Name).await {
                return Ok(attr);
            }
            self.may_change_name((parent, name)).await?;
            let ino = self.session.next_inode().await?;
            let delegate = new.kind == FileKind::Directory && self.may_defer();
            self.new_inode(session, creation(caller, (parent, name), ino, new, delegate)).await
        };
        let made = self.session.change(Effect::Adds(&[(parent, name)]), attempt).await;
        self.found_in(parent, made).await
    }

    /// Creates and opens a regular file.
    pub async fn create(
        &self,
        caller: Caller,
        parent: Ino,
        name: &[u8],
        mode: u16,
        open: OpenMode,
    ) -> Result<(Attr, Handle), Errno> {
        self.may_create(name)?;
        let new = NewInode { kind: FileKind::Regular, mode, rdev: 0, target: Vec::new() };
        let op = &|ino| creation(caller, (parent, name), ino, &new, true);
        let attempt = |session| async move {
            self.may_change_name((parent, name)).await?;
            self.create_open(session, op, open).await
        };
        let created = self.session.change(Effect::Adds(&[(parent, name)]), attempt).await;
        let (attr, handle) = self.found_in(parent, created).await?;
        self.prepare_parking(handle, attr.volume).await?;
        if let Some(database) = Database::of_journal((parent, name)) {
            // The file may have been created before an outage, and another mount may use it now.
            self.admit_writer(handle, database).await?;
        }
        Ok((attr, handle))
    }

    /// Creates and opens a regular file without a name. If it is `linkable`, [`Self::link`] can
    /// give it one. Without a name, it is deleted when it is closed.
    pub async fn create_nameless(
        &self,
        caller: Caller,
        dir: Ino,
        mode: u16,
        open: OpenMode,
        linkable: bool,
    ) -> Result<(Attr, Handle), Errno> {
        self.must_be_writable()?;
        let Caller { uid, gid, umask } = caller;
        let op = |ino| Op::TmpFile(TmpFile { parent: dir, ino, mode, umask, uid, gid, linkable });
        let attempt = |session| self.create_open(session, &op, open);
        let (attr, handle) = self.session.change(Effect::Adds(&[]), attempt).await?;
        self.prepare_parking(handle, attr.volume).await?;
        // Dirty data need not be written after the close, unless the file has a name by then.
        self.file_of(handle)?.0.change().gone = true;
        Ok((attr, handle))
    }

    async fn create_open(
        &self,
        session: SessionId,
        op: &impl Fn(Ino) -> Op,
        open: OpenMode,
    ) -> Result<(Attr, Handle), ChangeError> {
        if let Some(earlier) = self.files.opened_earlier() {
            match self.changed_earlier(Step::Name).await {
                Some(attr) => return Ok((attr, earlier.handle)),
                None => self.release(earlier.handle).await,
            }
        }
        let (journal, early) = (&self.session.journal, requests::current().map(Handle));
        if journal.receipt(Step::Name).is_some() {
            // The file was created, and its handle was closed because the request was about to
            // fail.
            return Err(Errno::Io.into());
        }
        let ino = self.session.next_inode().await?;
        let file = self.files.get(ino);
        // The next process must pin the file, even if this one never learns that it was created.
        early.inspect(|handle| journal.add_handle(*handle, ino, open));
        file.change().pin.requested = Some(CREATION);
        let created = self.new_inode(session, op(ino)).await;
        file.change().pin.requested = None;
        let attr =
            created.inspect_err(|_| early.into_iter().for_each(|it| journal.remove_handle(it)))?;
        let handle = self.files.open(&file, open, Some(CREATION), None);
        self.grants.created(&file, attr.clone(), session);
        if self.session.id() == session {
            return Ok((attr, handle));
        }
        // The pin that came with the file has ended with the session.
        if let Err(errno) = self.pin(&file).await {
            self.release(handle).await;
            // A file without a name has left no trace and can be created again. A named one was
            // there for other mounts to see.
            return Err(match errno {
                Errno::Stale if attr.nlink == 0 => ChangeError::TryAgain,
                Errno::Stale => {
                    log::error!(
                        "inode {ino}: its creation fails with EIO, because another machine removed the file during the outage; try again"
                    );
                    Errno::Io.into()
                }
                errno => errno.into(),
            });
        }
        Ok((self.attr_after_change(attr, session).await, handle))
    }

    /// Creates a hard link.
    pub async fn link(&self, ino: Ino, parent: Ino, name: &[u8]) -> Result<Attr, Errno> {
        self.may_create(name)?;
        self.may_change_name((parent, name)).await?;
        // The file may have no name yet. Keep its data even if it is closed before the reply arrives.
        let nameless = self.files.find(ino).and_then(|file| {
            let mut state = file.change();
            state.links_begun += 1;
            let links = std::mem::take(&mut state.gone).then_some(state.links_begun);
            drop(state);
            links.map(|links| (file, links))
        });
        let op = Op::Link { ino, parent, name: name.to_vec() };
        let linked = self.change_inode(ino, &[(parent, name)], &op).await;
        // Some errors leave the outcome open, so the monitors are asked.
        if let Some((file, links)) = nameless.filter(|_| linked.is_err())
            && self.attr(ino).await.is_ok_and(|attr| attr.nlink == 0)
        {
            // A later link may have given the file a name since.
            let mut state = file.change();
            state.gone |= state.links_begun == links;
        }
        linked
    }

    /// Removes a name of an inode that is not a directory.
    pub async fn unlink(&self, parent: Ino, name: &[u8]) -> Result<(), Errno> {
        self.must_be_writable()?;
        let attempt = |session| async move {
            if self.session.journal.receipt(Step::Name).is_some() {
                return Ok(());
            }
            self.may_remove(parent, name).await?;
            let _losing = self.keep_what_is_open(parent, name).await?;
            let op = Op::Unlink { parent, name: name.to_vec() };
            let removed = unpack!(Reply::Removed, self.session.mutate(session, op).await)?;
            self.unlinked(session, removed);
            Ok(())
        };
        self.session.change(Effect::Destroys(&[(parent, name)]), attempt).await
    }

    /// Removes an empty directory.
    pub async fn rmdir(&self, parent: Ino, name: &[u8]) -> Result<(), Errno> {
        self.must_be_writable()?;
        let attempt = |session| async move {
            let is_done = self.session.journal.receipt(Step::Name).is_some();
            if is_done || self.remove_deferred(parent, name, true).await.is_some() {
                return Ok(());
            }
            let op = Op::Rmdir { parent, name: name.to_vec() };
            let removed = unpack!(Reply::Removed, self.session.mutate(session, op).await)?;
            self.removed.remember(removed.attr);
            Ok(())
        };
        self.session.change(Effect::Destroys(&[(parent, name)]), attempt).await
    }

    /// Renames an entry. If it replaces a file, the new file's data is committed first, so that a
    /// crash leaves either the old content or the new. If some of the new data was lost, the old
    /// file is not replaced.
    pub async fn rename(
        &self,
        parent: Ino,
        name: &[u8],
        new_parent: Ino,
        new_name: &[u8],
        mode: RenameMode,
    ) -> Result<(), Errno> {
        self.move_entries([(parent, name), (new_parent, new_name)], mode, None).await.map(drop)
    }

    /// Like [`Self::rename`]. With an owner for a `whiteout`, it atomically leaves one under the
    /// old name. Returns the inode that has the new name, and after an exchange also the other one.
    /// Returns neither if an earlier process has made the change.
    pub async fn move_entries(
        &self,
        names: [Name<'_>; 2],
        mode: RenameMode,
        whiteout: Option<Caller>,
    ) -> Result<Vec<Ino>, Errno> {
        self.may_create(names[1].1)?;
        let attempt = |session| async move {
            let Some(owner) = whiteout else { return self.rename_in(session, names, mode).await };
            let (ino, Caller { uid, gid, .. }) = (self.session.next_inode().await?, owner);
            let whiteout = Whiteout { ino, uid, gid, replaces: mode.replaces() };
            self.rename_in(session, names, RenameMode::Whiteout(whiteout)).await
        };
        self.session.change(Effect::Destroys(&names), attempt).await
    }

    async fn rename_in(
        &self,
        session: SessionId,
        [(parent, name), (new_parent, new_name)]: [Name<'_>; 2],
        mode: RenameMode,
    ) -> Result<Vec<Ino>, ChangeError> {
        if self.session.journal.receipt(Step::Name).is_some() {
            return Ok(Vec::new());
        }
        self.may_change_name((parent, name)).await?;
        self.may_change_name((new_parent, new_name)).await?;
        // RENAME_NOREPLACE is the safe way to claim a job in a directory that others may know.
        let is_plain = parent == new_parent
            && (mode == RenameMode::Replace
                || mode == RenameMode::NoReplace && self.session.deferred.lock().is_new(parent));
        if is_plain && let Some(ino) = self.rename_deferred(parent, name, new_name).await {
            return Ok(vec![ino]);
        }
        let (name, new_name) = (name.to_vec(), new_name.to_vec());
        let rename = Rename { parent, name, new_parent, new_name, mode };
        match self.unsaved_replacement(&rename).await {
            Some((source, file)) => self.commit_and_replace(session, rename, &source, &file).await,
            None => self.send_rename(session, rename).await,
        }
    }

    async fn send_rename(
        &self,
        session: SessionId,
        rename: Rename,
    ) -> Result<Vec<Ino>, ChangeError> {
        let _losing = match rename.mode.replaces() {
            true => self.keep_what_is_open(rename.new_parent, &rename.new_name).await?,
            false => None,
        };
        self.renamed(session, self.session.mutate(session, Op::Rename(rename)).await?)
    }

    /// Applies the reply to a rename, and returns the inodes that it has moved.
    fn renamed(&self, session: SessionId, reply: Reply) -> Result<Vec<Ino>, ChangeError> {
        let Reply::Renamed { moved, replaced } = reply else { return Err(wrong_reply().into()) };
        moved.iter().for_each(|attr| self.told(session, attr, Changed::Names));
        if let Some(removed) = replaced {
            self.unlinked(session, removed);
        }
        Ok(moved.iter().map(|attr| attr.ino).collect())
    }

    /// Lists the entries of a directory that follow `after`, which is the
    /// [`okapifs_protocol::wire::queries::DirEntry::next`] of the last entry, or 0 to start.
    pub async fn readdir(
        &self,
        dir: Ino,
        after: u64,
        limit: u32,
        attrs: bool,
    ) -> Result<Listing, Errno> {
        if let Some(dir) = self.session.past.listed(dir) {
            return self.list_snapshots(dir, after).await;
        }
        let session = self.session.id();
        let answer = self.session.query_cached(Query::ReadDir { dir, after, limit, attrs }).await;
        let answer = self.found_in(dir, answer).await?;
        let Answer::Entries { parent, mut entries, end } = answer else {
            return Err(wrong_reply());
        };
        self.listed(dir, after, &entries, end);
        if attrs {
            self.learn_missing(&mut entries).await;
        }
        for entry in &mut entries {
            if let Some(attr) = entry.attr.take() {
                // One that was removed meanwhile is listed without attributes.
                entry.attr = self.freshen_glimpsed(attr, session).await.ok();
            }
        }
        Ok(Listing { parent, entries, end })
    }

    /// Fetches the attributes that did not come with the listing.
    async fn learn_missing(&self, entries: &mut [DirEntry]) {
        let mut missing: Vec<&mut DirEntry> =
            entries.iter_mut().filter(|entry| entry.attr.is_none()).collect();
        for portion in missing.chunks_mut(MUTATIONS_MAX) {
            let queries = portion.iter().map(|entry| Query::Attr { ino: entry.ino }).collect();
            let answers = self.session.query_all(Writers::Glimpse, queries).await;
            for (entry, answer) in portion.iter_mut().zip(answers) {
                if let Ok(Answer::Attr(attr)) = answer {
                    entry.attr = Some(attr);
                }
            }
        }
    }

    /// Returns the target of a symbolic link.
    pub async fn readlink(&self, ino: Ino) -> Result<Vec<u8>, Errno> {
        unpack!(Answer::Bytes, self.session.query_cached(Query::ReadLink { ino }).await)
    }

    /// Turns `Stale` into `NotFound` if the directory was removed, because programs expect it to
    /// look empty.
    async fn found_in<T>(&self, dir: Ino, found: Result<T, Errno>) -> Result<T, Errno> {
        if matches!(found, Err(Errno::Stale)) && self.last_of(dir).await.is_some() {
            return Err(Errno::NotFound);
        }
        found
    }

    async fn new_inode(&self, session: SessionId, op: Op) -> Result<Attr, ChangeError> {
        let deferred = match &op {
            Op::Create(create) => self.make_deferred(create, session).await?,
            _ => None,
        };
        let attr = match deferred {
            Some(attr) => attr,
            None => self.send_creation(session, &op).await?,
        };
        self.charge(Owners::of(&attr), Amount::of_file(0));
        Ok(attr)
    }

    async fn send_creation(&self, session: SessionId, op: &Op) -> Result<Attr, ChangeError> {
        let reply = self.session.create_within_quota(session, op).await;
        if reply == Err(Errno::OverQuota.into()) {
            Box::pin(self.creation_refused(op)).await;
        }
        match reply? {
            Reply::Inode(attr) | Reply::HeldDirectory(attr) | Reply::HeldUnderQuota(attr) => {
                Ok(attr)
            }
            _ => Err(wrong_reply().into()),
        }
    }

    /// Records that a file has lost a name. If it was the last one and the file is open nowhere,
    /// its dirty data is discarded.
    fn unlinked(&self, session: SessionId, removed: Removed) {
        let (is_gone, attr) = (removed.is_gone(), removed.attr);
        self.told(session, &attr, Changed::Names);
        let (ino, has_no_name) = (attr.ino, attr.nlink == 0);
        if has_no_name {
            self.removed.remember(attr);
        }
        let Some(file) = self.files.find(ino) else {
            return;
        };
        let mut state = file.change();
        if is_gone {
            state.gone = true;
            if !state.is_used() {
                self.flusher.discard(&file, &mut state);
                state.grant.revoked();
                state.losses.discard();
                self.session.losses().discarded(ino);
            }
        }
    }

    /// Prepares the removal of a name. Returns the file for which it is the last name, unless a
    /// local program is known to use the file. Such a file is kept until [`Self::forget`].
    pub async fn loses_last_name(&self, parent: Ino, name: &[u8]) -> Option<Ino> {
        let lookup = Query::Lookup { parent, name: name.to_vec() };
        let Ok(Answer::Attr(attr)) = self.session.query_cached(lookup).await else { return None };
        if attr.kind != FileKind::Regular || attr.nlink != 1 {
            return None;
        }
        if self.files.find(attr.ino).is_some_and(|file| file.state().is_used()) {
            // Its last handle may be closed before the removal, while a bind mount remains.
            self.refers(attr.ino);
            return None;
        }
        Some(attr.ino)
    }

    /// Pins a locally open file before a name is removed that may be its last.
    ///
    /// The monitors ask all other mounts which files are open, but not the one that removes the
    /// name. They do not know about files that it opened under a shared lease, so this tells them.
    /// While the guard lives, new opens of the file pin it too.
    async fn keep_what_is_open(
        &self,
        parent: Ino,
        name: &[u8],
    ) -> Result<Option<Unlinking<'_>>, Errno> {
        let lookup = Query::Lookup { parent, name: name.to_vec() };
        let known = self.session.cached(&lookup);
        if matches!(known, Some(Err(_))) {
            return Ok(None);
        }
        let found = |answer| match answer {
            Ok(Answer::Attr(attr)) => Some(attr.ino),
            _ => None,
        };
        let is_known = known.is_some();
        let mut ino = known.and_then(found);
        let unlinking = self.files.unlinking(ino);
        if !is_known && self.files.any_is_open_unpinned() {
            ino = found(self.session.query(lookup).await);
        }
        if let Some(file) = ino.and_then(|ino| self.files.find(ino))
            && file.state().is_open_unpinned()
        {
            self.pin_unless_removed(&file).await?;
        }
        Ok(Some(unlinking))
    }

    /// Returns the file that a rename moves, if it replaces another and may have unsaved data.
    async fn unsaved_replacement(&self, rename: &Rename) -> Option<(Attr, Arc<File>)> {
        if !rename.mode.replaces() || self.flusher.is_all_saved() {
            return None;
        }
        let lookup = |parent, name: &[u8]| Query::Lookup { parent, name: name.to_vec() };
        let source = self.session.query_cached(lookup(rename.parent, &rename.name)).await;
        let replaced = self.session.query_cached(lookup(rename.new_parent, &rename.new_name)).await;
        let (Ok(Answer::Attr(source)), Ok(Answer::Attr(_))) = (source, replaced) else {
            return None;
        };
        self.files.find(source.ino).map(|file| (source, file))
    }

    /// Commits a file, and renames it only if all of its data was accepted. A small file's rename
    /// shares the request of its commit, unless that has already left.
    async fn commit_and_replace(
        &self,
        session: SessionId,
        rename: Rename,
        source: &Attr,
        file: &Arc<File>,
    ) -> Result<Vec<Ino>, ChangeError> {
        let before = file.state().losses.count();
        let mut chained = None;
        if !rename.parent.is_past() && !rename.new_parent.is_past() {
            let losing = self.keep_what_is_open(rename.new_parent, &rename.new_name).await?;
            let (ops, losses) = (vec![Op::Rename(rename.clone())], self.session.losses().count());
            let (rider, pending) = Rider::new(ops, session, losses);
            file.change().rider = Some(Box::new(rider));
            chained = Some((pending, losing));
        }
        self.flusher.flush(file).await;
        if let Some((pending, _losing)) = chained {
            file.change().rider = None;
            if let Some(mut replies) = pending.replies().await {
                return self.renamed(session, replies.remove(0)?);
            }
        }
        file.state().losses.may_replace(before, source.dv)?;
        self.send_rename(session, rename).await
    }
}

fn creation(by: Caller, (parent, name): Name<'_>, ino: Ino, new: &NewInode, open: bool) -> Op {
    let (Caller { uid, gid, umask }, name) = (by, name.to_vec());
    let NewInode { kind, mode, rdev, target } = new.clone();
    Op::Create(Create { parent, name, ino, kind, mode, umask, uid, gid, rdev, target, open })
}
