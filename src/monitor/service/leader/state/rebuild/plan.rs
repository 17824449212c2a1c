//! The pure planner that decides which shards are rebuilt, where, and in which order.
//!
//! A **pass** walks over the degraded stripes twice: first for those that cannot lose another
//! shard, then for the rest. It advances only as fast as its orders are carried out, so memory use
//! and messages stay small however much was lost. It restarts whenever more shards go missing,
//! because a stripe that it has already passed may now be more urgent. With a failing disk or a bad
//! cable that can happen constantly. So after a few restarts a pass is left to run for a while,
//! unless another server goes missing, and the non-urgent walk resumes where it stopped.
//!
//! ```text
//!    more is missing                                  nothing found so far, and servers uneven
//!          │        end           end             end          │
//!          ▼         │             │               │           ▼
//!       Urgent ──────┴──► Rest ────┴──► Crowded ───┴──────► Uneven ──► (rest for a while) ──► Urgent
//! ```
//!
//! `Crowded` looks for stripes that have ended up with two shards in one failure domain, when such
//! a scan is due ([`crowds`](super::crowds)). `Uneven` moves shards from full servers to emptier
//! ones ([`balance`](super::balance)). That work is optional, so it waits until there is nothing
//! else to do and all servers are up. It uses only a small share of the orders, so that it does not
//! delay the rebuild after a new loss.
//!
//! Shards move down from fast servers beside the passes ([`descent`]).

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use super::balance::Balance;
use super::crowds::{Crowds, Domains};
use super::descent::{self, Descent, Search};
use super::stalls::{Stall, Stalls};
use super::{BYTES_EACH, LOOKED_AT_MAX, ORDERS_EACH, has_space_to_rebuild};
use crate::monitor::namespace::command::ShardMove;
use crate::monitor::namespace::query::{Absences, Impaired, Walk};
use crate::monitor::service::leader::state::servers::Host;
use crate::types::timing::HEARTBEAT_INTERVAL;
use crate::types::{ServerEntry, ServerId, ServerState, StripeId, StripeRecord};
use crate::wire::admin::BalanceStatus;
use crate::wire::servers::Restore;
use crate::wire::shards::ShardId;

/// For rebalancing, the limits on the orders are divided by this.
const UNEVEN_PART: usize = 4;
/// The maximum number of stripes that one step of a walk finds. Each of their shards may need a
/// move, and all the moves go into one command.
const FOUND_MAX: usize = 256;
/// After this many restarts, a pass continues despite new losses, until it has spent
/// `REST_TIME_MIN` on the non-urgent stripes.
const BEGINNINGS_MAX: u32 = 3;
const REST_TIME_MIN: Duration = Duration::from_secs(60);
/// The delay before a failed rebuild of a shard is retried.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// The retry delay for a shard whose stripe may be too damaged to rebuild it. It doubles with each
/// attempt, up to [`DAMAGED_RETRY_DELAY_MAX`].
const DAMAGED_RETRY_DELAY: Duration = Duration::from_secs(10);
const DAMAGED_RETRY_DELAY_MAX: Duration = Duration::from_secs(640);
/// The pause after a pass that found nothing to do, unless something changes.
const PASS_INTERVAL: Duration = Duration::from_secs(30);
/// The period over which throughput is measured.
const RATE_WINDOW: Duration = Duration::from_secs(10);

/// Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Plan {
    orders: BTreeMap<ShardId, Order>,
    /// The shards whose rebuild failed, each with the earliest time for a retry.
    failed: BTreeMap<ShardId, Duration>,
    /// The failed shards whose stripes have too many damaged shards, though perhaps at different
    /// offsets. Each has the earliest time for a retry, and the current retry delay.
    damaged: BTreeMap<ShardId, (Duration, Duration)>,
    /// The servers that must delete an earlier copy of a shard that the latest search has found.
    stale: BTreeSet<(ShardId, ServerId)>,
    stalls: Stalls,
    pass: Pass,
    /// The missing servers and shards at the start of the pass. `losses` is their revision.
    absences: Arc<Absences>,
    losses: Option<u64>,
    turns: Turns,
    crowds: Crowds,
    /// Counts of the lost shards that no server can take.
    placeless: Placeless,
    /// True while this pass has found no lost shard.
    is_calm: bool,
    balance: Balance,
    pub(crate) descent: Descent,
    /// The totals of rebuilt shards. `evened` has the totals of rebalanced shards.
    healed: Done,
    evened: Done,
}

