//! Decides when a mount asks for a file's lock delegation, and when it returns it.
//!
//! Only exclusive locks count. A mount that only reads never holds a delegation, so its death
//! cannot block other readers.
//!
//! It also decides when the mount pauses for another one. A contended lock call needs a log entry,
//! so a busy SQLite writer holds its lock almost all the time, and a rival that polls would starve.

use std::collections::HashMap;
use std::time::Duration;

use okapifs_protocol::types::{Ino, LockKind, LockOwner};

/// A second exclusive lock within this time asks for the delegation, and a longer pause ends it.
const WINDOW: Duration = Duration::from_secs(1);
/// A mount pauses once it has blocked other mounts' requests for this long.
const BLOCKED_FOR: Duration = Duration::from_millis(500);
/// The length of that pause. SQLite polls for a lock every 100 ms.
const PAUSE: Duration = Duration::from_millis(150);

type Owner = (LockKind, LockOwner);

#[derive(Debug, Default)]
pub(crate) struct LockDemand {
    files: HashMap<Ino, Demand>,
    next_pruning: Duration,
}

#[derive(Debug, Default)]
struct Demand {
    /// The end of the window after the last exclusive lock.
    until: Duration,
    next_request: Duration,
    rivalry: Option<Rivalry>,
    paused_until: Duration,
}

/// A series of other mounts' requests that exclusive locks of this mount have blocked.
#[derive(Debug)]
struct Rivalry {
    first: Duration,
    last: Duration,
    /// The owners of the exclusive locks at the last request.
    holders: Vec<Owner>,
}

impl Rivalry {
    fn lasts(&self, now: Duration) -> bool {
        now < self.last + WINDOW
    }
}

impl LockDemand {
    /// Records a request for an exclusive lock. Returns true if the delegation is worth asking for.
    pub(crate) fn note_exclusive(&mut self, ino: Ino, now: Duration) -> bool {
        let demand = self.entry(ino, now);
        let is_wanted = (demand.next_request..demand.until).contains(&now);
        demand.until = now + WINDOW;
        is_wanted
    }

    /// Stops asking for a while, if the delegation was refused or returned while it was wanted.
    pub(crate) fn back_off(&mut self, ino: Ino, now: Duration) {
        if let Some(demand) = self.files.get_mut(&ino).filter(|demand| now < demand.until) {
            demand.next_request = now + WINDOW;
        }
    }

    /// Returns how much longer the delegation should be kept, which is zero if it is idle.
    pub(crate) fn time_left(&self, ino: Ino, now: Duration) -> Duration {
        let demand = self.files.get(&ino).filter(|demand| now >= demand.next_request);
        demand.map_or(Duration::ZERO, |demand| demand.until.saturating_sub(now))
    }

    /// Records that another mount's request was refused while these owners held exclusive locks.
    pub(crate) fn note_rival(&mut self, ino: Ino, holders: Vec<Owner>, now: Duration) {
        if holders.is_empty() {
            return;
        }
        let rivalry = &mut self.entry(ino, now).rivalry;
        let first = rivalry.take().filter(|it| it.lasts(now)).map_or(now, |it| it.first);
        *rivalry = Some(Rivalry { first, last: now, holders });
    }

    /// Records that an owner has released its last lock on a file, which may begin a pause.
    pub(crate) fn note_released(&mut self, ino: Ino, owner: Owner, now: Duration) {
        let Some(demand) = self.files.get_mut(&ino) else { return };
        let starves = |it: &mut Rivalry| {
            it.lasts(now) && it.last >= it.first + BLOCKED_FOR && it.holders.contains(&owner)
        };
        if demand.rivalry.take_if(starves).is_some() {
            demand.paused_until = now + PAUSE;
        }
    }

    /// Returns how long a new lock must wait, unless its owner already has a lock on the file.
    pub(crate) fn pause_left(&self, ino: Ino, now: Duration) -> Duration {
        self.files.get(&ino).map_or(Duration::ZERO, |it| it.paused_until.saturating_sub(now))
    }

    fn entry(&mut self, ino: Ino, now: Duration) -> &mut Demand {
        if now >= self.next_pruning {
            self.files.retain(|_, it| {
                now < it.until.max(it.next_request).max(it.paused_until)
                    || it.rivalry.as_ref().is_some_and(|rivalry| rivalry.lasts(now))
            });
            self.next_pruning = now + WINDOW;
        }
        self.files.entry(ino).or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_second_exclusive_lock_within_a_second_asks_unless_it_was_just_refused() {
        let (mut demand, ms) = (LockDemand::default(), Duration::from_millis);
        let asks = [0, 1000, 1999].map(|at| demand.note_exclusive(Ino(7), ms(at)));
        assert_eq!(asks, [false, false, true]);
        assert_eq!(demand.time_left(Ino(7), ms(2499)), ms(500));
        demand.back_off(Ino(7), ms(2000));
        assert_eq!([2500, 3000].map(|at| demand.note_exclusive(Ino(7), ms(at))), [false, true]);
        demand.back_off(Ino(7), ms(4000));
        let asks = [4001, 4002].map(|at| demand.note_exclusive(Ino(7), ms(at)));
        assert_eq!(asks, [false, true], "an idle delegation can come back at once");
        assert!(!demand.note_exclusive(Ino(8), ms(9000)));
        assert_eq!(demand.files.len(), 1);
    }

    #[test]
    fn a_mount_pauses_after_it_has_blocked_a_rival_for_half_a_second() {
        let ms = Duration::from_millis;
        let [writer, reader] = [1, 2].map(|id| (LockKind::Posix, LockOwner(id)));
        let pause = |requests: &[u64], owner, at| {
            let mut demand = LockDemand::default();
            requests.iter().for_each(|at| demand.note_rival(Ino(7), vec![writer], ms(*at)));
            demand.note_released(Ino(7), owner, ms(at));
            demand.pause_left(Ino(7), ms(at))
        };
        assert_eq!(pause(&[0, 500], writer, 600), PAUSE);
        assert_eq!(pause(&[0, 499], writer, 600), Duration::ZERO);
        assert_eq!(pause(&[0, 500], reader, 600), Duration::ZERO);
        assert_eq!(pause(&[0, 1000], writer, 1100), Duration::ZERO, "the series has a gap");
        assert_eq!(pause(&[0, 500], writer, 1500), Duration::ZERO, "the rival has given up");
    }
}
