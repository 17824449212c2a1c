//! Decides whether a session may get a delegation of an existing directory.
//!
//! The holder changes and removes entries before the monitors hear of it, so no other session may
//! have cached the directory or anything in it. The leader recalls other sessions' [idle
//! leases](crate::leases) to make a delegation possible. If one is not idle, it refuses the request.
//!
//! The directory itself is fenced, as for any change. Its entries are not: the leader grants the
//! delegation first, and then checks for leases on them. A query does the reverse: it grants its
//! lease first, and then checks for a delegation ([`query`](super::query)). So if the two race, one
//! of them sees the other.

use crate::namespace::query;
use crate::service::leader::Leadership;
use okapifs_protocol::types::{Errno, FileKind, Ino, SessionId, VolumeId};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::{Answer, Query};

impl Leadership {
    /// Returns `Busy` if the operation asks for a delegation of a directory that other sessions
    /// use.
    pub(super) fn must_not_delegate(&self, session: SessionId, op: &Op) -> Option<Errno> {
        let (dir, mut state) = (op.wanted_directory()?, self.state.lock());
        let is_shared = state.contended.contains(dir, self.clock.monotonic())
            || state.leases.is_common(session, dir);
        (is_shared || !self.gives_delegations()).then_some(Errno::Busy)
    }

    pub(super) fn gives_delegations(&self) -> bool {
        self.new_file_quota.try_read().is_ok()
    }

    /// Recalls the delegations in a volume that has got a file quota, because their holders do not
    /// reserve inodes. A holder also has the subdirectories that it creates, so this repeats until
    /// none is left. No new delegation is given meanwhile.
    pub(crate) async fn recall_for_file_quota(&self, volume: VolumeId) -> Result<(), Refusal> {
        let _paused = self.new_file_quota.write().await;
        while self.recall_in(volume, FileKind::Directory).await? {}
        Ok(())
    }

    /// Recalls the idle leases on a directory's entries. Returns true if no other session has a
    /// lease on any entry afterwards.
    pub(super) async fn is_alone_in(&self, session: SessionId, dir: Ino) -> Result<bool, Refusal> {
        if !self.state.lock().leases.have_others_any(session) {
            return Ok(true);
        }
        let mut after = 0;
        loop {
            let part = Query::ReadDir { dir, after, limit: u32::MAX, attrs: false };
            let Ok(Answer::Entries { entries, end, .. }) = query::answer(&*self.store, &part)?
            else {
                return Ok(false);
            };
            let inos: Vec<Ino> = entries.iter().map(|entry| entry.ino).collect();
            let is_shared = !self.recall_idle_leases(session, &inos).await?;
            match entries.last() {
                Some(last) if !end && !is_shared => after = last.next,
                _ => return Ok(!is_shared),
            }
            tokio::task::yield_now().await;
        }
    }
}
