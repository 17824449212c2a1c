//! The pure state machine that decides what a server sends to the monitors, and when.
//!
//! A server's lifecycle as a member of the cluster:
//!
//! ```text
//!            ┌───────────── told to, or the monitors do not know that epoch ─────────────┐
//!            ▼                                                                           │
//!       Unregistered ──Register──▶ Member(server, epoch) ──Heartbeat, once a second──────┤
//!                                     └──Inventory, in portions, when asked to list──────┘
//! ```
//!
//! Only one call is in flight at a time. A heartbeat's reports (deleted shards, lost shards) are
//! kept until that heartbeat is answered, so no report is lost when the leader changes. Reporting
//! twice is harmless.
//!
//! Six safety rules restrict a server:
//!
//! * *Scanning.* A server that is still scanning its disk registers and serves reads, but it
//!   accepts no puts, deletes nothing and lists nothing. It registers again when the scan ends,
//!   because only then does it know its highest stripe ID, which may expose restored monitors. If
//!   the scan stalls for a minute, the server falls silent, so that its shards are rebuilt
//!   elsewhere.
//! * *Dead disk.* A server falls silent in the same way for as long as its disk is dead.
//! * *Silence.* A server that has not reached the monitors for ten seconds may have been replaced,
//!   so it accepts no puts and deletes nothing. The time counts from the sending of the last call
//!   that was answered.
//! * *Restored monitors.* Monitors with an older state than this server has seen were restored from
//!   a backup, and the shards that they consider garbage may be live data that they have forgotten.
//!   (Normal lag cannot cause this, because a leader applies all committed entries before it
//!   answers.) So the server deletes nothing from then on, until an administrator confirms that the
//!   restored state is authoritative. The server registers and reports the state that it has seen,
//!   which starts a new [incarnation](okapifs_protocol::types::Incarnation). The new incarnation's numbers
//!   tell every other server the same whenever it returns, however long it was cut off.
//! * *Recovery.* A server that follows `okapifs recover` spares all older shards until an
//!   administrator allows deleting, and deletes newer ones as usual.
//! * *Too much garbage at once.* Shards that no stripe refers to are deleted when the server lists
//!   its shards. Writers that die occasionally leave a few. If they make up a large part of the
//!   server's data, something else is wrong, and an administrator must confirm in the same way. The
//!   confirmation covers all garbage at that time: everything is listed again, and the garbage in
//!   that listing does not count towards the limit.

use std::collections::HashSet;
use std::time::Duration;

use okapifs_protocol::types::timing::{HEARTBEAT_INTERVAL, MONITORS_TIMEOUT};
use okapifs_protocol::types::{Epoch, Incarnation, OpSeq, RecoveryNotice, ServerId, StripeId};
use okapifs_protocol::wire::servers::{HeartbeatReply, Listing, Registered};
use okapifs_protocol::wire::shards::ShardId;

/// The minimum time between a heartbeat and an early one that carries urgent reports.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The delay before a failed call is retried.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A server whose scan does not advance for this long sends no heartbeats.
const SCAN_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The period over which garbage counts towards the limit.
const GARBAGE_PERIOD: Duration = Duration::from_secs(60 * 60);
/// In each period, up to one in this many shards may be deleted as garbage without confirmation.
const GARBAGE_PART: usize = 20;
/// This many garbage shards per period are always allowed, however few shards the server has.
const GARBAGE_MIN: usize = 2000;
/// The maximum number of shards in each of a heartbeat's lists.
const REPORTED_MAX: usize = 16_384;

/// The server's next action.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Send nothing for this long.
    Wait(Duration),
    Register,
    /// Send a heartbeat with these reports.
    Heartbeat {
        member: Member,
        /// Shards that are durably deleted.
        reaped: Vec<ShardId>,
        /// Shards that were found damaged or missing.
        lost: Vec<ShardId>,
        /// Shards that were rebuilt.
        restored: Vec<ShardId>,
        /// Shards that could not be rebuilt.
        unrestored: Vec<ShardId>,
        /// True if the server obeys the monitors' deletion orders.
        deletes: bool,
    },
    /// Send one portion of the server's inventory.
    List {
        member: Member,
        /// The start of the portion.
        from: ShardId,
        /// The exclusive end of the requested range.
        end: ShardId,
    },
}

