//! Reading and setting attributes.
//!
//! While this mount holds a file's exclusive grant, the local size and mtime are authoritative.

use std::sync::Arc;
use std::time::Duration;

use futures::TryFutureExt;

use super::prepare::{Preparation, prepare};
use super::{Fs, Seen, SetAttr};
use crate::file::grant::Grant;
use crate::file::grant::Privileges;
use crate::file::{File, FileState};
use crate::grants::Use;
use crate::journal::requests::Step;
use crate::journal::{JournaledMap, Row};
use crate::losses::{Effect, Name};
use crate::mutex::Mutex;
use crate::session::change_error::ChangeError;
use crate::session::queries::Writers;
use crate::session::unpack;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino, SessionId, VolumeId};
use okapifs_protocol::wire::mutations::{AttrChanges, Op, Reply};
use okapifs_protocol::wire::queries::{Answer, Query, Space};
use okapifs_runtime::sometimes;

/// A guard for a file's exclusive grant: see [`Fs::hold`].
#[derive(Debug)]
pub struct GrantGuard {
    _use: Use,
}

/// The part of an inode that a change affected.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Changed {
    Names,
    /// Attributes, including the mtime.
    Mtime,
    Others,
}

/// How long a query about the mount point waits for an unreachable cluster.
const ROOT_TIMEOUT: Duration = Duration::from_secs(1);

impl Fs {
    /// Returns the attributes of an inode.
    pub async fn getattr(&self, ino: Ino) -> Result<Attr, Errno> {
        self.or_last_seen(ino, &self.root_seen.attr, self.attr(ino)).await
    }

    /// Like [`Self::getattr`], for a program's `stat`. Another mount's stream may go on meanwhile, so
    /// the size may count bytes that are not durable, and the data version may lag behind it.
    pub async fn stat(&self, ino: Ino) -> Result<Attr, Errno> {
        self.or_last_seen(ino, &self.root_seen.attr, self.attr_with(self.writers_of(ino), ino))
            .await
    }

    /// Allows a glimpse unless the file is open here.
    pub(super) fn writers_of(&self, ino: Ino) -> Writers {
        let is_open = self.files.find(ino).is_some_and(|file| file.state().handles > 0);
        if is_open { Writers::Recall } else { Writers::Glimpse }
    }

    /// Returns the space usage of the volume that contains an inode.
    pub async fn space(&self, ino: Ino) -> Result<Space, Errno> {
        self.or_last_seen(ino, &self.root_seen.space, self.space_now(ino)).await
    }

    /// Falls back to the last `seen` value for the root while the cluster is unreachable or the
    /// client is revoked. Unmounting and listing mounts ask for the root's attributes and free
    /// space, and must neither hang nor fail.
    async fn or_last_seen<T: Clone + PartialEq>(
        &self,
        ino: Ino,
        seen: &Mutex<JournaledMap<Seen<T>>>,
        asked: impl Future<Output = Result<T, Errno>>,
    ) -> Result<T, Errno>
    where
        Seen<T>: Row<Key = ()>,
    {
        if ino != self.root() {
            return asked.await;
        }
        // For the same reason, these requests do not wait for their turn before they start.
        let asked = async {
            drop(self.session.requests.wait_for_turn().await);
            asked.await
        };
        tokio::pin!(asked);
        loop {
            if let Ok(answer) = tokio::time::timeout(ROOT_TIMEOUT, &mut asked).await {
                if let Ok(news) = &answer {
                    seen.lock().insert((), Seen(news.clone()));
                }
                let last = || seen.lock().get(&()).cloned().filter(|_| self.session.is_revoked());
                return answer.or_else(|errno| last().map(|Seen(last)| last).ok_or(errno));
            }
            let last =
                seen.lock().get(&()).cloned().filter(|_| self.session.shared_term().is_none());
            if let Some(Seen(last)) = last {
                return Ok(last);
            }
        }
    }

    pub(super) async fn attr(&self, ino: Ino) -> Result<Attr, Errno> {
        self.attr_with(Writers::Recall, ino).await
    }

