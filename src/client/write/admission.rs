//! Admission control for writes: decides whether a writer may buffer more data.
//!
//! A write is accepted if it fits in all three of these:
//!
//! * this client's memory;
//! * the free space on the servers. Every lease renewal gives this client a credit for each kind of
//!   space. The write counts against that credit in raw bytes (including parity), at the volume's
//!   most expensive width;
//! * the volume's quota, if it has one, counted against this client's reservation
//!   ([`budget`](super::core::budget)).
//!
//! ENOSPC and EDQUOT are therefore returned by `write` itself. A writer that is admitted under a
//! quota holds an [`Earmark`] until its bytes are buffered.
//!
//! When a volume is close to its quota, nothing is reserved in advance. Buffered data may also need
//! less space than expected, because it may overwrite existing data. A writer is therefore refused
//! only if there is still no space after all earlier writes that use the same space have been
//! committed.

use std::sync::Arc;
use std::time::Duration;

use super::core::budget::{Budgets, Reservation};
use super::flusher::Flusher;
use crate::file::FileState;
use crate::mutex::{Mutex, rank};
use crate::session::change_error::ChangeError;
use crate::session::wrong_reply;
use okapifs_protocol::types::level::OVERDRAFT_LEVEL;
use okapifs_protocol::types::{Errno, RoomKind, VolumeEntry, VolumeId};
use okapifs_protocol::wire::mutations::{Op, Reply, Reserve};

/// The number of bytes to reserve in advance while there is plenty of quota left.
const RESERVE_AHEAD: u64 = 64 << 20;
/// Files with little unsaved data may exceed the buffer's limit by one part in this many, so that a
/// database can write while a copy fills the buffer.
const SMALL_WRITERS_PART: u64 = 16;
/// How often a writer that waits for a commit checks again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A volume's unused reservation is returned after this long without a write.
const RETURN_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub enum Admission {
    Go(Option<Earmark>),
    /// Buffered data uses too much memory. Retry when some of it is committed.
    Busy,
    /// Retry when the writes that use the same kind of space are committed. Only then is the
    /// remaining space known.
    Scarce(RoomKind),
    NoSpace,
    /// Retry after reserving space in the volume, or after fetching its entry if the volume is
    /// unknown.
    Reserve,
}

/// Quota set aside for a writer that is about to buffer data.
#[derive(Debug)]
pub struct Earmark {
    budgets: Arc<Mutex<Budgets, { rank::BUDGETS }>>,
    volume: VolumeId,
    bytes: u64,
}

impl Drop for Earmark {
    fn drop(&mut self) {
        self.budgets.lock().release_earmark(self.volume, self.bytes);
    }
}

/// The resources that a write needs.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    volume: VolumeId,
    bytes: u64,
    /// The file has little unsaved data, including this write.
    is_small: bool,
    needs_quota: bool,
    may_overdraw: bool,
}

impl Demand {
    /// Describes a write of `bytes` to a file.
    pub fn of(state: &FileState, bytes: u64) -> Self {
        let is_small = state.has_little_unsaved(bytes);
        Self { volume: state.volume(), bytes, is_small, needs_quota: true, may_overdraw: false }
    }

    /// Describes the same write if it only overwrites existing data.
    pub(crate) fn overwriting(self) -> Self {
        Self { needs_quota: false, ..self }
    }

    /// Describes the same write if it comes from a mapping, so that no quota may refuse it.
    pub(crate) fn overdrawing(self) -> Self {
        Self { may_overdraw: true, ..self }
    }
}

impl Flusher {
    pub fn admit(&self, demand: Demand) -> Admission {
        let Demand { volume, bytes, is_small, needs_quota, .. } = demand;
        let map = self.session.placement();
        let Some(entry) = map.volume(volume) else { return Admission::Reserve };
        let raw = bytes.saturating_mul(1 + u64::from(entry.width.parity));
        let mut budgets = self.session.budgets.lock();
        let kind = entry.room_kind();
        let taken = budgets.raw(&map, kind);
        if taken.saturating_add(raw) > self.session.credit(kind) {
            return if taken == 0 { Admission::NoSpace } else { Admission::Scarce(kind) };
        }
        let extra = if is_small { self.unsaved_bytes_max / SMALL_WRITERS_PART } else { 0 };
        if !budgets.has_memory(volume, bytes, self.unsaved_bytes_max + extra) {
            return Admission::Busy;
        }
        if !entry.is_limited || !needs_quota {
            return Admission::Go(None);
        }
        if !budgets.earmark(volume, self.session.id(), bytes) {
            return Admission::Reserve;
        }
        Admission::Go(Some(Earmark { budgets: Arc::clone(&self.session.budgets), volume, bytes }))
    }