/// The ID and epoch under which this server is registered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Member {
    pub server: ServerId,
    pub epoch: Epoch,
}

/// A summary of the membership, which tells the rest of the server whether it may make changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Standing {
    /// This server's ID and epoch.
    pub member: Member,
    /// The time at which the last answered call was sent.
    pub heard: Duration,
    /// True if the server obeys the monitors' deletion orders.
    pub deletes: bool,
    /// The server registered before its scan had ended.
    pub is_scanning: bool,
}

/// A server's membership. Times are those of a monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Membership {
    member: Option<Member>,
    heard: Duration,
    next_call: Duration,
    /// True after a failed call. Listing then pauses until a heartbeat is answered.
    is_unheard: bool,
    /// When the scan last advanced; `None` once it has ended.
    scan_advanced_at: Option<Duration>,
    is_disk_dead: bool,
    /// The start and the exclusive end of the range that remains to be listed.
    listing: Option<(ShardId, ShardId)>,
    /// The latest metadata state that the monitors have reported.
    seen: OpSeq,
    /// True if deletions are suspended until an administrator allows them.
    is_suspended: bool,
    /// The incarnation of the recovery that this server follows.
    followed: Option<Incarnation>,
    /// Shards with lower stripe IDs are kept until an administrator allows deleting them.
    spared: Option<StripeId>,
    /// The start of the current garbage period, and the number of unreferenced shards found in it.
    garbage: (Duration, usize),
    /// True if an administrator has lifted the garbage limit. This lasts for one full listing.
    is_garbage_allowed: bool,
    reaped: Reports,
    lost: Reports,
    restored: Reports,
    unrestored: Reports,
}

/// Shards to report. The first `sent` of them are in the heartbeat that is in flight.
#[derive(Default, Debug)]
struct Reports {
    waiting: Vec<ShardId>,
    sent: usize,
}

impl Standing {
    /// Whether shards may be put.
    pub(crate) fn may_put(&self, now: Duration) -> bool {
        !self.is_scanning && self.is_in_touch(now)
    }

    /// Whether the metadata backup may follow these monitors. It must not wait for a scan, because
    /// the deletions of all servers wait for the backups.
    pub(crate) fn may_back_up(&self, now: Duration) -> bool {
        self.is_in_touch(now) && self.deletes
    }

    fn is_in_touch(&self, now: Duration) -> bool {
        now.saturating_sub(self.heard) < MONITORS_TIMEOUT
    }

    /// Whether shards may be deleted.
    pub(crate) fn may_delete(&self, now: Duration) -> bool {
        self.may_put(now) && self.deletes
    }
}

impl Membership {
    /// Creates the membership at start-up. `seen` is the latest metadata state that the server has
    /// ever seen, and `is_suspended` is true if its deletions were suspended.
    pub(crate) fn new(seen: OpSeq, is_suspended: bool) -> Self {
        Self { seen, is_suspended, ..Self::default() }
    }

    /// Switches from the present monitors to the recovered group.
    pub(crate) fn follow(&mut self, notice: &RecoveryNotice, spares: bool) {
        // A suspension from before the recovery can end, because sparing protects the same shards.
        let is_suspended = self.is_suspended && self.seen >= notice.first_state();
        *self = Self {
            followed: Some(notice.incarnation),
            scan_advanced_at: self.scan_advanced_at,
            is_disk_dead: self.is_disk_dead,
            spared: spares.then(|| notice.first_stripe()),
            lost: Reports { sent: 0, ..std::mem::take(&mut self.lost) },
            ..Self::new(self.seen, is_suspended)
        };
    }

    /// Whether the shards from before the recovery are still kept.
    pub(crate) fn spares(&self) -> bool {
        self.spared.is_some()
    }

    /// Records when the scan last advanced, or `None` if it has ended.
    pub(crate) fn scanned(&mut self, advanced_at: Option<Duration>) {
        if self.is_scanning() && advanced_at.is_none() {
            (self.member, self.next_call) = (None, Duration::ZERO);
        }
        self.scan_advanced_at = advanced_at;
    }

