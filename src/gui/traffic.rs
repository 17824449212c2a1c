//! The read and write traffic of this machine's mounts over the last hour.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use super::machine::Moved;

pub(super) const STEP: Duration = Duration::from_secs(10);
const STEPS_MAX: usize = 360;

#[derive(Default)]
pub(super) struct Traffic {
    totals: BTreeMap<String, Moved>,
    /// The bytes transferred in each step, oldest first.
    pub(super) steps: VecDeque<Moved>,
}

impl Traffic {
    /// Adds a step, given each mount's current totals.
    pub(super) fn add(&mut self, totals: BTreeMap<String, Moved>) {
        let mut step = Moved::default();
        for (mount, now) in &totals {
            // A newly seen mount adds nothing, because the time of its traffic is unknown. A
            // restarted mount counts from zero.
            let was = self.totals.get(mount).unwrap_or(now);
            step.read += now.read.checked_sub(was.read).unwrap_or(now.read);
            step.written += now.written.checked_sub(was.written).unwrap_or(now.written);
        }
        if self.steps.len() == STEPS_MAX {
            self.steps.pop_front();
        }
        // Mounts do not report to other users, who should see no data instead of zero traffic.
        if !totals.is_empty() || !self.steps.is_empty() {
            self.steps.push_back(step);
        }
        self.totals = totals;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_or_restarted_mount_causes_no_traffic_peak() {
        let mut traffic = Traffic::default();
        traffic.add(BTreeMap::new());
        for read in [5000, 5100, 30] {
            traffic.add([("/mnt".to_owned(), Moved { read, written: 0 })].into());
        }
        assert!(traffic.steps.iter().map(|step| step.read).eq([0, 100, 30]));
        (0..1000).for_each(|_| traffic.add(BTreeMap::new()));
        assert_eq!(traffic.steps.len(), STEPS_MAX);
    }
}