/// Counts of shards without a destination. They must not be added up: `all` includes `urgent`.
#[derive(Debug, Default)]
struct Placeless {
    urgent: u64,
    all: u64,
    /// The value of `all` after the last complete pass.
    before: u64,
}

impl Placeless {
    fn count(&self) -> u64 {
        self.urgent.max(self.all).max(self.before)
    }
}

/// An order for a server to rebuild a shard.
#[derive(Debug)]
struct Order {
    to: ServerId,
    /// True if the stripe's record must name a different server afterwards.
    is_move: bool,
    purpose: Purpose,
    bytes: u64,
    restore: Restore,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Pass {
    Urgent(StripeId),
    Rest(StripeId),
    Crowded(StripeId),
    Uneven(StripeId),
    Over { next: Duration },
}

impl Default for Pass {
    fn default() -> Self {
        Self::Over { next: Duration::ZERO }
    }
}

/// Decides when a pass may be restarted, and where the non-urgent walk then resumes.
#[derive(Debug, Default)]
struct Turns {
    beginnings: u32,
    /// If true, this pass continues despite new losses, until its non-urgent walk has run for a
    /// while.
    is_left_alone: bool,
    until: Option<Duration>,
    /// The stripe at which the non-urgent walk began in this pass. `at` is its current position.
    began: StripeId,
    at: StripeId,
}

impl Turns {
    /// Records the start of a pass.
    fn begin(&mut self) {
        self.beginnings += 1;
        self.is_left_alone = self.beginnings > BEGINNINGS_MAX;
        if self.is_left_alone {
            self.beginnings = 0;
        }
        self.until = None;
    }

    /// Whether a new pass may begin.
    fn may_begin(&self, now: Duration) -> bool {
        !self.is_left_alone || self.until.is_some_and(|until| now >= until)
    }

    /// Begins the non-urgent walk where the last one was interrupted, and returns that stripe.
    fn begin_rest(&mut self, now: Duration) -> StripeId {
        self.until = Some(now + REST_TIME_MIN);
        self.began = self.at;
        self.at
    }

    /// Records a step of the non-urgent walk that stopped at `rest`, or reached the end (`None`).
    /// Returns the stripe at which the next step begins, if there is one.
    fn step(&mut self, rest: Option<StripeId>) -> Option<StripeId> {
        self.at = rest.unwrap_or_default();
        // The stripes visited before the interruption may have lost more shards since.
        let is_resumed = rest.is_none() && std::mem::take(&mut self.began) > StripeId(0);
        if is_resumed { Some(StripeId(0)) } else { rest }
    }
}

/// The reason for an order.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Purpose {
    /// The shard is lost, or must leave its server.
    Healing,
    Balance,
    Descent,
}

/// The totals of completed orders.
#[derive(Debug, Default)]
struct Done {
    shards: u64,
    bytes: u64,
    lately: VecDeque<(Duration, u64)>,
}

/// The next search that the plan needs.
#[derive(Clone, Debug)]
pub(crate) enum Look {
    /// Search for stripes with shards that are missing or must move.
    For(Walk, Arc<Absences>),
    /// Search for stripes with two shards in one of these domains.
    Crowds { domains: Arc<Domains>, from: StripeId, found_max: usize, looked_at_max: usize },
}

/// The progress of rebuilding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Progress {
    pub(crate) shards_done: u64,
    pub(crate) shards_without_place: u64,
    pub(crate) bytes_per_second: u64,
}