    pub(crate) fn set_disk_dead(&mut self, is_dead: bool) {
        self.is_disk_dead = is_dead;
    }

    pub(crate) fn is_scanning(&self) -> bool {
        self.scan_advanced_at.is_some()
    }

    pub(crate) fn has_scan_stalled(&self, now: Duration) -> bool {
        self.scan_advanced_at.is_some_and(|at| now.saturating_sub(at) >= SCAN_STALL_TIMEOUT)
    }

    /// Returns the next action. Unless it is [`Step::Wait`], the caller must report its outcome
    /// before calling this again.
    pub(crate) fn next(&mut self, now: Duration) -> Step {
        if self.is_disk_dead || self.has_scan_stalled(now) {
            return Step::Wait(HEARTBEAT_INTERVAL);
        }
        let Some(member) = self.member else {
            return match self.next_call.checked_sub(now) {
                Some(rest) if !rest.is_zero() => Step::Wait(rest),
                _ => Step::Register,
            };
        };
        if now >= self.next_call {
            return Step::Heartbeat {
                member,
                reaped: self.reaped.send(),
                lost: self.lost.send(),
                restored: self.restored.send(),
                unrestored: self.unrestored.send(),
                deletes: !self.is_suspended && !self.spares(),
            };
        }
        // A leader that is too busy to compare an inventory must still receive heartbeats.
        match self.listing.filter(|_| !self.is_unheard && !self.is_scanning()) {
            Some((from, end)) => Step::List { member, from, end },
            None => Step::Wait(self.next_call - now),
        }
    }

    /// Queues durably deleted shards for the next heartbeat.
    pub(crate) fn report_reaped(&mut self, shards: Vec<ShardId>) {
        self.reaped.waiting.extend(shards);
    }

    /// Queues damaged or missing shards for the next heartbeat.
    pub(crate) fn report_lost(&mut self, shards: Vec<ShardId>) {
        self.lost.waiting.extend(shards);
    }

    /// Returns true if the monitors have acknowledged all reported losses.
    pub(crate) fn are_losses_acknowledged(&self) -> bool {
        self.lost.waiting.is_empty()
    }

    /// Queues successful and failed rebuilds for the next heartbeat.
    pub(crate) fn report_rebuilds(&mut self, restored: Vec<ShardId>, unrestored: Vec<ShardId>) {
        self.restored.waiting.extend(restored);
        self.unrestored.waiting.extend(unrestored);
    }

    /// Starts the listing that `wanted` returns, unless another one is in progress or a heartbeat
    /// is due. The reply to that heartbeat may ask for a listing, which takes priority.
    pub(crate) fn list_if_idle(&mut self, now: Duration, wanted: impl FnOnce() -> Option<Listing>) {
        if self.listing.is_none() && now < self.next_call {
            self.listing = wanted().map(|ids| (ids.first(), ids.end()));
        }
    }

    /// Brings the next heartbeat forward, for reports that should not wait a full second.
    pub(crate) fn report_soon(&mut self) {
        self.next_call = self.next_call.min(self.heard + HEARTBEAT_INTERVAL_MIN);
    }

    /// Handles the reply to a [`Step::Register`] that was sent at the time `sent`.
    pub(crate) fn registered(&mut self, sent: Duration, now: Duration, answer: &Registered) {
        self.member = Some(Member { server: answer.server, epoch: answer.epoch });
        self.hear(sent, answer.state);
        self.next_call = now;
    }

