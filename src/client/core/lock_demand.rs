//! Decides when a mount asks for a file's lock delegation, and when it returns it.
//!
//! Only exclusive locks count. A mount that only reads never holds a delegation, so its death
//! cannot block other readers.

use std::collections::HashMap;
use std::time::Duration;

use crate::types::Ino;

/// A second exclusive lock within this time asks for the delegation, and a longer pause ends it.
const WINDOW: Duration = Duration::from_secs(1);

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
}

impl LockDemand {
    /// Records a request for an exclusive lock. Returns true if the delegation is worth asking for.
    pub(crate) fn note_exclusive(&mut self, ino: Ino, now: Duration) -> bool {
        if now >= self.next_pruning {
            self.files.retain(|_, demand| now < demand.until.max(demand.next_request));
            self.next_pruning = now + WINDOW;
        }
        let demand = self.files.entry(ino).or_default();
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
}
