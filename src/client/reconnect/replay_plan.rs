//! The order in which a replay applies unsaved changes, and the changes that it must skip.
//!
//! The order is the one in which programs made the changes, so that a change is never applied
//! before one that it could depend on. The replay applies a prefix of the changes to names and
//! attributes, and never merges two of them.
//!
//! All unsaved data of a file is one change, which takes the place of its last write. It moves in
//! two cases. It precedes a removal of content that followed its first write, because it may hold
//! the copy. But it always follows the last change of its name, because a lost rename means that
//! the file is not ours.

use std::collections::{HashMap, HashSet, VecDeque};
use std::ops::RangeInclusive;
use std::time::Duration;

use crate::deferred_ops::delegations::Unsaved;
use okapifs_protocol::types::{DataVersion, Ino, SessionId};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::lost_attrs::LostAttrs;

#[derive(Clone, Debug)]
pub(crate) enum Change {
    /// A creation, rename or removal, and the session in which it was made.
    Name(DeferredOp, SessionId),
    /// The attributes that one deferred operation has set.
    Attrs(Box<LostAttrs>),
    /// All unsaved data of one file.
    Data(Ino),
}

#[derive(Clone, Debug)]
pub(crate) struct Item {
    pub(crate) change: Change,
    /// When the first and the last part of the change were made.
    made: RangeInclusive<Duration>,
    /// Its place in the order.
    due: Duration,
}

/// Why a change is not applied.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum Skip {
    #[error("this mount held a lock at that time or later, and another machine may have taken it")]
    LockTaken,
    #[error("data that was written before it is still waiting for servers")]
    LateData,
    #[error("an earlier change was lost, and this one may depend on it")]
    EarlierLoss,
    #[error("the monitors no longer know whether they applied it")]
    InDoubt,
}

#[derive(Debug, Default)]
pub(crate) struct Plan {
    items: VecDeque<Item>,
    /// For each inode, the time of the last deferred operation that changes it.
    last_op: HashMap<Ino, Duration>,
    /// Changes up to this time were made under a lock that another session may have taken.
    lock_taken_until: Option<Duration>,
    has_lost_op: bool,
    is_data_late: bool,
    /// When the first deferred operation that the monitors refused was made.
    first_refused_op: Option<Duration>,
    lost_inodes: HashSet<Ino>,
    are_ops_in_doubt: bool,
}

impl Plan {
    /// If `are_ops_in_doubt` is set, the monitors may already have applied the deferred
    /// operations, so none is repeated.
    pub(crate) fn new(ops: &[Unsaved], are_ops_in_doubt: bool) -> Self {
        let first_refused_op = ops.first().filter(|_| are_ops_in_doubt).map(|first| first.taken);
        let mut plan = Self { are_ops_in_doubt, first_refused_op, ..Self::default() };
        for Unsaved { step: op, before, session, taken, .. } in ops {
            let change = match op {
                DeferredOp::Set(set) => {
                    let base = before.as_deref().expect("a `Set` has its base").clone();
                    Change::Attrs(Box::new(LostAttrs { set: *set, base }))
                }
                _ => Change::Name(op.clone(), *session),
            };
            // Two threads can read the clock in one order and join the queue in the other.
            let due = plan.items.back().map_or(*taken, |previous| previous.due.max(*taken));
            plan.last_op.insert(op.ino(), due);
            plan.items.push_back(Item { change, made: *taken..=*taken, due });
        }
        plan
    }

    /// Adds files with unsaved data, each with the times of its first and last write. Files that
    /// are in the plan already keep their place.
    pub(crate) fn add_data(
        &mut self,
        files: impl IntoIterator<Item = (Ino, RangeInclusive<Duration>)>,
    ) {
        let planned: HashSet<Ino> = self.items.iter().filter_map(Item::data).collect();
        let removals = self.items.iter().filter(|item| item.removes_content());
        let removals: Vec<Duration> = removals.map(|item| item.due).collect();
        for (ino, made) in files.into_iter().filter(|(ino, _)| !planned.contains(ino)) {
            let removal = removals.get(removals.partition_point(|due| due <= made.start()));
            let latest = removal.map_or(Duration::MAX, |due| *due - Duration::from_nanos(1));
            let earliest = self.last_op.get(&ino).copied().unwrap_or_default();
            let due = latest.min(*made.end()).max(earliest);
            self.items.push_back(Item { change: Change::Data(ino), made, due });
        }
        self.items.make_contiguous().sort_by_key(|item| item.due);
    }

    /// When the oldest remaining change was made.
    pub(crate) fn oldest(&self) -> Option<Duration> {
        self.items.iter().map(|item| *item.made.start()).min()
    }

    /// The monitors have gone back to an older state. Changes that the deferred operations depend
    /// on may be lost, so none is replayed.
    pub(crate) fn doubt_ops(&mut self) {
        self.are_ops_in_doubt = true;
    }

    /// Another session may have taken a lock that this mount held until that time.
    pub(crate) fn lock_taken(&mut self, held_until: Duration) {
        self.lock_taken_until = self.lock_taken_until.max(Some(held_until));
    }

    /// Records that replayed data is still uncommitted, so that no removal relies on it.
    pub(crate) fn note_late_data(&mut self) {
        self.is_data_late = true;
    }

    /// Returns the next changes, which can be replayed concurrently: one change to a name or to
    /// attributes, or the data of several files. They stay in the plan until [`Self::advance`].
    pub(crate) fn next(&self) -> Vec<Item> {
        let files = self.items.iter().take_while(|item| item.data().is_some()).count();
        self.items.iter().take(files.max(1)).cloned().collect()
    }