    /// Waits until a write is admitted. The caller must hold the earmark until
    /// the bytes are buffered.
    ///
    /// # Errors
    ///
    /// [`Errno::NoSpace`] when the cluster is full, [`Errno::OverQuota`] when the volume is.
    pub(crate) async fn wait_for_capacity(
        &self,
        demand: Demand,
    ) -> Result<Option<Earmark>, ChangeError> {
        let volume = demand.volume;
        let mut full_since = None;
        loop {
            let freed = self.freed.notified();
            tokio::pin!(freed);
            freed.as_mut().enable();
            match self.admit(demand) {
                Admission::Go(earmark) => return Ok(earmark),
                Admission::NoSpace => {
                    let Some(waiting) = full_since else {
                        // Asking for space may cost history, so first rule out an outdated credit.
                        self.session.renew().await;
                        full_since = Some(self.session.monotonic());
                        continue;
                    };
                    let is_freeing = self.placer.is_freeing(volume, waiting).await;
                    // Renew after that query, because the credit may have grown since the last
                    // renewal.
                    self.session.renew().await;
                    if !matches!(self.admit(demand), Admission::NoSpace) {
                        continue;
                    }
                    if !is_freeing {
                        return Err(Errno::NoSpace.into());
                    }
                }
                Admission::Reserve => {
                    if self.reserve(demand).await? {
                        continue;
                    }
                    if self.session.budgets.lock().uncommitted(volume) == 0 {
                        return Err(Errno::OverQuota.into());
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

    /// Runs forever, and returns unused reservations to the monitors.
    pub(crate) async fn return_reservations(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RETURN_INTERVAL).await;
            let _one = self.reserving.lock().await;
            let idle = self.session.budgets.lock().idle(self.session.id());
            for (volume, asked) in idle {
                if let Err(errno) = self.ask_monitors(Op::Reserve, volume, asked, 0).await {
                    log::debug!("volume {volume}: a reservation was not given back: {errno}");
                }
            }
        }
    }

    /// Reserves space for a write. Returns true if that much is available.
    async fn reserve(&self, demand: Demand) -> Result<bool, ChangeError> {
        let Demand { volume, bytes, may_overdraw, .. } = demand;
        let _one = self.reserving.lock().await;
        if self.session.placement().volume(volume).is_none() {
            // The volume is newer than the placement map.
            self.session.renew().await;
            let is_known = self.session.placement().volume(volume).is_some();
            return is_known.then_some(true).ok_or_else(|| {
                log::error!("the monitors return no information about volume {volume}");
                Errno::Io.into()
            });
        }
        let asked = self.session.budgets.lock().ask(volume, bytes);
        let overdraws = may_overdraw && self.session.has_level(OVERDRAFT_LEVEL);
        let op = if overdraws { Op::Overdraw } else { Op::Reserve };
        self.ask_monitors(op, volume, asked, RESERVE_AHEAD).await
    }

    async fn ask_monitors(
        &self,
        op: fn(Reserve) -> Op,
        volume: VolumeId,
        asked: Reservation,
        ahead: u64,
    ) -> Result<bool, ChangeError> {
        let session = self.session.id();
        let op = op(Reserve { volume, bytes: asked.bytes, ahead });
        let reply = self.session.mutate(session, op).await;
        if self.session.id() != session {
            // Whatever the reply says, the reservation has ended with its session.
            return Err(ChangeError::TryAgain);
        }
        match reply? {
            Reply::Reserved { bytes } => {
                Ok(self.session.budgets.lock().granted(volume, session, asked, bytes))
            }
            _ => Err(wrong_reply().into()),
        }
    }
}