    async fn attr_with(&self, writers: Writers, ino: Ino) -> Result<Attr, Errno> {
        if let Some(file) = self.files.find(ino)
            && let Some(attr) = self.granted_attr(&file).await
        {
            return Ok(attr);
        }
        let session = self.session.id();
        let answer = self.session.query_cached_with(writers, Query::Attr { ino }).await;
        match unpack!(Answer::Attr, answer) {
            Ok(attr) if writers == Writers::Glimpse => self.freshen_glimpsed(attr, session).await,
            Ok(attr) => self.freshen(attr, session).await,
            Err(Errno::Stale) => self.last_of(ino).await.ok_or(Errno::Stale),
            Err(errno) => Err(errno),
        }
    }

    /// Changes attributes.
    pub async fn setattr(&self, ino: Ino, changes: SetAttr) -> Result<Attr, Errno> {
        self.setattr_after(None, ino, changes).await
    }

    /// Like [`Self::setattr`], but runs `first` under the same grant as a change of a regular
    /// file's size, owner, group or mode. A change of owner or group may skip it if the file has
    /// neither setuid, setgid nor capabilities at that moment.
    pub async fn setattr_after(
        &self,
        first: Preparation<'_>,
        ino: Ino,
        changes: SetAttr,
    ) -> Result<Attr, Errno> {
        self.must_be_writable()?;
        let mut attr = None;
        if let Some(size) = changes.size {
            attr = Some(self.truncate(first, ino, size, Some(self.session.now())).await?);
        }
        let SetAttr { mode, uid, gid, atime, mtime, size: _ } = changes;
        let changes = AttrChanges { mode, uid, gid, atime, mtime };
        if changes != AttrChanges::default() {
            let first = first.filter(|_| uid.or(gid).is_some() || attr.is_none());
            attr = Some(match self.change_attrs(first, ino, changes).await {
                Err(Errno::Stale) => {
                    self.last_of(ino).await.ok_or(Errno::Stale)?;
                    self.removed.change(ino, &changes, self.session.now()).ok_or(Errno::Stale)?
                }
                changed => changed?,
            });
        }
        match attr {
            Some(attr) => Ok(attr),
            None => self.getattr(ino).await,
        }
    }

    /// Returns the last attributes of a removed inode, after the monitors have reported it missing.
    /// They report every inode as missing to a revoked client, so this first checks that the root
    /// still exists.
    pub(super) async fn last_of(&self, ino: Ino) -> Option<Attr> {
        let attr = self.removed.find(ino)?;
        let root = self.session.query(Query::Attr { ino: self.root() }).await;
        root.is_ok().then_some(attr)
    }

    /// Returns the current space usage. For the root volume it arrives with each renewal.
    async fn space_now(&self, ino: Ino) -> Result<Space, Errno> {
        if self.session.cached_attr(ino).is_some_and(|attr| attr.volume == VolumeId::ROOT)
            && let Some(space) =
                self.session.grant_term().and_then(|term| self.session.leases.space(&term))
        {
            return Ok(space);
        }
        unpack!(Answer::Space, self.session.query(Query::Space { ino }).await)
    }

    /// Updates attributes that the monitors sent in the session `told_in` with this mount's newer
    /// state.
    pub(super) async fn freshen(
        &self,
        mut attr: Attr,
        mut told_in: SessionId,
    ) -> Result<Attr, Errno> {
        let file = (attr.kind == FileKind::Regular).then(|| self.files.find(attr.ino)).flatten();
        loop {
            let (mut dv, mut accessed) = (attr.dv, None);
            if let Some(file) = &file {
                if let Some(held) = self.granted_attr(file).await {
                    return Ok(held);
                }
                let state = file.state();
                (dv, accessed) = (state.map.dv(), state.accessed);
            }
            let session = self.session.id();
            if attr.dv >= dv && told_in == session {
                attr.atime = accessed.map_or(attr.atime, |read| attr.atime.max(read));
                return Ok(attr);
            }
            // The reply predates one of our commits, or its session has ended.
            let asked = self.session.query(Query::Attr { ino: attr.ino }).await;
            (attr, told_in) = (unpack!(Answer::Attr, asked)?, session);
        }
    }

    /// Like [`Self::freshen`], for attributes that may come from a glimpse. If the file turns out to
    /// be open here, its writer must save it after all.
    pub(super) async fn freshen_glimpsed(
        &self,
        attr: Attr,
        told_in: SessionId,
    ) -> Result<Attr, Errno> {
        match self.writers_of(attr.ino) {
            Writers::Glimpse => self.freshen(attr, told_in).await,
            Writers::Recall => Box::pin(self.attr(attr.ino)).await,
        }
    }

