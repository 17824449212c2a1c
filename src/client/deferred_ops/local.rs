//! The operations on names that can be deferred. Each applies its change to the metadata cache
//! and queues it, or returns `None` if the caller must ask the monitors.

use super::delegations::DeferredOps;
use super::sender;
use crate::file::FileState;
use crate::fs::Fs;
use crate::fs::dirty_attrs::is_quiet;
use crate::journal::requests::{self, Receipt, Step};
use crate::metadata_cache::MetadataCache;
use crate::session::change_error::ChangeError;
use okapifs_protocol::types::acl::DEFAULT_ACL;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino, SessionId, Timestamp};
use okapifs_protocol::wire::deferred_ops::{DeferredOp, Named};
use okapifs_protocol::wire::mutations::{Create, Op};
use okapifs_protocol::wire::queries::Query;
use okapifs_protocol::wire::quotas::Amount;
use okapifs_runtime::sometimes;

impl Fs {
    /// Creates an inode locally, if its directory is delegated. Its number must be leased by
    /// `session`.
    pub(crate) async fn make_deferred(
        &self,
        create: &Create,
        session: SessionId,
    ) -> Result<Option<Attr>, ChangeError> {
        let (queue, dir) = (&self.session.deferred, create.parent);
        let may_defer = (create.open || create.kind != FileKind::Directory)
            && queue.lock().may_change(dir, session, self.session.monotonic())
            && self.may_defer();
        let parent = self.session.leases.cache.lock().attr(dir).cloned();
        let Some(parent) = parent.filter(|_| may_defer) else { return Ok(None) };
        let owners = self.owners_of_new(&parent, (create.uid, create.gid));
        if !self.has_allowance(owners, Amount::of_file(0)).await {
            return Ok(None);
        }
        if parent.xattrs > 0 {
            // This fills the cache. If it fails, the creation cannot be predicted and is sent.
            let query = Query::GetXattr { ino: dir, name: DEFAULT_ACL.to_vec() };
            drop(self.session.query_cached(query).await);
        }
        if !queue.lock().is_under_quota(dir) {
            return Ok(self.queue_creation(create, session));
        }
        let left = self.session.reserve_inodes(session, &parent).await?;
        Ok(left.and_then(|mut left| self.queue_creation(create, session).inspect(|_| *left -= 1)))
    }

    fn queue_creation(&self, create: &Create, session: SessionId) -> Option<Attr> {
        let (queue, now) = (&self.session.deferred, self.session.monotonic());
        let id_map = self.session.id_map();
        let [uid, gid] = [create.uid, create.gid].map(|id| id_map.shown(id));
        let shown = Create { uid, gid, ..create.clone() };
        if !self.may_defer() || self.session.id() != session {
            return None;
        }
        let mut ops =
            Some(queue.lock()).filter(|ops| ops.may_change(create.parent, session, now))?;
        let attr = self.session.leases.cache.lock().make(&shown, self.session.now(), now)?;
        // A replay may find another default ACL, and must not widen the mode that was shown. The
        // umask counts only if that ACL is gone, and then keeps out the users that it excluded.
        let mode = create.mode & (attr.mode | !0o777);
        let umask = if attr.xattrs > 0 { 0o077 } else { 0 };
        ops.push(
            DeferredOp::Make {
                create: Create { mode, umask, ..create.clone() },
                time: attr.crtime,
            },
            None,
            session,
            now,
        );
        let receipt = Receipt::Inode(id_map.as_stored(attr.clone()));
        self.session.journal.defer(&ops, Step::Name, &receipt);
        queue.grown(&ops);
        self.session.leases.forget_space();
        Some(attr)
    }

    /// Removes a name locally, if its directory is delegated or can be, and returns the inode. The
    /// monitors will keep the inode, unless [`Self::forget`] is called for it before the removal is
    /// sent. `is_directory` selects rmdir instead of unlink.
    pub async fn remove_deferred(
        &self,
        parent: Ino,
        name: &[u8],
        is_directory: bool,
    ) -> Option<Ino> {
        let is_fit = |attr: &Attr| match attr.kind {
            FileKind::Directory => is_directory,
            _ => !is_directory && self.is_file_state(attr.ino, is_closed_and_saved),
        };
        let attr = self.find_delegated(parent, name, is_fit).await?;
        self.may_remove(parent, name).await.ok()?;
        let (ino, mut ops) = (attr.ino, self.session.deferred.lock());
        let ctime = self.unname(&mut ops, (parent, name, ino), |cache, entry| {
            cache.remove(entry, self.session.now(), self.session.monotonic())
        })?;
        if attr.kind == FileKind::Regular {
            // This must happen before the deferred operation can be sent.
            self.refers(ino);
        }
        drop(ops);
        self.removed.remember(Attr { ctime, ..attr });
        self.session.leases.forget_space();
        Some(ino)
    }

