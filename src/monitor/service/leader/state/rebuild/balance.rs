//! Rebalancing: decides which servers are too full compared with the others.
//!
//! Data stays where it was written, so servers fill unevenly: a new server is empty, and a
//! replacement may be larger. Rebalancing starts when the fullest and the emptiest server differ by
//! a tenth of their capacity. Each shard moves from a fuller server to the emptiest one that may
//! hold it, until all servers are about equally full.
//!
//! **Why it terminates.** A shard moves only to a server that is emptier by a margin even with that
//! shard. So every move reduces the sum of the squares of the fill levels, and no move is worth
//! undoing. An ordered move counts as done, because the servers' reports lag behind, and relying on
//! them would move too much. Failure domains may prevent an even distribution. A round then moves
//! nothing, and rebalancing pauses until servers are added, removed or changed, or for an hour.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::service::leader::state::servers::Host;
use okapifs_protocol::types::space::share;
use okapifs_protocol::types::{ServerId, Weight, scale};
use okapifs_protocol::wire::servers::Usage;

/// The fill level of a completely full server.
const PARTS: u64 = 10_000;
/// Rebalancing starts when fill levels differ by more than this.
const UNEVEN: u64 = PARTS / 10;
/// Rebalancing ends when fill levels differ by no more than this.
const NEAR: u64 = PARTS / 50;
/// How long rebalancing pauses after a round in which nothing could be moved.
const STUCK_TIMEOUT: Duration = Duration::from_secs(60 * 60);
/// How long a round lasts at most while other work waits for space.
const TURN: Duration = Duration::from_secs(5 * 60);

/// The state of rebalancing, which proceeds in rounds. Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Balance {
    /// The fill levels that the participating servers will have after this round's ordered moves.
    servers: BTreeMap<ServerId, Level>,
    is_on: bool,
    /// True from the start of rebalancing until the levels are close, even during an interruption.
    is_unfinished: bool,
    /// Whether something was moved in this round.
    has_moved: bool,
    round_began: Duration,
    stuck_until: Duration,
}

/// How full a server is.
#[derive(Clone, Copy, Debug)]
struct Level {
    usage: Usage,
    weight: Weight,
}

impl Balance {
    pub(crate) fn for_new_leader(is_unfinished: bool) -> Self {
        Self { is_unfinished, ..Self::default() }
    }

    /// Begins a round from the servers' current usage. Returns true if shards should move.
    pub(crate) fn begin(&mut self, hosts: &[Host], now: Duration) -> bool {
        // A server that deletes nothing never gets emptier, and would be chosen as a source
        // forever.
        let levels = hosts.iter().filter(|host| host.takes_data && host.deletes);
        // Lent servers come and go by the hour, and data never moves to a fast server.
        let levels = levels.filter(|host| host.entry.class.is_main());
        let levels = levels.map(|host| (host.entry.id, Level::of(host)));
        self.servers = levels.filter(|(_, level)| level.due_bytes() > 0).collect();
        let is_uneven = self.spread() > if self.is_unfinished { NEAR } else { UNEVEN };
        self.is_on = is_uneven && now >= self.stuck_until;
        self.is_unfinished = self.is_on || self.is_unfinished && is_uneven;
        (self.has_moved, self.round_began) = (false, now);
        self.is_on
    }

    /// Ends this round early, because other work has priority or the servers have changed. The next
    /// round continues the rebalancing.
    pub(crate) fn interrupt(&mut self) {
        (self.is_on, self.stuck_until) = (false, Duration::ZERO);
    }

    /// Returns true if work that waits for space should try again before this round goes on.
    pub(crate) fn has_had_its_turn(&self, now: Duration) -> bool {
        self.has_moved && now >= self.round_began + scale::time(TURN)
    }

    /// Ends a round that has visited every stripe.
    pub(crate) fn end(&mut self, now: Duration) {
        if !self.has_moved {
            (self.is_on, self.is_unfinished, self.stuck_until) =
                (false, false, now + scale::time(STUCK_TIMEOUT));
        }
    }

    /// Returns true if shards should be moved.
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    pub(crate) fn is_unfinished(&self) -> bool {
        self.is_unfinished
    }

    /// Returns the servers that should give up shards. If all levels are close, there are none, and
    /// rebalancing ends.
    pub(crate) fn givers(&mut self) -> BTreeSet<ServerId> {
        let emptiest = self.levels().min().unwrap_or(0);
        let gives = |(_, level): &(&ServerId, &Level)| level.parts() > emptiest + NEAR;
        let givers: BTreeSet<ServerId> =
            self.servers.iter().filter(gives).map(|(id, _)| *id).collect();
        self.is_on &= !givers.is_empty();
        self.is_unfinished &= self.is_on;
        givers
    }

    /// Plans to move a shard of this size to the emptiest server that may have it. Returns that
    /// server, or `None` if the shard should stay.
    pub(crate) fn move_on(
        &mut self,
        from: ServerId,
        bytes: u64,
        may_have: impl Fn(ServerId) -> bool,
    ) -> Option<ServerId> {
        let before = self.servers.get(&from)?;
        let left = before.with(before.usage.used_bytes.saturating_sub(bytes));
        let all = self.servers.iter();
        let all = all.map(|(id, level)| (*id, level.with(level.usage.used_bytes + bytes)));
        let mut emptier = Vec::from_iter(all.filter(|(_, it)| it.parts() + NEAR <= left.parts()));
        emptier.sort_by_key(|(_, level)| level.parts());
        let (to, filled) = emptier.into_iter().find(|(id, _)| may_have(*id))?;
        self.servers.extend([(from, left), (to, filled)]);
        self.has_moved = true;
        Some(to)
    }

    /// Returns a server's fill level, for comparison with other servers.
    pub(crate) fn level(&self, server: ServerId) -> u64 {
        self.servers.get(&server).map_or(0, Level::parts)
    }

    /// Estimates how many more bytes must be ordered to move until all servers are equally full.
    pub(crate) fn bytes_left(&self) -> u64 {
        if !self.is_on {
            return 0;
        }
        let sum = |part: fn(&Level) -> u64| self.servers.values().map(part).sum::<u64>();
        let mean = share(PARTS, sum(|level| level.usage.used_bytes), sum(Level::due_bytes));
        let excess = |level: &Level| {
            let fair = share(level.due_bytes(), mean + NEAR / 2, PARTS);
            level.usage.used_bytes.saturating_sub(fair)
        };
        self.servers.values().map(excess).sum()
    }

    fn spread(&self) -> u64 {
        let emptiest = self.levels().min().unwrap_or(0);
        self.levels().max().unwrap_or(0) - emptiest
    }

    fn levels(&self) -> impl Iterator<Item = u64> {
        self.servers.values().map(Level::parts)
    }
}

impl Level {
    fn of(host: &Host) -> Self {
        Self { usage: host.usage, weight: host.entry.weight }
    }

    fn with(&self, used_bytes: u64) -> Self {
        Self { usage: Usage { used_bytes, ..self.usage }, ..*self }
    }

    /// Returns the weighted capacity. With half the weight, half the data gives the same fill
    /// level.
    fn due_bytes(&self) -> u64 {
        self.weight.of(self.usage.capacity_bytes)
    }

    fn parts(&self) -> u64 {
        share(PARTS, self.usage.used_bytes, self.due_bytes())
    }
}

#[cfg(test)]
mod tests;
