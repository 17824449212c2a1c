//! Finds the threads that are setting the attributes of many files, as `chmod -R` does.
//!
//! Only such a thread defers these changes in existing directories. A single chmod by another
//! program is still durable when it returns.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

use super::delegations::PAUSE;
use okapifs_protocol::types::Ino;

/// A burst begins after this many files without a pause.
const FILES_MIN: i64 = 16;
/// After a delegation is refused, this many further files are changed synchronously.
const FILES_AFTER_REFUSAL: i64 = 64;
/// The monitors scan a directory's entries before they delegate it. Each changed file justifies
/// scanning this many.
const ENTRIES_PER_FILE: u64 = 256;

#[derive(Debug, Default)]
pub(super) struct Bursts(HashMap<u32, Burst>);

#[derive(Debug)]
struct Burst {
    files: i64,
    last: Ino,
    /// The burst is over unless another call begins before this time.
    until: Duration,
}

impl Bursts {
    /// Records a call that has set attributes. Thread 0 stands for any number of unknown threads.
    pub(super) fn note(&mut self, thread: u32, ino: Ino, call: Range<Duration>) {
        let until = call.end + PAUSE;
        match self.0.get_mut(&thread).filter(|burst| call.start < burst.until) {
            Some(burst) => {
                *burst =
                    Burst { files: burst.files + i64::from(burst.last != ino), last: ino, until }
            }
            None if thread == 0 => {}
            None => {
                self.0.retain(|_, burst| call.start < burst.until);
                self.0.insert(thread, Burst { files: 1, last: ino, until });
            }
        }
    }

    /// Returns true if the thread is in a burst that justifies a scan of this many entries.
    pub(super) fn qualifies(&self, thread: u32, entries: u64, now: Duration) -> bool {
        let price = i64::try_from(entries / ENTRIES_PER_FILE).expect("it was divided");
        self.0
            .get(&thread)
            .is_some_and(|burst| now < burst.until && burst.files >= FILES_MIN.max(price))
    }

    pub(super) fn refused(&mut self, thread: u32) {
        self.0.entry(thread).and_modify(|burst| burst.files = FILES_MIN - FILES_AFTER_REFUSAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_known_thread_that_changes_many_files_without_a_pause_qualifies() {
        let (mut bursts, now) = (Bursts::default(), Duration::ZERO);
        for ino in 0..16 {
            assert!(!bursts.qualifies(1, 0, now));
            bursts.note(0, Ino(ino), now..now);
            bursts.note(1, Ino(ino), now..now);
            bursts.note(2, Ino(5), now..now);
        }
        assert_eq!([0, 1, 2].map(|thread| bursts.qualifies(thread, 0, now)), [false, true, false]);
        assert!(!bursts.qualifies(1, 1_000_000, now));
        assert!(!bursts.qualifies(1, 0, PAUSE));
        bursts.refused(1);
        assert!(!bursts.qualifies(1, 0, now));
    }
}