    /// Renames within a directory locally, if the directory is delegated or can be, and the new
    /// name is free. Returns the renamed inode.
    pub(crate) async fn rename_deferred(
        &self,
        parent: Ino,
        name: &[u8],
        new_name: &[u8],
    ) -> Option<Ino> {
        let target = Query::Lookup { parent, name: new_name.to_vec() };
        let is_fit = |attr: &Attr| {
            attr.kind != FileKind::Directory
                && matches!(self.session.cached(&target), Some(Err(Errno::NotFound)))
                && self.is_file_state(attr.ino, |state| state.grant.is_settled() && is_quiet(state))
        };
        let ino = self.find_delegated(parent, name, is_fit).await?.ino;
        let time =
            self.unname(&mut self.session.deferred.lock(), (parent, name, ino), |cache, entry| {
                cache.rename(entry, new_name, self.session.now(), self.session.monotonic())
            })?;
        sometimes!("a rename is deferred");
        if let Some(file) = self.files.find(ino) {
            file.change().base.iter_mut().for_each(|base| base.ctime = base.ctime.max(time));
        }
        Some(ino)
    }

    /// Returns the inode with this name, if it has no other name and `is_fit` for a deferred
    /// operation. Requests the directory's delegation if that is worthwhile.
    async fn find_delegated(
        &self,
        parent: Ino,
        name: &[u8],
        is_fit: impl Fn(&Attr) -> bool,
    ) -> Option<Attr> {
        let (queue, session) = (&self.session.deferred, self.session.id());
        let fit = || {
            let may = self.may_defer() && !self.session.read_only() && !requests::is_resent();
            let attr = self.session.leases.cache.lock().named_once(parent, name);
            attr.filter(|attr| {
                may && is_fit(attr) && !self.session.losses().protects((parent, name))
            })
        };
        let (attr, dir) = (fit()?, self.session.cached_attr(parent)?);
        if queue.lock().is_for_attrs(parent) {
            // Changes of names must qualify for a delegation of their own.
            let is_delegated = queue.lock().recall(parent);
            sender::release(&self.session, Vec::from_iter(is_delegated.then_some(parent)));
            return None;
        }
        // On a restricted client, programs may rely on synchronous renames to claim jobs.
        let may_ask = self.session.is_unrestricted();
        let asks = may_ask && queue.lock().asks_for(&dir, session, self.session.monotonic());
        // A directory needs its own delegation too, and has none if nothing was removed from it.
        let lacks_own =
            attr.kind == FileKind::Directory && !queue.lock().is_delegated(attr.ino, session);
        let mut asked = match asks || (may_ask && lacks_own) {
            true => self.delegations_ahead(session),
            false => Vec::new(),
        };
        asked.extend(asks.then_some(parent));
        if asked.is_empty() {
            return queue.lock().is_delegated(parent, session).then_some(attr);
        }
        // The list of deferred operations records the replies.
        let requests = asked.iter().map(|&dir| Op::Hold { dir }).collect();
        drop(self.session.mutate_all(session, requests).await);
        sender::release_refused(&self.session, session, asked);
        fit()
    }

    /// Queues a deferred operation that takes this name from the inode, if that is allowed. Returns
    /// the operation's time.
    fn unname(
        &self,
        ops: &mut DeferredOps,
        (parent, name, ino): (Ino, &[u8], Ino),
        take: impl FnOnce(&mut MetadataCache, Named) -> Option<DeferredOp>,
    ) -> Option<Timestamp> {
        let (session, now) = (self.session.id(), self.session.monotonic());
        let mut cache = self.session.leases.cache.lock();
        let attr = cache.named_once(parent, name).filter(|attr| attr.ino == ino)?;
        if !ops.may_unname(parent, &attr, session, now) {
            return None;
        }
        let op = take(&mut cache, Named { parent, name: name.to_vec(), ino })?;
        let time = op.time();
        ops.push(op, None, session, now);
        self.session.journal.defer(ops, Step::Name, &Receipt::Done);
        self.session.deferred.grown(ops);
        Some(time)
    }

    /// Returns true if the file's state meets the condition, or if this mount has no state for the
    /// file.
    fn is_file_state(&self, ino: Ino, is: impl Fn(&FileState) -> bool) -> bool {
        self.files.find(ino).is_none_or(|file| is(&file.state()))
    }
}

/// Returns true if the file is closed and has nothing unsaved. A removal discards unsaved data
/// unless another mount has the file open, which only the monitors know.
fn is_closed_and_saved(state: &FileState) -> bool {
    !state.is_used()
        && state.users == 0
        && state.is_clean()
        && is_quiet(state)
        && state.grant.is_settled()
        && !state.grant.has_dirty_attrs()
        && state.losses.since(0).is_ok()
}
