//! Reserves inodes for deferred creations in volumes with a file quota.
//!
//! The monitors deduct each creation when it arrives. The return of the unused inodes is a mutation
//! like any other, so it waits until all creations have arrived.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{MappedMutexGuard, MutexGuard};

use super::delegations::IDLE;
use super::queue::ReservedInodes;
use crate::session::change_error::ChangeError;
use crate::session::{Session, unpack};
use okapifs_protocol::types::{Attr, Errno, SessionId};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_runtime::task;

/// How long a removed file may still count against the quota, because its close is reported in the
/// background.
const FREEING_TIME: Duration = Duration::from_millis(500);
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(20);

impl Session {
    /// Returns when the files that this mount has removed will have left their quotas.
    pub(crate) fn freed_at(&self) -> Option<Duration> {
        self.deferred.lock().last_removal.map(|at| at + FREEING_TIME)
    }

    /// Sends a creation. It is not refused for inodes that this mount has reserved or just freed.
    pub(crate) async fn create_within_quota(
        self: &Arc<Self>,
        session: SessionId,
        op: &Op,
    ) -> Result<Reply, ChangeError> {
        let mut has_returned = false;
        let freed_at = self.freed_at();
        loop {
            let is_freeing = Some(self.monotonic()) < freed_at;
            let reply = self.mutate(session, op.clone()).await;
            if reply != Err(Errno::OverQuota.into()) {
                return reply;
            }
            if !has_returned && self.return_inodes(Duration::ZERO).await {
                has_returned = true;
            } else if is_freeing {
                tokio::time::sleep(RETRY_DELAY).await;
            } else {
                return reply;
            }
        }
    }

    /// Returns the number of inodes that are left for a directory's volume, for the caller to
    /// count down, or `None` if there are none.
    pub(super) async fn reserve_inodes(
        self: &Arc<Self>,
        session: SessionId,
        dir: &Attr,
    ) -> Result<Option<MappedMutexGuard<'_, u64>>, ChangeError> {
        let mut reserved = self.deferred.reserved.lock().await;
        if self.id() != session {
            return Ok(None);
        }
        if reserved.session != session {
            *reserved = ReservedInodes { session, ..ReservedInodes::default() };
        }
        let is_empty = reserved.left.get(&dir.volume).is_none_or(|left| *left == 0);
        if is_empty && self.monotonic() >= reserved.next_request {
            reserved.left.insert(dir.volume, 0);
            let reply = self.mutate(session, Op::ReserveInodes { dir: dir.ino }).await;
            match unpack!(Reply::InodesReserved, reply)? {
                0 => reserved.next_request = self.monotonic() + IDLE,
                added => _ = reserved.left.insert(dir.volume, added),
            }
        }
        reserved.last_use = self.monotonic();
        let left = MutexGuard::try_map(reserved, |it| it.left.get_mut(&dir.volume));
        Ok(left.ok().filter(|left| **left > 0))
    }

    /// Returns the reserved inodes in the background if none was used for `idle`. The future tells
    /// whether there were any.
    pub(crate) fn return_inodes(
        self: &Arc<Self>,
        idle: Duration,
    ) -> impl Future<Output = bool> + use<> {
        let this = Arc::clone(self);
        let returning = task::spawn(async move {
            let mut reserved = this.deferred.reserved.lock().await;
            if reserved.left.is_empty() || this.monotonic() < reserved.last_use + idle {
                return false;
            }
            reserved.left.clear();
            // This fails only if the reservation has ended with its session.
            this.mutate(reserved.session, Op::ReturnInodes).await.is_ok()
        });
        async { returning.await.unwrap_or(false) }
    }
}
