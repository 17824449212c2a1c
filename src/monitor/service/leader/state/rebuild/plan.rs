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
//! Shards move down from fast servers beside the passes ([`descent`]). Every order must fit into
//! the [`Budget`]. Shards that wait for space do not hold up rebalancing, which may make that space.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use super::balance::Balance;
use super::budget::{Budget, Demand, Writers};
use super::crowds::{Crowds, Domains};
use super::descent::{self, Descent, Search};
use super::placeless::{Placeless, Shortfall, Tally};
use super::stalls::{Stall, Stalls};
use super::{BYTES_EACH, LOOKED_AT_MAX, ORDERS_EACH};
use crate::namespace::command::ShardMove;
use crate::namespace::query::{Absences, Impaired, Walk};
use crate::service::leader::state::servers::Host;
use okapifs_protocol::types::{ServerId, ServerState, StorageClass, StripeId, StripeRecord, scale};
use okapifs_protocol::wire::admin::BalanceStatus;
use okapifs_protocol::wire::servers::Restore;
use okapifs_protocol::wire::shards::ShardId;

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
/// The time within which rebalancing usually begins after a server has arrived.
const BALANCE_DELAY: Duration = Duration::from_secs(5);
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
    pub(crate) writers: Writers,
    /// When a shard of each class was last rebuilt, drained or rebalanced.
    advanced: BTreeMap<StorageClass, Duration>,
    /// The number of servers that took data when the pass began, and when that last grew.
    takers: Option<usize>,
    grown: Option<Duration>,
    stalls: Stalls,
    pass: Pass,
    /// The missing servers and shards at the start of the pass. `losses` is their revision.
    absences: Arc<Absences>,
    losses: Option<u64>,
    /// The servers that were missing then. Those that have returned are removed from `absences`.
    missed_at_start: BTreeSet<ServerId>,
    turns: Turns,
    crowds: Crowds,
    /// Counts of the lost shards that no server can take.
    placeless: Placeless,
    /// True while this pass has found no shard to rebuild, except those that wait for space.
    is_calm: bool,
    balance: Balance,
    pub(crate) descent: Descent,
    /// The totals of rebuilt shards. `evened` has the totals of rebalanced shards.
    healed: Done,
    evened: Done,
}

