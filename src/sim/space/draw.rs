//! Draws the small disks of a plan, and the shortages that they meet.

use super::passing::Passing;
use super::{Ending, SmallDisks};
use crate::choices::{about_half, pick};
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

impl SmallDisks {
    pub(crate) fn new(random: &SeededRandom, shape: Shape) -> Self {
        // There is a large disk for each copy, so that an empty cluster is far from any threshold.
        let copies = usize::from(shape.parity) + 1;
        let size = |index| if index < copies { 8 + random.below(5) } else { 4 + random.below(5) };
        let ending = match random.below(6) {
            0 => Ending::Loss(shape.domains()[..copies].concat()),
            1 => Ending::RetainingDisks,
            2 | 3 => Ending::SlowMirror,
            _ => Ending::Full,
        };
        // A command comes first, because it needs space on the servers that it leaves to writers.
        // The history for retaining disks would take that space.
        let has_command = shape.can_spare_space() && ending != Ending::RetainingDisks;
        let first = (has_command && random.below(3) > 0).then(|| command(random, shape));
        Self {
            seed: random.u64(),
            disks_mib: (0..shape.main_count().into()).map(size).collect(),
            files_per_stripe: pick(random, &[vec![1], vec![4], vec![4], vec![1, 1, 2, 8]]),
            passing: first.into_iter().chain([outage(random, shape)]).collect(),
            ending,
        }
    }
}

fn command(random: &SeededRandom, shape: Shape) -> Passing {
    let fault = match random.below(3) {
        0 => Fault::new(Kind::Parity(shape.parity + 1), &[]),
        _ => Fault::new(Kind::Drain, &[&pick(random, &shape.main_servers())]),
    };
    Passing { fault, lasts_s: 30, has_election: random.below(4) == 0, writes_after_s: Some(25) }
}

/// No outage is longer than a scaled reboot.
fn outage(random: &SeededRandom, shape: Shape) -> Passing {
    let servers = shape.main_servers();
    let of = |kind, machines| Fault { kind, machines, peers: Vec::new() };
    let (fault, writes_after_s) = match random.below(6) {
        0 => (of(Kind::FullDisk, pick(random, &[about_half(random, &servers), servers])), None),
        1 => (Fault { peers: servers, ..Fault::new(Kind::Cut, &["mount-1"]) }, Some(3)),
        _ => (
            of(pick(random, &[Kind::Kill, Kind::PowerCut]), pick(random, &shape.domains())),
            pick(random, &[None, Some(3), Some(8), Some(18)]),
        ),
    };
    let lasts_s = pick(random, &[10, 25, 42, 42]);
    Passing { fault, lasts_s, has_election: random.below(4) == 0, writes_after_s }
}