impl Plan {
    /// Returns a new leader's plan, which continues the rebalancing that its predecessor began.
    pub(crate) fn recover(was_balancing: bool) -> Self {
        Self { balance: Balance::recover(was_balancing), ..Self::default() }
    }

    /// Returns true if [`Self::next`] would begin a pass, and so ask for the absences.
    pub(crate) fn begins_pass(&self, now: Duration, hosts: &[Host], losses: u64) -> bool {
        let is_more = self.losses != Some(losses);
        match self.pass {
            Pass::Over { next } => is_more || now >= next,
            Pass::Urgent(_) | Pass::Rest(_) => {
                is_more && (self.turns.may_begin(now) || self.misses_another(hosts))
            }
            Pass::Crowded(_) | Pass::Uneven(_) => is_more,
        }
    }

    /// Returns the search to run now, if any. `absences` returns the missing servers and shards,
    /// and `losses` is their revision.
    pub(crate) fn next(
        &mut self,
        now: Duration,
        hosts: &[Host],
        losses: u64,
        absences: impl FnOnce() -> Absences,
    ) -> Option<Look> {
        if self.begins_pass(now, hosts, losses) {
            if self.losses != Some(losses) {
                self.balance.interrupt();
            }
            self.turns.begin();
            self.losses = Some(losses);
            self.absences = Arc::new(absences());
            self.pass = Pass::Urgent(StripeId(0));
            (self.placeless.urgent, self.placeless.all, self.is_calm) = (0, 0, true);
            self.failed.retain(|_, until| now < *until);
            self.damaged.retain(|_, (until, _)| now < *until + DAMAGED_RETRY_DELAY_MAX);
        }
        let room = self.room(hosts);
        if room == 0 {
            return None;
        }
        let found_max = room.min(FOUND_MAX);
        let walk = |urgent, from, absences: &Arc<Absences>| {
            let walk = Walk { urgent, from, found_max, looked_at_max: LOOKED_AT_MAX };
            Some(Look::For(walk, Arc::clone(absences)))
        };
        match self.pass {
            Pass::Urgent(from) => walk(true, from, &self.absences),
            Pass::Rest(from) => walk(false, from, &self.absences),
            Pass::Crowded(from) => {
                if from == StripeId(0) && !self.crowds.begin(hosts, now) {
                    self.end(hosts, now);
                    return None;
                }
                let (domains, looked_at_max) = (self.crowds.domains(), LOOKED_AT_MAX);
                Some(Look::Crowds { domains, from, found_max, looked_at_max })
            }
            Pass::Uneven(from) => {
                let leaving = self.balance.givers();
                if leaving.is_empty() {
                    self.pass = Pass::Over { next: now + PASS_INTERVAL };
                    return None;
                }
                walk(false, from, &Arc::new(Absences { leaving, ..Absences::default() }))
            }
            Pass::Over { .. } => None,
        }
    }

    /// Keeps the next call of [`Self::found`] from rebuilding these shards on these servers.
    pub(crate) fn avoid(&mut self, stale: BTreeSet<(ShardId, ServerId)>) {
        self.stale = stale;
    }