    /// Handles the reply to a [`Step::Heartbeat`]. Returns the shards to delete.
    pub(crate) fn heartbeat_answered(
        &mut self,
        sent: Duration,
        now: Duration,
        answer: HeartbeatReply,
    ) -> Vec<ShardId> {
        let is_past = answer.state < self.seen;
        if answer.register || is_past {
            self.is_suspended |= is_past;
            // The monitors have ignored or forgotten this heartbeat's reports, so send them again.
            self.failed(now);
            self.member = None;
            self.listing = None;
            self.next_call = now;
            return Vec::new();
        }
        for reports in self.reports() {
            reports.acknowledged();
        }
        self.is_unheard = false;
        self.next_call = sent + HEARTBEAT_INTERVAL;
        if answer.allow_deleting {
            (self.is_suspended, self.spared, self.is_garbage_allowed) = (false, None, true);
            self.listing = Some((Listing::ALL.first(), Listing::ALL.end()));
        }
        self.hear(sent, answer.state);
        if let Some(list) = answer.list {
            self.listing.get_or_insert((list.first(), list.end()));
        }
        self.if_allowed(answer.reap)
    }

    /// Handles the reply to a [`Step::List`], which covers the shards before `to`. `count` is the
    /// total number of shards on this server. Returns the shards to delete.
    pub(crate) fn listed(
        &mut self,
        to: ShardId,
        mut garbage: Vec<ShardId>,
        count: usize,
        now: Duration,
    ) -> Vec<ShardId> {
        garbage.retain(|shard| Some(shard.stripe) >= self.spared);
        self.listing = self.listing.map(|(_, end)| (to, end)).filter(|(to, end)| to < end);
        if now.saturating_sub(self.garbage.0) >= GARBAGE_PERIOD {
            self.garbage = (now, 0);
        }
        if !self.is_garbage_allowed {
            self.garbage.1 += garbage.len();
            self.is_suspended |= self.garbage.1 > GARBAGE_MIN.max(count / GARBAGE_PART);
        } else if to >= Listing::ALL.end() {
            (self.garbage.1, self.is_garbage_allowed) = (0, false);
        }
        self.if_allowed(garbage)
    }

    /// Handles a failed or refused call. Its reports will be sent again.
    pub(crate) fn failed(&mut self, now: Duration) {
        for reports in self.reports() {
            reports.sent = 0;
        }
        (self.is_unheard, self.next_call) = (true, now + RETRY_DELAY);
    }

    fn reports(&mut self) -> [&mut Reports; 4] {
        [&mut self.reaped, &mut self.lost, &mut self.restored, &mut self.unrestored]
    }

    /// Returns true if the server obeys the monitors' deletion orders.
    pub(crate) fn deletes(&self) -> bool {
        !self.is_suspended
    }

    /// Returns the latest metadata state that the monitors have reported.
    pub(crate) fn seen(&self) -> OpSeq {
        self.seen
    }

    /// Returns this server's identity and permissions, or `None` if it is not registered.
    pub(crate) fn standing(&self) -> Option<Standing> {
        let (heard, deletes, is_scanning) = (self.heard, self.deletes(), self.is_scanning());
        self.member.map(|member| Standing { member, heard, deletes, is_scanning })
    }

    /// Records a reply in which the monitors reported `state`.
    fn hear(&mut self, sent: Duration, state: OpSeq) {
        self.heard = sent;
        let is_other = state.incarnation() != self.seen.incarnation()
            && Some(state.incarnation()) != self.followed;
        self.is_suspended |= state < self.seen || (is_other && self.seen != OpSeq(0));
        self.seen = self.seen.max(state);
    }

    /// Returns the subset of `shards` that may be deleted. Skips shards whose deletion is done but
    /// not yet acknowledged: after acknowledging it, the monitors may place the same shard here
    /// again, and a late second deletion would remove the new copy.
    fn if_allowed(&self, mut shards: Vec<ShardId>) -> Vec<ShardId> {
        if self.is_suspended || self.is_scanning() {
            return Vec::new();
        }
        let gone: HashSet<&ShardId> = self.reaped.waiting.iter().collect();
        shards.retain(|shard| !gone.contains(shard) && Some(shard.stripe) >= self.spared);
        shards
    }
}

impl Reports {
    fn send(&mut self) -> Vec<ShardId> {
        self.sent = self.waiting.len().min(REPORTED_MAX);
        self.waiting[..self.sent].to_vec()
    }

    fn acknowledged(&mut self) {
        self.waiting.drain(..std::mem::take(&mut self.sent));
    }
}

#[cfg(test)]
mod tests;
