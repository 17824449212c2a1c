//! Decides whether a server has space for another rebuilt or moved shard.
//!
//! A drain, or the rebuild during a reboot, could fill the other servers until writes fail and
//! history is dropped. So only a shard that is lost for good may use a server's reserve. Any other
//! shard moves only if that leaves the [`floor`] to writers, or takes nothing from them. The second
//! case lets a full cluster spread its data onto a new disk.
//!
//! Replacing a disk must work on a full cluster too. So a drain that fits onto one other disk of the
//! same failure domain may fill that disk as far as writers could.
//!
//! Pending orders count as done, because the servers report them only later.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{has_space_to_rebuild, room_kept};
use crate::service::leader::state::servers::Host;
use okapifs_protocol::types::space::{by_domain, floor, raw_room, suffices_after_replacement};
use okapifs_protocol::types::{RoomKind, ServerDuty, ServerId, StorageClass, Weight};
use okapifs_protocol::wire::servers::Usage;

/// The space that one shard needs on its destination.
#[derive(Clone, Copy, Debug)]
pub(super) struct Demand {
    /// The server whose copy is deleted afterwards, or `None` if the shard is lost for good.
    pub(super) from: Option<ServerId>,
    pub(super) bytes: u64,
}

/// The facts about the volumes from which the floors follow.
#[derive(Debug, Default)]
pub(crate) struct Writers {
    pub(crate) kinds: BTreeSet<RoomKind>,
    /// True if the servers' filesystems keep deleted shards, so that a move frees no space.
    pub(crate) frees_nothing: bool,
}

/// The free space during one step of the plan.
pub(super) struct Budget<'a> {
    accounts: Accounts<'a>,
    floors: Vec<Floor<'a>>,
    frees_nothing: bool,
}

type Accounts<'a> = BTreeMap<ServerId, Account<'a>>;

/// A server with the bytes that are ordered to and from it.
#[derive(Clone, Copy)]
struct Account<'a> {
    host: &'a Host,
    coming: u64,
    going: u64,
}

/// The space that writers of one [`RoomKind`] keep.
///
/// Each of their copies needs `share` bytes, and no domain may have two copies. So the space exists
/// if the domains have `needed` bytes together, counting at most `share` in each.
struct Floor<'a> {
    class: StorageClass,
    copies: u8,
    needed: u64,
    share: u64,
    rooms: BTreeMap<&'a str, u64>,
    counted: u64,
}

impl<'a> Budget<'a> {
    pub(super) fn new(
        hosts: &'a [Host],
        Writers { kinds, frees_nothing }: &Writers,
        pending: impl Iterator<Item = (Demand, ServerId)>,
        now: Duration,
    ) -> Self {
        let account = |host: &'a Host| (host.entry.id, Account { host, coming: 0, going: 0 });
        let mut budget = Self {
            accounts: hosts.iter().map(account).collect(),
            floors: Vec::new(),
            frees_nothing: *frees_nothing,
        };
        pending.for_each(|(demand, to)| budget.spend(demand, to));
        budget.floors = kinds.iter().map(|kind| Floor::new(*kind, &budget.accounts, now)).collect();
        budget
    }

    pub(super) fn allows(&self, demand: Demand, to: ServerId) -> bool {
        if demand.from.is_none() {
            return has_space_to_rebuild(self.usage(to), demand.bytes);
        }
        let changes = self.changes(demand, to);
        let holds = |floor: &Floor<'a>| floor.after(&changes).1 >= floor.needed.min(floor.counted);
        self.usage(to).room_bytes() >= demand.bytes + room_kept() && self.floors.iter().all(holds)
            || self.is_replacement(demand, to)
    }