    /// Handles the result of a search. The walk continues at `rest`, if there is more. Returns the
    /// moves that must be recorded before their orders are sent.
    pub(crate) fn found(
        &mut self,
        look: &Look,
        (mut impaired, rest): (Vec<Impaired>, Option<StripeId>),
        hosts: &[Host],
        now: Duration,
    ) -> Vec<ShardMove> {
        for Impaired { wanted, missing, .. } in &mut impaired {
            let is_left_alone =
                |shard: &ShardId| self.damaged.get(shard).is_some_and(|(until, _)| now < *until);
            wanted.retain(|shard| missing.contains(shard) || !is_left_alone(shard));
        }
        impaired.retain(|stripe| !stripe.wanted.is_empty());
        let urgent = matches!(look, Look::For(Walk { urgent: true, .. }, _));
        let evens_out = matches!(self.pass, Pass::Uneven(_));
        match self.pass {
            Pass::Crowded(_) => {
                self.crowds.found(impaired.iter().map(|stripe| stripe.wanted.len()).sum());
            }
            _ => self.is_calm &= evens_out || impaired.is_empty(),
        }
        let mut moves = Vec::new();
        for mut stripe in impaired {
            let mut wanted = std::mem::take(&mut stripe.wanted);
            wanted.retain(|shard| match self.orders.get_mut(shard) {
                Some(order) => {
                    // The order may have become urgent, so that clients no longer have priority.
                    order.restore.urgent |= urgent;
                    false
                }
                None => self.failed.get(shard).is_none_or(|until| now >= *until),
            });
            if evens_out {
                // If only one shard of the stripe can move, prefer the one on the fullest server.
                wanted.sort_by_key(|shard| {
                    Reverse(self.balance.level(server_of(&stripe.stripe, *shard)))
                });
            }
            for shard in wanted {
                moves.extend(match evens_out {
                    true => self.even_out(&stripe, shard, hosts),
                    false => self.heal(&stripe, shard, urgent, hosts, now),
                });
            }
        }
        self.advance(rest, hosts, now);
        moves
    }

    fn advance(&mut self, rest: Option<StripeId>, hosts: &[Host], now: Duration) {
        self.pass = match (self.pass, rest) {
            (Pass::Urgent(_), Some(rest)) => Pass::Urgent(rest),
            (Pass::Urgent(_), None) => Pass::Rest(self.turns.begin_rest(now)),
            (Pass::Rest(_), rest) => match self.turns.step(rest) {
                Some(from) => {
                    if from == StripeId(0) {
                        self.placeless.all = 0;
                    }
                    Pass::Rest(from)
                }
                None => Pass::Crowded(StripeId(0)),
            },
            (Pass::Crowded(_), Some(rest)) => Pass::Crowded(rest),
            (Pass::Crowded(_), None) => {
                self.crowds.end(now);
                return self.end(hosts, now);
            }
            (Pass::Uneven(_), Some(rest)) => Pass::Uneven(rest),
            (Pass::Uneven(_), None) => {
                self.balance.end(now);
                Pass::Over { next: now + PASS_INTERVAL }
            }
            (over @ Pass::Over { .. }, _) => over,
        };
    }

    /// Returns true if another server has gone missing since the pass began.
    fn misses_another(&self, hosts: &[Host]) -> bool {
        hosts.iter().any(|host| host.is_missed && !self.absences.missed.contains(&host.entry.id))
    }

    /// Ends the search for degraded stripes, and begins rebalancing if that is due.
    fn end(&mut self, hosts: &[Host], now: Duration) {
        self.placeless.before = self.placeless.all;
        let is_expected = |host: &Host| {
            host.entry.class.is_main() && !self.absences.leaving.contains(&host.entry.id)
        };
        let is_up = |host: &Host| host.entry.state == ServerState::Up && !host.is_assumed_up;
        let is_calm = self.is_calm
            && self.crowds.is_calm()
            && self.orders.values().all(|order| order.purpose == Purpose::Descent)
            && hosts.iter().all(|host| is_up(host) || !is_expected(host));
        let was_on = self.balance.is_on();
        if is_calm && self.balance.begin(hosts, now) {
            if !was_on {
                self.evened = Done::default();
            }
            self.pass = Pass::Uneven(StripeId(0));
            return;
        }
        // Schedule another pass: orders may fail, and shards without a destination may get one.
        let awaits_heartbeat = hosts.iter().any(|host| host.is_assumed_up);
        let pause = if awaits_heartbeat { HEARTBEAT_INTERVAL } else { PASS_INTERVAL };
        self.pass = Pass::Over { next: now + pause };
    }

