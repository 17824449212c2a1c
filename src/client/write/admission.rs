//! Who may buffer more.
//!
//! A write is taken when three things have room for it: the memory of this client; the cluster's servers, counted
//! in raw bytes at the dearest width of the volume against a credit that comes with every renewal, by kind of room; and the
//! volume, if it has a quota, against what is reserved there ([`budget`](super::core::budget)). So ENOSPC and EDQUOT
//! are answers of `write`. A writer that is let in by a quota holds a [`Claim`] until its bytes are buffered.
//!
//! Near the end of a quota nothing is reserved ahead, and what is buffered may turn out to overwrite what is there:
//! a writer is refused only when everything before it that takes of the same room was committed and there still is none.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::core::budget::{Budgets, Reservation};
use super::flusher::{DIRTY_BYTES_MAX, Flusher};
use crate::types::{Errno, RoomKind, VolumeEntry, VolumeId};
use crate::wire::mutations::{Op, Reply, Reserve};

/// So many bytes are reserved ahead while there is plenty.
const RESERVE_AHEAD: u64 = 64 << 20;
/// How often somebody who waits for a commit looks again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// What was not written to for so long gives back what it has reserved.
const RETURN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) enum Admission {
    Go(Option<Claim>),
    /// When some of what is buffered is committed: it takes too much memory.
    Busy,
    /// When what takes of the same room is committed: only then it is known how much is left.
    Scarce(RoomKind),
    NoSpace,
    /// When room is reserved in the volume, or anything is known of it.
    Reserve,
}

/// Room in a volume for a writer that is about to buffer.
#[derive(Debug)]
pub(crate) struct Claim {
    budgets: Arc<Mutex<Budgets>>,
    volume: VolumeId,
    bytes: u64,
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.budgets.lock().unclaim(self.volume, self.bytes);
    }
}

/// How much of a volume's quota a write needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Growth {
    /// As much as it writes.
    All,
    /// Nothing: it overwrites.
    Nothing,
}

impl Flusher {
    pub(crate) fn admit(&self, volume: VolumeId, bytes: u64, growth: Growth) -> Admission {
        let map = self.session.placement();
        let Some(entry) = map.volume(volume) else { return Admission::Reserve };
        let raw = bytes.saturating_mul(1 + u64::from(entry.width.parity));
        let mut budgets = self.budgets.lock();
        let kind = entry.room_kind();
        let taken = budgets.raw(&map, kind);
        if taken.saturating_add(raw) > self.session.credit(kind) {
            return if taken == 0 { Admission::NoSpace } else { Admission::Scarce(kind) };
        }
        if !budgets.has_memory(volume, bytes, DIRTY_BYTES_MAX) {
            return Admission::Busy;
        }
        if !entry.is_limited || growth == Growth::Nothing {
            return Admission::Go(None);
        }
        if !budgets.claim(volume, self.session.id(), bytes) {
            return Admission::Reserve;
        }
        Admission::Go(Some(Claim { budgets: Arc::clone(&self.budgets), volume, bytes }))
    }

    /// Waits until `bytes` more of that volume may be written; the claim is to be held until they are buffered.
    ///
    /// # Errors
    ///
    /// [`Errno::NoSpace`] when the cluster is full, [`Errno::OverQuota`] when the volume is.
    pub(crate) async fn wait_for_capacity(
        &self,
        volume: VolumeId,
        bytes: u64,
        growth: Growth,
    ) -> Result<Option<Claim>, Errno> {
        let mut full_since = None;
        loop {
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            match self.admit(volume, bytes, growth) {
                Admission::Go(claim) => return Ok(claim),
                Admission::NoSpace => {
                    let waiting = *full_since.get_or_insert(self.session.monotonic());
                    let is_freeing = self.session.is_freeing(volume, waiting).await;
                    // After that question: the credit may have grown since it was told.
                    self.session.renew().await;
                    if !matches!(self.admit(volume, bytes, growth), Admission::NoSpace) {
                        continue;
                    }
                    if !is_freeing {
                        return Err(Errno::NoSpace);
                    }
                }
                Admission::Reserve => {
                    if self.reserve(volume, bytes).await? {
                        continue;
                    }
                    if self.budgets.lock().uncommitted(volume) == 0 {
                        return Err(Errno::OverQuota);
                    }
                    self.start_flush_volumes(|other| other == volume);
                }
                Admission::Busy => self.commit_now(volume),
                Admission::Scarce(kind) => {
                    let map = self.session.placement();
                    let takes = |entry: &VolumeEntry| entry.room_kind() == kind;
                    self.start_flush_volumes(|other| map.volume(other).is_some_and(takes));
                }
            }
            tokio::time::timeout(RETRY_DELAY, freed).await.ok();
        }
    }

    pub(crate) fn spent(&self, volume: VolumeId, bytes: u64) {
        self.budgets.lock().spent(volume, bytes);
    }

    /// Gives back what is reserved and not used, for ever.
    pub(crate) async fn return_reservations(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RETURN_INTERVAL).await;
            let _one = self.reserving.lock().await;
            let idle = self.budgets.lock().idle(self.session.id());
            for (volume, asked) in idle {
                if let Err(errno) = self.ask_monitors(volume, asked, 0).await {
                    log::debug!("volume {volume}: a reservation was not given back: {errno}");
                }
            }
        }
    }

    /// Reserves room for `bytes` more. Returns whether there is so much.
    async fn reserve(&self, volume: VolumeId, bytes: u64) -> Result<bool, Errno> {
        let _one = self.reserving.lock().await;
        if self.session.placement().volume(volume).is_none() {
            // It is younger than the map.
            self.session.renew().await;
            let is_known = self.session.placement().volume(volume).is_some();
            return is_known.then_some(true).ok_or_else(|| {
                log::error!("the monitors do not tell of volume {volume}");
                Errno::Io
            });
        }
        let asked = self.budgets.lock().ask(volume, bytes);
        self.ask_monitors(volume, asked, RESERVE_AHEAD).await
    }

    async fn ask_monitors(
        &self,
        volume: VolumeId,
        asked: Reservation,
        ahead: u64,
    ) -> Result<bool, Errno> {
        let session = self.session.id();
        let op = Op::Reserve(Reserve { volume, bytes: asked.bytes, ahead });
        let reply = self.session.mutate(session, op).await;
        if self.session.id() != session {
            // Whatever the reply says, the reservation has ended with its session.
            return Err(Errno::Stale);
        }
        match reply? {
            Reply::Reserved { bytes } => {
                Ok(self.budgets.lock().granted(volume, session, asked, bytes))
            }
            _ => Err(Errno::Io),
        }
    }
}