    fn is_replacement(&self, demand: Demand, to: ServerId) -> bool {
        let old = demand.from.and_then(|from| self.accounts.get(&from));
        let Some((old, new)) = old.zip(self.accounts.get(&to)) else { return false };
        let (entry, usage) = (&old.host.entry, self.usage(to));
        let rest = Demand { bytes: old.usage().used_bytes.max(demand.bytes), ..demand };
        let suffices = |floor: &Floor<'a>| {
            let mut rooms = floor.rooms.clone();
            rooms.extend(floor.after(&self.changes(rest, to)).0);
            let left = raw_room(rooms.into_values().collect(), floor.copies.into());
            suffices_after_replacement(left, floor.needed)
        };
        entry.duty == ServerDuty::Drain
            && entry.domain == new.host.entry.domain
            && usage.used_bytes + rest.bytes <= usage.refused_bytes()
            && self.floors.iter().all(suffices)
    }

    pub(super) fn spend(&mut self, demand: Demand, to: ServerId) {
        let changes = self.changes(demand, to);
        for floor in &mut self.floors {
            let (rooms, counted) = floor.after(&changes);
            floor.rooms.extend(rooms);
            floor.counted = counted;
        }
        self.accounts.extend(changes.into_iter().map(|(_, new)| (new.host.entry.id, new)));
    }

    /// Returns a server's usage when its orders are done, but nothing has been deleted yet.
    pub(super) fn usage(&self, server: ServerId) -> Usage {
        self.accounts.get(&server).map(|it| Account { going: 0, ..*it }.usage()).unwrap_or_default()
    }

    /// Returns the accounts that a move changes, each before and after it.
    fn changes(&self, demand: Demand, to: ServerId) -> Vec<(Account<'a>, Account<'a>)> {
        let giver = demand.from.filter(|from| *from != to).and_then(|id| self.accounts.get(&id));
        let giver = giver.filter(|old| old.host.deletes && !self.frees_nothing);
        let giver = giver.map(|old| (*old, Account { going: old.going + demand.bytes, ..*old }));
        let taker = self.accounts.get(&to);
        let taker = taker.map(|old| (*old, Account { coming: old.coming + demand.bytes, ..*old }));
        giver.into_iter().chain(taker).collect()
    }
}

impl Account<'_> {
    fn usage(self) -> Usage {
        let used_bytes = (self.host.usage.used_bytes + self.coming).saturating_sub(self.going);
        Usage { used_bytes, ..self.host.usage }
    }
}

impl<'a> Floor<'a> {
    fn new(RoomKind { class, copies }: RoomKind, accounts: &Accounts<'a>, now: Duration) -> Self {
        let total = |counts: &dyn Fn(&Host) -> bool, bytes: fn(Usage) -> u64| {
            let counted = accounts.values().filter(|account| counts(account.host));
            by_domain(counted.map(|it| (&*it.host.entry.domain, bytes(it.usage()))))
        };
        // Space that is useless during a reboot has its use again afterwards.
        let is_expected = |host: &Host| stays(host, class) && !host.is_lost(now);
        let expected =
            |bytes| raw_room(total(&is_expected, bytes).into_values().collect(), copies.into());
        let kept = floor(expected(|usage| usage.capacity_bytes)).min(expected(Usage::room_bytes));
        let rooms = total(&|host| serves(host, class), Usage::room_bytes);
        let shares = u64::from(copies).min(rooms.len() as u64).max(1);
        let share = kept / shares;
        let counted = rooms.values().map(|room| share.min(*room)).sum();
        Self { class, copies, needed: share * shares, share, rooms, counted }
    }

    /// Returns the entries of `rooms` that these changes affect, and the new value of `counted`.
    fn after(&self, changes: &[(Account<'a>, Account<'a>)]) -> (BTreeMap<&'a str, u64>, u64) {
        let (mut rooms, mut counted) = (BTreeMap::new(), self.counted);
        for (old, new) in changes.iter().filter(|(old, _)| serves(old.host, self.class)) {
            let domain = old.host.entry.domain.as_str();
            let room = rooms.entry(domain).or_insert(self.rooms[domain]);
            counted -= self.share.min(*room);
            *room = *room + new.usage().room_bytes() - old.usage().room_bytes();
            counted += self.share.min(*room);
        }
        (rooms, counted)
    }
}

/// Returns true if volumes of this class write to the server whenever it is in service.
fn stays(Host { entry, .. }: &Host, class: StorageClass) -> bool {
    class.takes(entry.class) && entry.duty != ServerDuty::Drain && entry.weight > Weight(0)
}

fn serves(host: &Host, class: StorageClass) -> bool {
    host.takes_data && stays(host, class)
}