    /// Orders the rebuild of a shard that is missing or must leave its server. Returns the move, if
    /// the shard changes servers.
    fn heal(
        &mut self,
        impaired: &Impaired,
        shard: ShardId,
        urgent: bool,
        hosts: &[Host],
        now: Duration,
    ) -> Option<ShardMove> {
        let Some(to) = self.place(impaired, shard, hosts, &self.stale) else {
            if let Some(server) = self.place(impaired, shard, hosts, &BTreeSet::new()) {
                self.stalls.note(server, Stall::StaleCopy, now);
                return None;
            }
            match self.pass {
                Pass::Crowded(_) => self.crowds.mark_placeless(),
                Pass::Urgent(_) => self.placeless.urgent += 1,
                _ => self.placeless.all += 1,
            }
            return None;
        };
        self.order(impaired, shard, to, Purpose::Healing, urgent)
    }

    /// Orders a shard to move off an overfull server, if there is a better one. Returns the move.
    fn even_out(
        &mut self,
        impaired: &Impaired,
        shard: ShardId,
        hosts: &[Host],
    ) -> Option<ShardMove> {
        let stripe = &impaired.stripe;
        let taken = self.taken_domains(stripe, shard, hosts);
        let may_have = |server| {
            let entry = hosts.iter().map(|host| &host.entry).find(|entry| entry.id == server);
            entry.is_some_and(|entry| {
                impaired.class.takes(entry.class) && !taken.contains(&entry.domain.as_str())
            })
        };
        let bytes = stripe.width.shard_bytes(stripe.length).into();
        let to = self.balance.move_on(server_of(stripe, shard), bytes, may_have)?;
        self.order(impaired, shard, to, Purpose::Balance, false)
    }

    /// Returns the search for shards that should move down now. Only urgent rebuilds come first.
    pub(crate) fn next_descent(
        &mut self,
        hosts: &[Host],
        losses: u64,
        now: Duration,
    ) -> Option<Search> {
        if self.orders.values().any(|order| order.restore.urgent) {
            return None;
        }
        self.descent.next(hosts, losses, now, |shard| self.orders.contains_key(&shard))
    }

    /// Like [`Self::found`], for that search. A shard stays in its machine if it can.
    pub(crate) fn descend(
        &mut self,
        from: ServerId,
        (found, rest): (Vec<Impaired>, Option<StripeId>),
        hosts: &[Host],
        now: Duration,
    ) -> Vec<ShardMove> {
        let room = |host: &Host| {
            descent::room_bytes(host)
                .saturating_sub(self.ordered(|order| order.to == host.entry.id).1)
        };
        let mut rooms = Vec::from_iter(hosts.iter().map(|host| (&host.entry, room(host))));
        let (mut moves, home) = (Vec::new(), domain_of(from, hosts));
        for impaired @ Impaired { stripe, class, wanted, .. } in &found {
            let (shard, bytes) = (wanted[0], u64::from(stripe.width.shard_bytes(stripe.length)));
            // A failed move leaves a copy to delete, and the next walk finds the shard again.
            let must_wait = self.orders.contains_key(&shard)
                || self.failed.get(&shard).is_some_and(|until| now < *until)
                || self.stale.iter().any(|(stale, _)| *stale == shard);
            if must_wait || !self.descent.wants(from, shard, stripe) {
                continue;
            }
            let taken = self.taken_domains(stripe, shard, hosts);
            let free = rooms.iter_mut().filter(|(to, room)| {
                *room >= bytes && class.takes(to.class) && !taken.contains(&to.domain.as_str())
            });
            match free
                .max_by_key(|(to, room)| (Some(to.domain.as_str()) == home, to.weight.of(*room)))
            {
                Some((to, room)) => {
                    *room -= bytes;
                    self.descent.ordered(from, shard, stripe);
                    moves.extend(self.order(impaired, shard, to.id, Purpose::Descent, false));
                }
                None => self.descent.mark_stuck(from),
            }
        }
        self.descent.advance(from, rest, now);
        moves
    }