    pub(crate) fn advance(&mut self, count: usize) {
        self.items.drain(..count);
    }

    /// Returns the reason to skip a change, if there is one.
    pub(crate) fn skips(&self, item: &Item) -> Option<Skip> {
        if self.are_ops_in_doubt && item.data().is_none() {
            return Some(Skip::InDoubt);
        }
        if self.lock_taken_until.is_some_and(|until| *item.made.start() <= until) {
            return Some(Skip::LockTaken);
        }
        if self.is_data_late && item.removes_content() {
            return Some(Skip::LateData);
        }
        let follows_refusal = self.first_refused_op.is_some_and(|made| made <= *item.made.end());
        let may_depend = match &item.change {
            Change::Name(..) if item.removes_content() => !self.lost_inodes.is_empty(),
            Change::Name(..) | Change::Attrs(_) => self.has_lost_op,
            Change::Data(ino) => follows_refusal || self.lost_inodes.contains(ino),
        };
        may_depend.then_some(Skip::EarlierLoss)
    }

    /// A change was skipped or refused, or its outcome is unknown.
    pub(crate) fn lost(&mut self, item: &Item) {
        let ino = match &item.change {
            Change::Name(op, _) => op.ino(),
            Change::Attrs(lost) => lost.set.ino,
            Change::Data(ino) => *ino,
        };
        if item.data().is_none() {
            if self.skips(item).is_none() {
                self.first_refused_op = Some(*item.made.start());
            }
            self.has_lost_op = true;
        }
        self.lost_inodes.insert(ino);
    }
}

impl Item {
    /// Returns true if the change removes a file that has been written to, which may be the
    /// original of a copy.
    pub(crate) fn removes_content(&self) -> bool {
        matches!(self.change, Change::Name(DeferredOp::Remove { dv, .. }, _) if dv != DataVersion(0))
    }

    fn data(&self) -> Option<Ino> {
        match self.change {
            Change::Data(ino) => Some(ino),
            Change::Name(..) | Change::Attrs(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Timestamp;
    use okapifs_protocol::wire::deferred_ops::Named;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn entry(ino: u64) -> Named {
        Named { parent: Ino::ROOT, name: b"x".to_vec(), ino: Ino(ino) }
    }

    fn unsaved(op: DeferredOp, seconds: u64) -> Unsaved {
        let (session, shown_by) = (SessionId(1), [Ino::ROOT; 3]);
        Unsaved { step: op, before: None, session, shown_by, taken: at(seconds) }
    }

    /// File 10 is written at 1 s, file 11 at 2 s and renamed at 3 s, file 12 is removed at 4 s,
    /// and file 13 is written at 5 s.
    fn plan() -> Plan {
        plan_with_doubt(false)
    }

    fn plan_with_doubt(are_ops_in_doubt: bool) -> Plan {
        let time = Timestamp::default();
        let rename = DeferredOp::Rename { entry: entry(11), new_name: b"y".to_vec(), time };
        let remove = DeferredOp::Remove { entry: entry(12), dv: DataVersion(1), pin: None, time };
        let mut plan = Plan::new(&[unsaved(rename, 3), unsaved(remove, 4)], are_ops_in_doubt);
        plan.add_data([
            (Ino(13), at(5)..=at(5)),
            (Ino(11), at(2)..=at(2)),
            (Ino(10), at(1)..=at(1)),
        ]);
        plan
    }

    /// Replays a plan in which the monitors refuse one change. Returns the changes that they apply.
    fn applied(mut plan: Plan, refused: &str) -> Vec<String> {
        let mut applied = Vec::new();
        while let Some(item) = plan.next().first() {
            let name = match &item.change {
                Change::Name(op, _) => format!("name {}", op.ino()),
                Change::Attrs(lost) => format!("attrs {}", lost.set.ino),
                Change::Data(ino) => format!("data {ino}"),
            };
            if name == refused || plan.skips(item).is_some() {
                plan.lost(item);
            } else {
                applied.push(name);
            }
            plan.advance(1);
        }
        applied
    }

    #[test]
    fn changes_keep_their_order_and_data_follows_the_rename_of_its_file() {
        let mut plan = plan();
        plan.add_data([(Ino(10), at(1)..=at(1))]);
        assert_eq!(applied(plan, ""), ["data 10", "name 11", "data 11", "name 12", "data 13"]);
    }

    #[test]
    fn lost_data_stops_only_the_removal_of_content() {
        assert_eq!(applied(plan(), "data 10"), ["name 11", "data 11", "data 13"]);
        assert_eq!(applied(plan(), "data 11"), ["data 10", "name 11", "data 13"]);
    }

    #[test]
    fn a_refused_name_stops_everything_after_it() {
        assert_eq!(applied(plan(), "name 11"), ["data 10"]);
    }

    #[test]
    fn data_counts_from_its_last_write_but_precedes_a_removal() {
        let with_log = || {
            let mut plan = plan();
            plan.add_data([(Ino(9), at(0)..=at(6))]);
            plan
        };
        assert_eq!(applied(with_log(), "name 11"), ["data 10"]);
        assert_eq!(applied(with_log(), "data 9"), ["data 10", "name 11", "data 11", "data 13"]);
    }

    #[test]
    fn steps_with_an_unknown_outcome_are_not_repeated() {
        assert_eq!(applied(plan_with_doubt(true), ""), ["data 10"]);
    }

    #[test]
    fn data_written_after_a_lock_was_released_does_not_depend_on_it() {
        let mut plan = plan();
        plan.lock_taken(at(2));
        assert_eq!(applied(plan, ""), ["name 11", "data 13"]);
    }
}
