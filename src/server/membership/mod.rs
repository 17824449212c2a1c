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
//! Five safety rules restrict a server:
//!
//! * *Scanning.* A server that is still scanning its disk registers and serves reads, but it accepts
//!   no puts, deletes nothing and lists nothing. It registers again when the scan ends, because only
//!   then does it know its highest stripe ID, which may expose restored monitors. If the scan stalls
//!   for a minute, the server falls silent, so that its shards are rebuilt elsewhere.
//! * *Silence.* A server that has not reached the monitors for ten seconds may have been replaced,
//!   so it accepts no puts and deletes nothing. The time counts from the sending of the last call
//!   that was answered.
//! * *Restored monitors.* Monitors with an older state than this server has seen were restored from
//!   a backup, and the shards that they consider garbage may be live data that they have forgotten.
//!   (Normal lag cannot cause this, because a leader applies all committed entries before it
//!   answers.) So the server deletes nothing from then on, until an administrator confirms that the
//!   restored state is authoritative. The server registers and reports the state that it has seen,
//!   which starts a new [incarnation](crate::types::Incarnation). The new incarnation's numbers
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

use crate::types::timing::{HEARTBEAT_INTERVAL, MONITORS_TIMEOUT};
use crate::types::{Epoch, Incarnation, OpSeq, RecoveryNotice, ServerId, StripeId};
use crate::wire::servers::{HeartbeatReply, Listing, Registered};
use crate::wire::shards::ShardId;

/// How soon after the last one a heartbeat comes that should not wait.
const HEARTBEAT_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// How soon a call that failed is tried again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// A server whose scan does not advance for this long sends no heartbeats.
const SCAN_STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Within this time ...
const GARBAGE_PERIOD: Duration = Duration::from_secs(60 * 60);
/// ... one part in so many of all shards may turn out to be garbage ...
const GARBAGE_PART: usize = 20;
/// ... and so many in any case.
const GARBAGE_MIN: usize = 2000;
/// Most shards of a kind that one heartbeat reports.
const REPORTED_MAX: usize = 16_384;

/// What is to be said next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Nothing, for so long.
    Wait(Duration),
    Register,
    /// That this server lives, and this.
    Heartbeat {
        member: Member,
        /// Shards that are durably deleted.
        reaped: Vec<ShardId>,
        /// Shards that were found damaged or gone.
        lost: Vec<ShardId>,
        /// Shards that were made anew.
        restored: Vec<ShardId>,
        /// Shards that could not be.
        unrestored: Vec<ShardId>,
        /// Whether the monitors' word to delete is followed.
        deletes: bool,
    },
    /// List a portion of what is there.
    List {
        member: Member,
        /// Where the portion begins.
        from: ShardId,
        /// The first shard that is not asked for any more.
        end: ShardId,
    },
}

/// Who this server is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Member {
    pub server: ServerId,
    pub epoch: Epoch,
}

/// What others in the process need to know: whether this server may change anything.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Standing {
    /// Who this server is.
    pub member: Member,
    /// When the last call was sent that the monitors answered.
    pub heard: Duration,
    /// Whether the monitors' word to delete is followed.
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
    /// The last call brought no answer: nothing but a heartbeat is tried until one is answered.
    is_unheard: bool,
    /// When the scan last advanced; `None` once it has ended.
    scan_advanced_at: Option<Duration>,
    /// What is still to be listed: from there, up to there.
    listing: Option<(ShardId, ShardId)>,
    /// What the monitors have told at most.
    seen: OpSeq,
    /// Nothing is deleted until an administrator says so.
    is_held: bool,
    /// The incarnation of the recovery that this server follows.
    followed: Option<Incarnation>,
    /// The shards of stripes below this one stay until an administrator says so.
    spared: Option<StripeId>,
    /// Since when how much was found that no stripe names.
    garbage: (Duration, usize),
    /// An administrator has allowed it, until everything was listed once.
    is_garbage_allowed: bool,
    reaped: Reports,
    lost: Reports,
    restored: Reports,
    unrestored: Reports,
}