    fn order(
        &mut self,
        impaired: &Impaired,
        shard: ShardId,
        to: ServerId,
        purpose: Purpose,
        urgent: bool,
    ) -> Option<ShardMove> {
        let stripe = &impaired.stripe;
        let readable = super::indexes(stripe).filter(|index| {
            !impaired.missing.contains(&ShardId { stripe: stripe.id, index: *index })
        });
        let restore = Restore {
            index: shard.index,
            readable: readable.collect(),
            urgent,
            stripe: stripe.clone(),
        };
        let is_move = server_of(stripe, shard) != to;
        let bytes = stripe.width.shard_bytes(stripe.length).into();
        self.orders.insert(shard, Order { to, is_move, purpose, bytes, restore });
        is_move.then_some(ShardMove { shard, to })
    }

    /// Chooses the server on which to rebuild a shard.
    ///
    /// The shard stays on its server if that is healthy and not fast. Otherwise it goes to a
    /// healthy server of the volume's class, in a domain without another shard of the stripe.
    /// Servers with more free space are chosen more often. As a last resort, a lost shard stays on
    /// its server even if that is fast, or another shard is in the same domain.
    fn place(
        &self,
        impaired: &Impaired,
        shard: ShardId,
        hosts: &[Host],
        avoided: &BTreeSet<(ShardId, ServerId)>,
    ) -> Option<ServerId> {
        let Impaired { stripe, class, .. } = impaired;
        let before = server_of(stripe, shard);
        let is_crowded = self.is_crowded(stripe, shard, hosts);
        let is_well = |host: &&Host| host.takes_data && has_space_to_rebuild(host.usage);
        let can_stay = !self.absences.leaving.contains(&before)
            && hosts.iter().filter(is_well).any(|host| host.entry.id == before);
        let is_fast = hosts.iter().any(|host| host.entry.id == before && host.entry.is_fast());
        if can_stay && !is_crowded && !is_fast {
            return Some(before);
        }
        let taken = self.taken_domains(stripe, shard, hosts);
        let is_free = |host: &&Host| {
            let ServerEntry { id, domain, .. } = &host.entry;
            *id != before
                && !avoided.contains(&(shard, *id))
                && class.takes(host.entry.class)
                && !taken.contains(&domain.as_str())
        };
        let free: Vec<&Host> = hosts.iter().filter(is_well).filter(is_free).collect();
        let sum: u64 =
            free.iter().map(|host| host.entry.weight.of(host.usage.free_bytes() >> 20)).sum();
        let mut at = hash(shard) % sum.max(1);
        let chosen = free.iter().find(|host| {
            let weight = host.entry.weight.of(host.usage.free_bytes() >> 20);
            let is_it = at < weight;
            at = at.saturating_sub(weight);
            is_it
        });
        let is_lost =
            impaired.missing.contains(&shard) || self.absences.lost.contains(&(shard, before));
        chosen.map(|host| host.entry.id).or((can_stay && is_lost).then_some(before))
    }

    /// Returns true if a shard of the stripe with a lower index is in the same domain.
    fn is_crowded(&self, stripe: &StripeRecord, shard: ShardId, hosts: &[Host]) -> bool {
        let mine = domain_of(server_of(stripe, shard), hosts);
        let before = stripe.shards.iter().take(shard.index.0.into());
        mine.is_some() && before.into_iter().any(|place| domain_of(place.server, hosts) == mine)
    }