/// An order for a server to rebuild a shard.
#[derive(Debug)]
struct Order {
    to: ServerId,
    /// True if the stripe's record must name a different server afterwards.
    is_move: bool,
    purpose: Purpose,
    class: StorageClass,
    demand: Demand,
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
    last: Option<Duration>,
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
    pub(crate) fn for_new_leader(was_balancing: bool) -> Self {
        Self { balance: Balance::for_new_leader(was_balancing), ..Self::default() }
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
            let takers = hosts.iter().filter(|host| host.takes_data).count();
            if self.takers.replace(takers).is_some_and(|before| takers > before) {
                self.grown = Some(now);
            }
            self.turns.begin();
            self.losses = Some(losses);
            self.absences = Arc::new(absences());
            self.missed_at_start.clone_from(&self.absences.missed);
            self.pass = Pass::Urgent(StripeId(0));
            (self.placeless.urgent, self.placeless.all) = Default::default();
            self.is_calm = true;
            self.failed.retain(|_, until| now < *until);
            self.damaged.retain(|_, (until, _)| now < *until + DAMAGED_RETRY_DELAY_MAX);
        } else if self.losses != Some(losses) {
            self.update_absent_servers(hosts);
        }
        let room = self.room(hosts);
        if room == 0 || is_usage_unknown(hosts) && !matches!(self.pass, Pass::Urgent(_)) {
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
        let found: usize = impaired.iter().map(|stripe| stripe.wanted.len()).sum();
        let (mut budget, mut placeless) = (self.budget(hosts, now), Tally::default());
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
                let demand = self.demand(&stripe, shard, hosts, now);
                let fits = |to| budget.allows(demand, to);
                let (purpose, to) = match evens_out {
                    true => (Purpose::Balance, self.even_out(&stripe, shard, hosts, fits)),
                    false => (Purpose::Healing, self.place(&stripe, shard, hosts, fits)),
                };
                if let Some(to) = to {
                    budget.spend(demand, to);
                    moves.extend(self.order(&stripe, shard, (demand, to), purpose, urgent));
                } else if !evens_out {
                    let servers = self.candidates(&stripe, shard, hosts);
                    let servers = BTreeSet::from_iter(servers.iter().map(|host| host.entry.id));
                    match servers.iter().find(|server| fits(**server)) {
                        Some(server) => self.stalls.note(*server, Stall::StaleCopy, now),
                        None => placeless.add(&Tally::of_shard(demand.bytes, servers)),
                    }
                }
            }
        }
        match self.pass {
            Pass::Crowded(_) => self.crowds.found(found, &placeless),
            Pass::Urgent(_) | Pass::Rest(_) => {
                self.is_calm &= found as u64 == placeless.shortfall.shards;
                let tally =
                    if urgent { &mut self.placeless.urgent } else { &mut self.placeless.all };
                tally.add(&placeless);
            }
            Pass::Uneven(_) | Pass::Over { .. } => {}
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
                        self.placeless.all = Tally::default();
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
            (Pass::Uneven(_), Some(_))
                if self.shortfall().shards > 0 && self.balance.has_had_its_turn(now) =>
            {
                Pass::Over { next: now }
            }
            (Pass::Uneven(_), Some(rest)) => Pass::Uneven(rest),
            (Pass::Uneven(_), None) => {
                self.balance.end(now);
                Pass::Over { next: now + PASS_INTERVAL }
            }
            (over @ Pass::Over { .. }, _) => over,
        };
    }

    /// Keeps a pass that is left alone from treating a server that has returned as absent.
    fn update_absent_servers(&mut self, hosts: &[Host]) {
        let ids = |is_so: fn(&&Host) -> bool| hosts.iter().filter(is_so).map(|host| host.entry.id);
        let Absences { missed, stopped, .. } = Arc::make_mut(&mut self.absences);
        *missed = ids(|host| host.is_missed).collect();
        *stopped = ids(|host| host.entry.state == ServerState::Down && !host.is_missed).collect();
    }

    /// Returns true if another server has gone missing since the pass began.
    fn misses_another(&self, hosts: &[Host]) -> bool {
        hosts.iter().any(|host| host.is_missed && !self.missed_at_start.contains(&host.entry.id))
    }

    /// Ends the search for degraded stripes, and begins rebalancing if that is due.
    fn end(&mut self, hosts: &[Host], now: Duration) {
        self.placeless.before = self.placeless.all.clone();
        let is_expected = |host: &Host| {
            host.entry.class.is_main() && !self.absences.leaving.contains(&host.entry.id)
        };
        let is_up = |host: &Host| host.entry.state == ServerState::Up;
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
        self.pass = Pass::Over { next: now + PASS_INTERVAL };
    }

    fn budget<'a>(&self, hosts: &'a [Host], now: Duration) -> Budget<'a> {
        let pending = self.orders.values().map(|order| (order.demand, order.to));
        Budget::new(hosts, &self.writers, pending, now)
    }

    fn demand(&self, impaired: &Impaired, shard: ShardId, hosts: &[Host], now: Duration) -> Demand {
        let from = server_of(&impaired.stripe, shard);
        let is_lost = self.absences.lost.contains(&(shard, from))
            || hosts.iter().any(|host| host.entry.id == from && host.is_lost(now));
        let bytes = impaired.stripe.width.shard_bytes(impaired.stripe.length).into();
        Demand { from: (!is_lost).then_some(from), bytes }
    }

    /// Chooses an emptier server for a shard on an overfull one, if there is any.
    fn even_out(
        &mut self,
        impaired: &Impaired,
        shard: ShardId,
        hosts: &[Host],
        fits: impl Fn(ServerId) -> bool,
    ) -> Option<ServerId> {
        let stripe = &impaired.stripe;
        let taken = self.taken_domains(stripe, shard, hosts);
        let may_have = |server| {
            let entry = hosts.iter().map(|host| &host.entry).find(|entry| entry.id == server);
            entry.is_some_and(|entry| {
                impaired.class.takes(entry.class) && !taken.contains(&entry.domain.as_str())
            })
        };
        let bytes = stripe.width.shard_bytes(stripe.length).into();
        self.balance.move_on(server_of(stripe, shard), bytes, |to| may_have(to) && fits(to))
    }

    /// Returns the search for shards that should move down now. Only urgent rebuilds come first.
    pub(crate) fn next_descent(
        &mut self,
        hosts: &[Host],
        losses: u64,
        now: Duration,
    ) -> Option<Search> {
        let has_fast = hosts.iter().any(|host| host.entry.is_fast());
        if !has_fast
            || is_usage_unknown(hosts)
            || self.orders.values().any(|order| order.restore.urgent)
        {
            return None;
        }
        let budget = self.budget(hosts, now);
        self.descent.next(hosts, &budget, losses, now, |shard| self.orders.contains_key(&shard))
    }

    /// Like [`Self::found`], for that search. A shard stays in its machine if it can.
    pub(crate) fn descend(
        &mut self,
        from: ServerId,
        (found, rest): (Vec<Impaired>, Option<StripeId>),
        hosts: &[Host],
        now: Duration,
    ) -> Vec<ShardMove> {
        let mut budget = self.budget(hosts, now);
        let (mut moves, home) = (Vec::new(), domain_of(from, hosts));
        for impaired @ Impaired { stripe, class, wanted, .. } in &found {
            let (shard, demand) = (wanted[0], self.demand(impaired, wanted[0], hosts, now));
            // A failed move leaves a copy to delete, and the next walk finds the shard again.
            let must_wait = self.orders.contains_key(&shard)
                || self.failed.get(&shard).is_some_and(|until| now < *until)
                || self.stale.iter().any(|(stale, _)| *stale == shard);
            if must_wait || !self.descent.wants(from, shard, stripe) {
                continue;
            }
            let taken = self.taken_domains(stripe, shard, hosts);
            let best = descent::destinations(hosts, &budget, demand)
                .map(|host| &host.entry)
                .filter(|to| class.takes(to.class) && !taken.contains(&to.domain.as_str()))
                .max_by_key(|to| {
                    let room = budget.usage(to.id).room_bytes();
                    (Some(to.domain.as_str()) == home, to.weight.of(room))
                });
            match best.map(|to| to.id) {
                Some(to) => {
                    budget.spend(demand, to);
                    self.descent.ordered(from, shard, stripe);
                    moves.extend(self.order(
                        impaired,
                        shard,
                        (demand, to),
                        Purpose::Descent,
                        false,
                    ));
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
        (demand, to): (Demand, ServerId),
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
        let class = impaired.class;
        self.orders.insert(shard, Order { to, is_move, purpose, class, demand, restore });
        is_move.then_some(ShardMove { shard, to })
    }

    /// Chooses the server on which to rebuild a shard, among the candidates on which it `fits`.
    ///
    /// The shard stays on its server if it belongs there, or as a last resort. Among the other
    /// servers, those with more free space are chosen more often.
    fn place(
        &self,
        impaired: &Impaired,
        shard: ShardId,
        hosts: &[Host],
        fits: impl Fn(ServerId) -> bool,
    ) -> Option<ServerId> {
        let before = server_of(&impaired.stripe, shard);
        let mut free = self.candidates(impaired, shard, hosts);
        free.retain(|host| fits(host.entry.id));
        let can_stay = free.iter().any(|host| host.entry.id == before);
        if can_stay && self.belongs(&impaired.stripe, shard, hosts) {
            return Some(before);
        }
        free.retain(|it| it.entry.id != before && !self.stale.contains(&(shard, it.entry.id)));
        let weight = |host: &Host| {
            host.entry.weight.of(host.usage.free_bytes() / scale::bytes(1 << 20)).max(1)
        };
        let mut at = hash(shard) % free.iter().map(|host| weight(host)).sum::<u64>().max(1);
        let chosen = free.iter().find(|host| {
            let is_it = at < weight(host);
            at = at.saturating_sub(weight(host));
            is_it
        });
        chosen.map(|host| host.entry.id).or(can_stay.then_some(before))
    }

    /// Returns the healthy servers that may have a shard, whether or not they have space. They are
    /// of the volume's class, and in a domain without another shard of the stripe. The shard's own
    /// server is among them if the shard belongs there or is missing.
    fn candidates<'a>(
        &self,
        impaired: &Impaired,
        shard: ShardId,
        hosts: &'a [Host],
    ) -> Vec<&'a Host> {
        let Impaired { stripe, class, missing, .. } = impaired;
        let (before, taken) = (server_of(stripe, shard), self.taken_domains(stripe, shard, hosts));
        let is_missing = missing.contains(&shard) || self.absences.lost.contains(&(shard, before));
        let may_stay = !self.absences.leaving.contains(&before)
            && (is_missing || self.belongs(stripe, shard, hosts));
        let may_have = |Host { entry, .. }: &Host| {
            let is_free = class.takes(entry.class) && !taken.contains(&entry.domain.as_str());
            if entry.id == before { may_stay } else { is_free && entry.is_for_data() }
        };
        hosts.iter().filter(|host| host.takes_data && may_have(host)).collect()
    }

    /// Returns true unless a shard's server is fast, or shares its domain with an earlier shard.
    fn belongs(&self, stripe: &StripeRecord, shard: ShardId, hosts: &[Host]) -> bool {
        let is_fast =
            |host: &Host| host.entry.id == server_of(stripe, shard) && host.entry.is_fast();
        !hosts.iter().any(is_fast) && !self.is_crowded(stripe, shard, hosts)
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
                    Purpose::Healing => {
                        self.healed.note(order.demand.bytes, now);
                        if matches!(self.pass, Pass::Urgent(_) | Pass::Rest(_)) {
                            self.placeless.before = Tally::default();
                        }
                    }
                    Purpose::Balance => self.evened.note(order.demand.bytes, now),
                    Purpose::Descent => {
                        self.descent.copied(server_of(&order.restore.stripe, *shard), *shard, now);
                    }
                }
                if order.purpose != Purpose::Descent {
                    self.advanced.insert(order.class, now);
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
        shards
            .iter()
            .filter_map(|shard| self.orders.get(shard))
            .map(|order| order.demand.bytes)
            .sum()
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
        orders.fold((0, 0), |(count, bytes), order| (count + 1, bytes + order.demand.bytes))
    }

    /// Starts counting anew, because no shard is left to rebuild.
    pub(crate) fn forget_progress(&mut self) {
        self.healed = Done::default();
    }

    pub(crate) fn progress(&mut self, now: Duration) -> Progress {
        Progress {
            shards_done: self.healed.shards,
            shards_without_place: self.all_placeless().shards,
            bytes_per_second: self.healed.pace(now),
        }
    }

    fn all_placeless(&self) -> Tally {
        let mut tally = self.placeless.tally().clone();
        tally.add(self.crowds.placeless());
        tally
    }

    /// Returns the work that waits for space.
    pub(crate) fn shortfall(&self) -> Shortfall {
        self.all_placeless().shortfall
    }

    /// Returns true while a rebuild, a drain or rebalancing advances on the servers of this class.
    pub(crate) fn is_moving_shards(&self, class: StorageClass, now: Duration) -> bool {
        self.orders.values().any(|it| it.purpose != Purpose::Descent && it.class.overlaps(class))
            || self.advanced.iter().any(|(of, at)| of.overlaps(class) && now < *at + RATE_WINDOW)
            || class.is_main() && self.is_rebalancing_now(now)
    }

    /// Returns true while rebalancing may make free space usable: while it advances, between two of
    /// its rounds, and just after a server has arrived.
    pub(crate) fn is_rebalancing_now(&self, now: Duration) -> bool {
        let pause = if self.balance.is_on() { PASS_INTERVAL } else { Duration::ZERO };
        self.orders.values().any(|order| order.purpose == Purpose::Balance)
            || self.evened.last.is_some_and(|at| now < at + pause + RATE_WINDOW)
            || self.grown.is_some_and(|at| now < at + BALANCE_DELAY)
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
        let has_room = bytes < scale::bytes(BYTES_EACH) / part as u64 * hosts as u64;
        let count = usize::try_from(count).expect("few");
        if has_room { (ORDERS_EACH / part * hosts).saturating_sub(count) } else { 0 }
    }
}

impl Done {
    fn note(&mut self, bytes: u64, now: Duration) {
        self.shards += 1;
        self.last = Some(now);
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

/// Returns true in a new leader's first seconds, until each server has reported or is suspect.
fn is_usage_unknown(hosts: &[Host]) -> bool {
    hosts.iter().any(|host| host.is_assumed_up)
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