    /// The attributes to show after a change that was applied. It stays applied even if another
    /// mount has removed the inode since.
    pub(super) async fn attr_after_change(&self, attr: Attr, told_in: SessionId) -> Attr {
        self.freshen(attr.clone(), told_in).await.unwrap_or(attr)
    }

    /// Returns the inode as it is now, if an earlier process has done this step of the request.
    pub(super) async fn changed_earlier(&self, step: Step) -> Option<Attr> {
        let then = self.session.changed_earlier(step)?;
        Some(Box::pin(self.attr(then.ino)).await.unwrap_or(then))
    }

    /// Returns the attributes of a file whose grant this mount holds. Waits for a pending release
    /// or replay.
    pub(super) async fn granted_attr(&self, file: &Arc<File>) -> Option<Attr> {
        file.if_granted(&self.session, FileState::overlay).await.flatten()
    }

    /// Applies a change whose reply is the updated inode. `names` are the names that it creates.
    pub(super) async fn change_inode(
        &self,
        ino: Ino,
        names: &[Name<'_>],
        op: &Op,
    ) -> Result<Attr, Errno> {
        let attempt = |session| self.change_inode_in(session, ino, op);
        self.session.change(Effect::Adds(names), attempt).await
    }

    async fn change_inode_in(
        &self,
        session: SessionId,
        ino: Ino,
        op: &Op,
    ) -> Result<Attr, ChangeError> {
        if let Some(attr) = self.changed_earlier(Step::Inode).await {
            return Ok(attr);
        }
        if let Some(file) = self.files.find(ino) {
            self.save_dirty_attrs(&file).await?;
        }
        let changes = match *op {
            Op::SetAttr { changes, .. } | Op::SetOwner { changes, .. } => Some(changes),
            _ => None,
        };
        let sets_mtime = changes.is_some_and(|changes| changes.mtime.is_some());
        let reply = match changes {
            Some(changes) => self.send_attrs(session, op.clone(), (ino, changes)).await,
            None => self.session.mutate(session, op.clone()).await,
        };
        let attr = unpack!(Reply::Inode, reply)?;
        if let Some(file) = self.files.find(ino) {
            // A grant that is on its way brings attributes too, which may be older than these.
            file.when(|state| (!matches!(state.grant, Grant::Acquiring)).then_some(())).await;
        }
        self.told(session, &attr, if sets_mtime { Changed::Mtime } else { Changed::Others });
        Ok(self.attr_after_change(attr, session).await)
    }

    /// Stores the updated inode from the monitors' reply to a change in `session`.
    pub fn told(&self, session: SessionId, attr: &Attr, changed: Changed) {
        if let Some(file) = self.files.find(attr.ino) {
            let (mut state, mut attr) = (file.change(), attr.clone());
            if self.session.id() != session {
                return;
            }
            if changed == Changed::Names
                && state.grant.holding().is_some()
                && let Some(base) = &state.base
            {
                // Locally set attributes may have been committed since the monitors built that
                // reply.
                (attr.mode, attr.uid, attr.gid) = (base.mode, base.uid, base.gid);
                (attr.atime, attr.mtime) = (base.atime, base.mtime);
            }
            state.set_privileges(Privileges::Unknown);
            if state.base_after(&attr).is_some() {
                return;
            }
            if state.grant.is_held() && attr.dv >= state.map.dv() {
                state.rebase(attr);
            } else if let Some(base) = &mut state.base {
                // One of our commits was answered in between. Its content fields are newer, but its
                // other fields are not.
                *base = Attr {
                    size: base.size,
                    stored: base.stored,
                    dv: base.dv,
                    md5: base.md5,
                    mtime: if changed == Changed::Mtime { attr.mtime } else { base.mtime },
                    ctime: base.ctime.max(attr.ctime),
                    ..attr
                };
            }
        }
    }

    /// Runs a step under a file's grant, and returns the attributes that it has left.
    pub async fn prepare_alone(&self, step: Preparation<'_>, ino: Ino) -> Result<Attr, Errno> {
        self.must_be_writable()?;
        let file = &self.files.get(ino);
        let attempt = |session| self.while_held(step, session, file, self.attr(ino).err_into());
        self.session.change(Effect::Adds(&[]), attempt).await
    }

    pub fn has_grant(&self, ino: Ino) -> bool {
        self.files.find(ino).is_some_and(|file| file.state().grant.is_held())
    }

    /// Takes the exclusive grant of a file. While the guard lives, no other mount can change the
    /// file's content or attributes.
    pub async fn hold(&self, ino: Ino) -> Result<GrantGuard, Errno> {
        self.must_be_writable()?;
        let file = self.files.get(ino);
        let hold = |session| self.grants.hold(session, &file);
        Ok(GrantGuard { _use: self.session.change(Effect::Adds(&[]), hold).await? })
    }

    /// Returns true if this mount holds the file's grant and knows that it has no setuid bit,
    /// setgid bit or capabilities.
    pub fn has_no_privileges(&self, ino: Ino) -> bool {
        self.files.find(ino).is_some_and(|file| {
            let state = file.state();
            state.may_use() && state.privileges() == Privileges::None && self.session.is_working()
        })
    }

    /// Records that the caller has begun to check a file for such privileges.
    pub fn looks_for_privileges(&self, ino: Ino) {
        self.files.get(ino).change().set_privileges(Privileges::Looking);
    }

    /// Records that the check found no privileges. Has no effect if the file may have gained some
    /// meanwhile.
    pub fn found_no_privileges(&self, ino: Ino) {
        let Some(file) = self.files.find(ino) else { return };
        let mut state = file.change();
        if state.privileges() == Privileges::Looking {
            state.set_privileges(Privileges::None);
        }
    }

    async fn change_attrs(
        &self,
        first: Preparation<'_>,
        ino: Ino,
        changes: AttrChanges,
    ) -> Result<Attr, Errno> {
        if let Some(attr) = self.set_locally(ino, changes) {
            return Ok(attr);
        }
        let attempt = |session| self.change_attrs_in(first, session, ino, changes);
        self.session.change(Effect::Adds(&[]), attempt).await
    }

    async fn change_attrs_in(
        &self,
        first: Preparation<'_>,
        session: SessionId,
        ino: Ino,
        changes: AttrChanges,
    ) -> Result<Attr, ChangeError> {
        let op = Op::SetAttr { ino, changes };
        let Some(file) = self.files.find(ino).or_else(|| first.map(|_| self.files.get(ino))) else {
            return self.change_inode_in(session, ino, &op).await;
        };
        let change = async {
            let change = self.change_inode_in(session, ino, &op);
            if first.is_none() || self.session.changed_earlier(Step::Inode).is_some() {
                return change.await;
            }
            if changes.uid.or(changes.gid).is_some() {
                match self.change_inode_in(session, ino, &Op::SetOwner { ino, changes }).await {
                    Err(ChangeError::Failed(Errno::Busy)) => {
                        sometimes!("a chown meets a file with privileges");
                    }
                    changed => return changed,
                }
            }
            self.while_held(first, session, &file, change).await
        };
        if changes.atime.is_some() {
            // The new atime must be applied after those of all earlier reads.
            self.accesses.tell().await;
            file.when(|state| state.accessed.is_none().then_some(())).await;
        }
        if changes.mtime.is_none() {
            return change.await;
        }
        // Wait for commits in flight and for replays, because they carry the mtimes of earlier
        // writes.
        let _order = file.order.lock().await;
        file.change_when(|state| {
            (!state.is_committing() && state.grant.is_settled()).then(|| state.forget_write_times())
        })
        .await;
        change.await
    }

    /// Runs `first` and then `change` under the grant of a file that need not be open.
    pub(super) async fn while_held(
        &self,
        first: Preparation<'_>,
        session: SessionId,
        file: &Arc<File>,
        change: impl Future<Output = Result<Attr, ChangeError>>,
    ) -> Result<Attr, ChangeError> {
        let held = self.grants.hold(session, file).await?;
        let attr = prepare(first).err_into().and_then(|()| change).await;
        drop(held);
        let state = file.state();
        if state.handles == 0 && state.may_release() {
            // No close will release the grant.
            self.flusher.release_later(file);
        }
        attr
    }
}
