//! Chooses the snapshots of the last day that never give way to writers.
//!
//! Otherwise one job that fills the cluster, and fails anyway, would erase the recent history
//! of all users. A part of the capacity is reserved for these snapshots. The cheapest come first, so
//! that as many as possible fit. A snapshot costs all old data that it shows, because a file that
//! it shares with other snapshots cannot be freed either.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use okapifs_protocol::types::StorageClass;
use okapifs_protocol::types::space::share;

/// The whole reserve, in the unit in which its shares are counted.
pub(crate) const WHOLE: u64 = 1 << 40;

/// A volume's view of the reserve. The volumes of a class share one reserve, but their parities
/// differ.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Budget {
    pub(crate) class: StorageClass,
    /// The bytes of this volume's files that would fill the reserve.
    pub(crate) bytes: u64,
}

/// Old data that consecutive snapshots show, by their indices.
pub(super) struct Run {
    pub(super) snapshots: RangeInclusive<usize>,
    pub(super) bytes: u64,
    /// True if a running mirror or another reader of a temporary snapshot still needs the data.
    pub(super) is_in_use: bool,
}

/// The history of one volume.
#[derive(Default)]
pub(super) struct Candidates {
    pub(super) budget: Budget,
    /// The indices of the automatic snapshots of the last day.
    pub(super) recent: Vec<usize>,
    /// The data that could give way. [`spare`] removes the runs that stay.
    pub(super) runs: Vec<Run>,
    pub(super) spared_bytes: u64,
}

impl Candidates {
    fn cost(&self, snapshot: usize) -> u64 {
        let shown = self.runs.iter().filter(|run| run.snapshots.contains(&snapshot));
        shown.map(|run| run.bytes).sum()
    }

    /// Returns the share of the reserve that these bytes take.
    pub(super) fn share_of(&self, bytes: u64) -> u64 {
        share(WHOLE, bytes, self.budget.bytes)
    }
}

pub(super) fn spare(volumes: &mut [Candidates]) {
    let mut order = Vec::new();
    for (index, volume) in volumes.iter().enumerate() {
        order.extend(volume.recent.iter().map(|it| (volume.cost(*it), index, *it)));
    }
    order.sort_unstable();
    let mut left = BTreeMap::new();
    for (_, index, snapshot) in order {
        let volume = &mut volumes[index];
        let (left, cost) =
            (left.entry(volume.budget.class).or_insert(WHOLE), volume.cost(snapshot));
        if let Some(rest) = left.checked_sub(volume.share_of(cost)) {
            *left = rest;
            volume.spared_bytes += cost;
            volume.runs.retain(|run| !run.snapshots.contains(&snapshot));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cheapest_snapshots_of_all_volumes_fill_the_reserve() {
        let volume = |runs: &[(RangeInclusive<usize>, u64)]| Candidates {
            budget: Budget { bytes: 100, ..Budget::default() },
            recent: vec![1, 2, 3],
            runs: Vec::from_iter(runs.iter().cloned().map(|(snapshots, bytes)| Run {
                snapshots,
                bytes,
                is_in_use: false,
            })),
            spared_bytes: 0,
        };
        let mut volumes = [
            volume(&[(0..=0, 1), (0..=1, 30), (1..=2, 20), (3..=3, 5000)]),
            volume(&[(1..=1, 45), (2..=2, 60)]),
        ];
        spare(&mut volumes);
        let left = |it: &Candidates| Vec::from_iter(it.runs.iter().map(|run| run.bytes));
        assert_eq!(volumes.each_ref().map(left), [vec![1, 5000], vec![60]]);
        assert_eq!(volumes.map(|it| it.spared_bytes), [50, 45]);
    }
}