    /// Returns the domains that have, or are about to receive, the stripe's other shards.
    fn taken_domains<'a>(
        &self,
        stripe: &StripeRecord,
        shard: ShardId,
        hosts: &'a [Host],
    ) -> Vec<&'a str> {
        let others = super::indexes(stripe).filter(|index| *index != shard.index);
        let servers = others.flat_map(|index| {
            let other = ShardId { stripe: stripe.id, index };
            let coming = self.orders.get(&other).map(|order| order.to);
            [Some(server_of(stripe, other)), coming]
        });
        servers.flatten().filter_map(|server| domain_of(server, hosts)).collect()
    }

    /// Withdraws the orders for moves that did not begin.
    pub(crate) fn not_begun(&mut self, shards: &[ShardId], now: Duration) {
        for shard in shards {
            self.orders.remove(shard);
            self.failed.insert(*shard, now + RETRY_DELAY);
        }
    }

    /// Withdraws the orders of servers that can no longer carry them out. Returns the shards whose
    /// moves must be cancelled.
    pub(crate) fn abandon(&mut self, hosts: &[Host]) -> Vec<ShardId> {
        let is_well = |to| hosts.iter().any(|host| host.entry.id == to && host.takes_data);
        let mut moves = Vec::new();
        self.orders.retain(|shard, order| {
            let stays = is_well(order.to);
            if !stays && order.is_move {
                moves.push(*shard);
            }
            stays
        });
        if !moves.is_empty() {
            // Start a new pass, which finds these shards again.
            self.losses = None;
        }
        moves
    }

    /// Returns as many of a server's orders as fit in one message, preferring urgent ones. The
    /// result is sorted by shard.
    pub(crate) fn of_server(&self, server: ServerId) -> Vec<Restore> {
        let mut next = Vec::from_iter(self.orders.values().filter(|order| order.to == server));
        // Moves from fast servers alternate with the other orders, so that neither kind starves.
        let mut turns = [0, 0];
        next.sort_by_cached_key(|order| {
            let turn = &mut turns[usize::from(order.purpose == Purpose::Descent)];
            *turn += 1;
            (!order.restore.urgent, *turn)
        });
        next.truncate(ORDERS_EACH);
        next.sort_unstable_by_key(|order| order.restore.shard());
        next.into_iter().map(|order| order.restore.clone()).collect()
    }

    /// Records that a server has rebuilt these shards. Returns the ones whose moves must be
    /// finished.
    pub(crate) fn made(
        &mut self,
        server: ServerId,
        shards: &[ShardId],
        now: Duration,
    ) -> Vec<ShardId> {
        let mut moves = Vec::new();
        for shard in shards {
            if let Some(order) = self.orders.get(shard).filter(|order| order.to == server) {
                match order.purpose {
                    Purpose::Healing => self.healed.note(order.bytes, now),
                    Purpose::Balance => self.evened.note(order.bytes, now),
                    Purpose::Descent => {
                        self.descent.copied(server_of(&order.restore.stripe, *shard), *shard, now);
                    }
                }
                self.stalls.clear(server);
                if order.is_move {
                    moves.push(*shard);
                }
                self.orders.remove(shard);
            }
        }
        moves
    }

    /// Returns the total size of the given shards that have an order.
    pub(crate) fn bytes_ordered(&self, shards: &[ShardId]) -> u64 {
        shards.iter().filter_map(|shard| self.orders.get(shard)).map(|order| order.bytes).sum()
    }

    /// Records that a server failed to rebuild these shards. Returns the ones whose moves must be
    /// cancelled.
    pub(crate) fn failed(
        &mut self,
        server: ServerId,
        shards: &[ShardId],
        now: Duration,
    ) -> Vec<ShardId> {
        let mut moves = Vec::new();
        for shard in shards {
            if let Some(order) = self.orders.get(shard).filter(|order| order.to == server) {
                if order.is_move {
                    moves.push(*shard);
                }
                let before = server_of(&order.restore.stripe, *shard);
                let is_lost = self.absences.lost.contains(&(*shard, before));
                // A damaged shard is a source for its own rebuild only if the others are not
                // enough.
                if is_lost && order.restore.readable.contains(&shard.index) {
                    let (until, pause) = self.damaged.entry(*shard).or_default();
                    *pause = (*pause * 2).clamp(DAMAGED_RETRY_DELAY, DAMAGED_RETRY_DELAY_MAX);
                    *until = now + *pause;
                } else if order.purpose == Purpose::Healing {
                    self.stalls.note(server, Stall::Failure, now);
                }
                self.orders.remove(shard);
                self.failed.insert(*shard, now + RETRY_DELAY);
                if let Pass::Over { next } = &mut self.pass {
                    *next = (*next).min(now + RETRY_DELAY);
                }
            }
        }
        moves
    }

    /// Returns the number and total bytes of the lost shards that are being rebuilt.
    pub(crate) fn under_way(&self) -> (u64, u64) {
        self.ordered(|order| order.purpose == Purpose::Healing)
    }

    fn ordered(&self, counts: impl Fn(&Order) -> bool) -> (u64, u64) {
        let orders = self.orders.values().filter(|order| counts(order));
        orders.fold((0, 0), |(count, bytes), order| (count + 1, bytes + order.bytes))
    }

    pub(crate) fn progress(&mut self, now: Duration) -> Progress {
        Progress {
            shards_done: self.healed.shards,
            shards_without_place: self.placeless.count() + self.crowds.placeless(),
            bytes_per_second: self.healed.pace(now),
        }
    }

    /// Returns the servers on which rebuilds keep getting stuck.
    pub(crate) fn stalls(&self, now: Duration) -> Vec<(ServerId, Stall)> {
        self.stalls.current(now)
    }

    /// Returns true if any stripe is known to have two shards in one failure domain.
    pub(crate) fn has_crowds(&self) -> bool {
        self.crowds.are_known()
    }

    /// Returns true from the start of rebalancing to its end, even during an interruption.
    pub(crate) fn is_balancing(&self) -> bool {
        self.balance.is_unfinished()
    }

    /// Returns the progress of rebalancing, or `None` if there is nothing to do.
    pub(crate) fn balance_status(&mut self, now: Duration) -> Option<BalanceStatus> {
        let (count, bytes) = self.ordered(|order| order.purpose == Purpose::Balance);
        let bytes_left = bytes + self.balance.bytes_left();
        let bytes_per_second = self.evened.pace(now);
        (count > 0 || self.balance.is_on()).then(|| BalanceStatus {
            bytes_left,
            bytes_done: self.evened.bytes,
            bytes_per_second,
            seconds_left: bytes_left.checked_div(bytes_per_second),
        })
    }

    /// Returns how many more orders may be given. Non-urgent orders do not count against urgent
    /// ones.
    fn room(&self, hosts: &[Host]) -> usize {
        let hosts = hosts.iter().filter(|host| host.takes_data && !host.entry.is_fast()).count();
        let part = if matches!(self.pass, Pass::Uneven(_)) { UNEVEN_PART } else { 1 };
        let is_urgent = matches!(self.pass, Pass::Urgent(_));
        let (count, bytes) = self.ordered(|order| {
            order.restore.urgent || !is_urgent && order.purpose != Purpose::Descent
        });
        let has_room = bytes < BYTES_EACH / part as u64 * hosts as u64;
        let count = usize::try_from(count).expect("few");
        if has_room { (ORDERS_EACH / part * hosts).saturating_sub(count) } else { 0 }
    }
}