/// Shards to report: not sent yet, and in the heartbeat under way.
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
    /// The membership of a server that starts. `seen` is the latest metadata state that it has been told in its life, `is_held` whether it
    /// was deleting nothing.
    pub(crate) fn new(seen: OpSeq, is_held: bool) -> Self {
        Self { seen, is_held, ..Self::default() }
    }

    /// Switches from the present monitors to the recovered group.
    pub(crate) fn follow(&mut self, notice: &RecoveryNotice, spares: bool) {
        // Sparing protects all that an earlier hold did.
        let is_held = self.is_held && self.seen >= notice.first_state();
        *self = Self {
            followed: Some(notice.incarnation),
            scan_advanced_at: self.scan_advanced_at,
            spared: spares.then(|| notice.first_stripe()),
            lost: Reports { sent: 0, ..std::mem::take(&mut self.lost) },
            ..Self::new(self.seen, is_held)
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

    pub(crate) fn is_scanning(&self) -> bool {
        self.scan_advanced_at.is_some()
    }

    pub(crate) fn has_scan_stalled(&self, now: Duration) -> bool {
        self.scan_advanced_at.is_some_and(|at| now.saturating_sub(at) >= SCAN_STALL_TIMEOUT)
    }

    /// What to say now. Unless it is [`Step::Wait`], the outcome must be told before the next call of this.
    pub(crate) fn next(&mut self, now: Duration) -> Step {
        if self.has_scan_stalled(now) {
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
                deletes: !self.is_held && !self.spares(),
            };
        }
        // Who is too busy to compare what is here has to hear all the same that this server lives.
        match self.listing.filter(|_| !self.is_unheard && !self.is_scanning()) {
            Some((from, end)) => Step::List { member, from, end },
            None => Step::Wait(self.next_call - now),
        }
    }

    /// Shards that are durably deleted: they go with the next heartbeat.
    pub(crate) fn report_reaped(&mut self, shards: Vec<ShardId>) {
        self.reaped.waiting.extend(shards);
    }

    /// Shards that were found damaged or gone: they go with the next heartbeat.
    pub(crate) fn report_lost(&mut self, shards: Vec<ShardId>) {
        self.lost.waiting.extend(shards);
    }

    /// Shards that were made anew, and others that could not be: they go with the next heartbeat.
    pub(crate) fn report_restores(&mut self, restored: Vec<ShardId>, unrestored: Vec<ShardId>) {
        self.restored.waiting.extend(restored);
        self.unrestored.waiting.extend(unrestored);
    }

    /// Starts the listing that `wanted` returns, unless another one is in progress or a heartbeat is
    /// due. The reply to that heartbeat may ask for a listing, which takes priority.
    pub(crate) fn list_if_idle(&mut self, now: Duration, wanted: impl FnOnce() -> Option<Listing>) {
        if self.listing.is_none() && now < self.next_call {
            self.listing = wanted().map(|ids| (ids.first(), ids.end()));
        }
    }

    /// There is something to tell that should not wait for a second.
    pub(crate) fn report_soon(&mut self) {
        self.next_call = self.next_call.min(self.heard + HEARTBEAT_INTERVAL_MIN);
    }

    /// [`Step::Register`], sent at `sent`, was answered at `now`.
    pub(crate) fn registered(&mut self, sent: Duration, now: Duration, answer: &Registered) {
        self.member = Some(Member { server: answer.server, epoch: answer.epoch });
        self.hear(sent, answer.state);
        self.next_call = now;
    }

    /// [`Step::Heartbeat`] was answered. Returns the shards to delete.
    pub(crate) fn heartbeat_answered(
        &mut self,
        sent: Duration,
        now: Duration,
        answer: HeartbeatReply,
    ) -> Vec<ShardId> {
        let is_past = answer.state < self.seen;
        if answer.register || is_past {
            self.is_held |= is_past;
            // Nobody has listened to what that heartbeat reported, or it is forgotten: it is said again.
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
            (self.is_held, self.spared, self.is_garbage_allowed) = (false, None, true);
            self.listing = Some((Listing::ALL.first(), Listing::ALL.end()));
        }
        self.hear(sent, answer.state);
        if let Some(list) = answer.list {
            self.listing.get_or_insert((list.first(), list.end()));
        }
        self.if_allowed(answer.reap)
    }

    /// [`Step::List`] was answered for what comes before `to`. Returns the shards to delete. There are `count` shards here
    /// in all.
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
            self.is_held |= self.garbage.1 > GARBAGE_MIN.max(count / GARBAGE_PART);
        } else if to >= Listing::ALL.end() {
            (self.garbage.1, self.is_garbage_allowed) = (0, false);
        }
        self.if_allowed(garbage)
    }

    /// The call under way failed, or was refused: what it said is said again.
    pub(crate) fn failed(&mut self, now: Duration) {
        for reports in self.reports() {
            reports.sent = 0;
        }
        (self.is_unheard, self.next_call) = (true, now + RETRY_DELAY);
    }

    fn reports(&mut self) -> [&mut Reports; 4] {
        [&mut self.reaped, &mut self.lost, &mut self.restored, &mut self.unrestored]
    }

    /// Whether the monitors' word to delete is followed.
    pub(crate) fn deletes(&self) -> bool {
        !self.is_held
    }

    /// The latest metadata state that the monitors have told.
    pub(crate) fn seen(&self) -> OpSeq {
        self.seen
    }

    /// Who this server is and what it may do; `None` before it is registered.
    pub(crate) fn standing(&self) -> Option<Standing> {
        let (heard, deletes, is_scanning) = (self.heard, self.deletes(), self.is_scanning());
        self.member.map(|member| Standing { member, heard, deletes, is_scanning })
    }

    /// The monitors have answered, and are at that state.
    fn hear(&mut self, sent: Duration, state: OpSeq) {
        self.heard = sent;
        let is_other = state.incarnation() != self.seen.incarnation()
            && Some(state.incarnation()) != self.followed;
        self.is_held |= state < self.seen || (is_other && self.seen != OpSeq(0));
        self.seen = self.seen.max(state);
    }

    /// What of these is to be deleted. Not what is deleted already and only not yet acknowledged: once it is, the
    /// monitors may have the same shard put here again, and a second deletion, late, would take that one.
    fn if_allowed(&self, mut shards: Vec<ShardId>) -> Vec<ShardId> {
        if self.is_held || self.is_scanning() {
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
