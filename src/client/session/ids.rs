//! The ID allocator, which hands out inode numbers and stripe IDs and leases more in the
//! background. [`session::id_pool`](crate::session::id_pool) keeps the books.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use super::Session;
use crate::mutex::Mutex;
use crate::session::id_pool::{LeasedIds, OpenStripes};
use okapifs_protocol::types::limits::{INODE_RANGE, STRIPE_RANGE};
use okapifs_protocol::types::{Errno, Ino, SessionId, StripeId};
use okapifs_protocol::wire::mutations::{Op, Reply};
use okapifs_runtime::task;
use okapifs_runtime::wait;

/// The number of inode ranges to lease at once while files are created by deferred operations.
const RANGES_AHEAD: usize = 8;

pub(crate) struct Ids {
    pub(super) pools: Mutex<Pools>,
    /// Notified when a refill ends or the session is replaced.
    pub(super) leased: Notify,
}

/// The IDs that one session has leased.
pub(super) struct Pools {
    pub(super) session: SessionId,
    /// Indexed by [`Kind`].
    unused: [LeasedIds; 2],
    open_stripes: OpenStripes,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Inodes,
    Stripes,
}

impl Ids {
    pub(super) fn new(session: SessionId) -> Self {
        let unused = [INODE_RANGE, STRIPE_RANGE / 2].map(LeasedIds::new);
        let pools = Pools { session, unused, open_stripes: OpenStripes::default() };
        Self { pools: Mutex::new(pools), leased: Notify::new() }
    }

    /// Records that the stripe's commit was answered, or that the stripe was abandoned.
    pub(crate) fn stripe_done(&self, stripe: StripeId) {
        self.pools.lock().open_stripes.end(stripe.0);
    }

    /// Records that a server may have a shard of this stripe that is not needed.
    pub(crate) fn mark_garbage(&self, stripe: StripeId) {
        self.pools.lock().open_stripes.mark_garbage(stripe.0);
    }
}

impl Pools {
    pub(super) fn reset(&mut self, session: SessionId) {
        self.unused.iter_mut().for_each(LeasedIds::reset);
        (self.session, self.open_stripes) = (session, OpenStripes::default());
    }

    /// Takes an ID if there is one. The flag says whether the caller must start a refill.
    fn take(&mut self, kind: Kind) -> (Option<u64>, bool) {
        let id = self.unused[kind as usize].take();
        if let (Kind::Stripes, Some(id)) = (kind, id) {
            self.open_stripes.begin(id);
        }
        (id, self.unused[kind as usize].wants_refill())
    }
}

impl Session {
    pub(crate) async fn next_inode(self: &Arc<Self>) -> Result<Ino, Errno> {
        self.next_id(Kind::Inodes).await.map(Ino)
    }

    /// Returns an unused stripe ID. The caller must call [`Ids::stripe_done`] later.
    pub(crate) async fn next_stripe(self: &Arc<Self>) -> Result<StripeId, Errno> {
        self.next_id(Kind::Stripes).await.map(StripeId)
    }

    async fn next_id(self: &Arc<Self>, kind: Kind) -> Result<u64, Errno> {
        let take = || {
            if self.is_revoked() {
                return Some(Err(Errno::Io));
            }
            let (id, wants_refill) = self.ids.pools.lock().take(kind);
            if wants_refill {
                task::spawn(Arc::clone(self).refill(kind));
            }
            id.map(Ok)
        };
        wait::until(&self.ids.leased, take).await
    }

    async fn refill(self: Arc<Self>, kind: Kind) {
        let (session, done_below) = {
            let pools = self.ids.pools.lock();
            let next = pools.unused[Kind::Stripes as usize].peek();
            (pools.session, StripeId(pools.open_stripes.done_below(next)))
        };
        let ops = match kind {
            Kind::Inodes if self.deferred.lock().unsaved() > 0 => {
                vec![Op::LeaseInodes; RANGES_AHEAD]
            }
            Kind::Inodes => vec![Op::LeaseInodes],
            Kind::Stripes => vec![Op::LeaseStripes { done_below }],
        };
        let mut ranges = Vec::new();
        for reply in self.mutate_all(session, ops).await {
            match reply {
                Ok(Reply::Range { first, count }) => {
                    ranges.push(first..first.saturating_add(count));
                }
                Ok(_) => {}
                Err(errno) => {
                    log::warn!("no new ids could be leased from the monitors: {errno}");
                    tokio::time::sleep(Duration::from_millis(200)).await;
                    break;
                }
            }
        }
        if kind == Kind::Stripes && !ranges.is_empty() {
            // Servers accept stripes with these ids only after they have seen a ticket for them.
            self.renew_with(true).await;
        }
        if let Some(mut pools) = Some(self.ids.pools.lock()).filter(|it| it.session == session) {
            pools.unused[kind as usize].refilled(ranges);
        }
        self.ids.leased.notify_waiters();
    }

    /// Reports the finished stripe IDs, if that lets servers delete garbage.
    pub(super) async fn close_stripes(self: Arc<Self>) {
        let (session, done_below) = {
            let mut pools = self.ids.pools.lock();
            let next = pools.unused[Kind::Stripes as usize].peek();
            (pools.session, pools.open_stripes.take_garbage(next))
        };
        if let Some(done_below) = done_below.map(StripeId)
            && let Err(errno) = self.mutate(session, Op::CloseStripes { done_below }).await
        {
            log::debug!("servers clean up later: {errno}");
        }
    }
}