impl Done {
    fn note(&mut self, bytes: u64, now: Duration) {
        self.shards += 1;
        self.bytes += bytes;
        self.lately.push_back((now, bytes));
        self.forget(now);
    }

    fn forget(&mut self, now: Duration) {
        let is_old = |(at, _): &(Duration, u64)| now.saturating_sub(*at) > RATE_WINDOW;
        while self.lately.front().is_some_and(is_old) {
            self.lately.pop_front();
        }
    }

    /// Returns the recent throughput in bytes per second.
    fn pace(&mut self, now: Duration) -> u64 {
        self.forget(now);
        let bytes: u64 = self.lately.iter().map(|(_, bytes)| bytes).sum();
        let since = self.lately.front().map_or(RATE_WINDOW, |(at, _)| now.saturating_sub(*at));
        bytes / since.as_secs().max(1)
    }
}

fn server_of(stripe: &StripeRecord, shard: ShardId) -> ServerId {
    stripe.shards[usize::from(shard.index.0)].server
}

fn domain_of(server: ServerId, hosts: &[Host]) -> Option<&str> {
    hosts.iter().find(|host| host.entry.id == server).map(|host| host.entry.domain.as_str())
}

fn hash(shard: ShardId) -> u64 {
    let mut hasher = DefaultHasher::new();
    shard.hash(&mut hasher);
    hasher.finish()
}
