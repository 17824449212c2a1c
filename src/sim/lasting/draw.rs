//! Draws a lasting fault, and the moment at which it strikes.

use super::{Lasting, Moment};
use crate::choices::{about_half, disk_errors, pick};
use crate::cluster::Shape;
use crate::faults::{FOLLOWER, Fault, Kind, LEADER};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::net::Flaw;
use okapifs_runtime::sim::{DiskErrors, SeededRandom};

impl Lasting {
    pub(crate) fn new(random: &SeededRandom, shape: Shape) -> Self {
        match shape.monitors > 1 && random.below(3) == 0 {
            true => Self::of_monitors(random, shape),
            false => Self::of_servers(random, shape),
        }
    }

    fn of_monitors(random: &SeededRandom, shape: Shape) -> Self {
        let (fault, moment) = match random.below(3) {
            0 => {
                let slow = Fault::new(Kind::SlowFlush(pick(random, &[300, 600, 1000])), &[]);
                (Fault { machines: shape.all("monitor"), ..slow }, Moment::Election)
            }
            1 => (Fault::new(Kind::Link(Flaw::Bandwidth(1000)), &[FOLLOWER]), Moment::Backlog),
            _ => {
                let dead = Kind::Eio(pick(random, &[DiskErrors::All, DiskErrors::Medium]));
                let kind = pick(random, &[Kind::StalledLog, dead]);
                (Fault::new(kind, &[pick(random, &[LEADER, FOLLOWER])]), Moment::Ordinary)
            }
        };
        Self { fault, moment }
    }

    fn of_servers(random: &SeededRandom, shape: Shape) -> Self {
        let mut domains = shape.domains();
        let domain = domains.remove(random.below(domains.len() as u64) as usize);
        let kind = match random.below(12) {
            0..3 => Kind::Link(Flaw::BlockedPort),
            3 => Kind::Link(Flaw::LostLargePackets),
            4 => Kind::SlowFlush(pick(random, &[300, 1000, 2000])),
            5 => Kind::HungDisk,
            6 | 7 if shape.can_spare_space() => Kind::NoInodes,
            _ => Kind::Eio(disk_errors(random)),
        };
        let machines = pick(random, &[vec![pick(random, &domain)], domain]);
        let peers = match kind {
            Kind::Link(_) if random.below(3) == 0 => about_half(random, &shape.machines()),
            _ => Vec::new(),
        };
        let moment = match random.below(6) {
            0 => Moment::Scan { after_ms: pick(random, &[0, 100, 1000, 2500]) },
            // The rebuild begins about 15 s after the server's death.
            1 | 2 => Moment::Rebuild {
                dead: pick(random, &domains.concat()),
                after_ms: 13_000 + random.below(3000),
            },
            _ => Moment::Ordinary,
        };
        Self { fault: Fault { kind, machines, peers }, moment }
    }
}
