//! Computes how many more servers a set of stripes can lose, and explains why.

use std::collections::{BTreeMap, BTreeSet};

use super::extents::server_text;
use okapifs_protocol::types::{PlacementMap, ServerDuty, ServerId, ServerState, StripeRecord};
use okapifs_protocol::wire::admin::{ServerStatus, counted};
use okapifs_protocol::wire::shards::ShardId;

/// The fault tolerance of a set of stripes.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Safety {
    stripes: u64,
    /// How many more shards the weakest stripe can lose. Negative if that stripe is unreadable.
    pub spare: Option<i32>,
    /// The servers that are down or in maintenance, each with the number of affected stripes.
    pub away: BTreeMap<ServerId, u64>,
    /// The servers that are still scanning their disks, each with the number of affected stripes.
    scanning: BTreeMap<ServerId, u64>,
    /// The number of shards that are damaged or missing on a running server.
    damaged: u64,
    /// The number of parity shards that the volume requires.
    parity: u8,
    /// The number of stripes with less parity than that.
    narrow: u64,
}

impl Safety {
    pub fn of<'a>(
        stripes: impl Iterator<Item = &'a StripeRecord>,
        parity: u8,
        placement: &PlacementMap,
        lost: &BTreeSet<ShardId>,
        scanning: &BTreeSet<ServerId>,
        doubted: &BTreeSet<ServerId>,
    ) -> Self {
        let entry = |id: ServerId| placement.servers.iter().find(|server| server.id == id);
        let is_up = |id: ServerId| entry(id).is_some_and(|server| server.state == ServerState::Up);
        let is_announced =
            |id: ServerId| entry(id).is_some_and(|server| server.duty == ServerDuty::Maintenance);
        let mut safety = Self { parity, ..Self::default() };
        for stripe in stripes {
            let (mut missing, mut uncertain) = (0, 0);
            for (index, place) in (0..=u8::MAX).zip(&stripe.shards) {
                let index = okapifs_protocol::types::ShardIndex(index);
                let is_damaged = lost.contains(&ShardId { stripe: stripe.id, index });
                if !is_up(place.server) {
                    *safety.away.entry(place.server).or_default() += 1;
                } else if is_damaged {
                    safety.damaged += 1;
                } else {
                    if is_announced(place.server) {
                        *safety.away.entry(place.server).or_default() += 1;
                        uncertain += 1;
                    } else if scanning.contains(&place.server) {
                        *safety.scanning.entry(place.server).or_default() += 1;
                        uncertain += 1;
                    } else if doubted.contains(&place.server) {
                        uncertain += 1;
                    }
                    continue;
                }
                missing += 1;
            }
            // A server in maintenance is still readable, but may be stopped at any moment. A
            // scanning or doubted server may turn out not to deliver its shard.
            let now = i32::from(stripe.width.parity) - missing;
            let spare = (now - uncertain).max(now.min(0));
            safety.stripes += 1;
            safety.narrow += u64::from(stripe.width.parity < parity);
            safety.spare = Some(safety.spare.map_or(spare, |worst| worst.min(spare)));
        }
        safety
    }

    pub fn sentence(&self) -> String {
        let stripes = counted(self.stripes, "stripe");
        match self.spare {
            None => "it has no data of its own".to_owned(),
            Some(spare) if spare < 0 => {
                format!("some of it cannot be read now ({stripes})")
            }
            Some(0) => format!("it cannot lose another server ({stripes})"),
            Some(1) => format!("it can lose any one server ({stripes})"),
            Some(spare) => format!("it can lose any {spare} servers ({stripes})"),
        }
    }

    pub fn reasons(&self, servers: &[ServerStatus]) -> Vec<String> {
        let mut reasons = Vec::new();
        for (&id, &missed) in &self.away {
            let stripes = counted(missed, "stripe");
            let server = servers.iter().find(|server| server.id == id);
            let waits = match server.map(|server| server.duty) {
                Some(ServerDuty::Maintenance) => "is in maintenance: nothing is rebuilt meanwhile",
                _ => {
                    "is away: unless it returns, its shards are rebuilt on other servers, if there are any"
                }
            };
            reasons.push(format!("{} {waits} ({stripes})", server_text(servers, id)));
        }
        for (&id, &stripes) in &self.scanning {
            reasons.push(format!(
                "{} is scanning its disk: its shards count when the scan has ended ({})",
                server_text(servers, id),
                counted(stripes, "stripe")
            ));
        }
        if self.damaged > 0 {
            reasons.push(format!("{} damaged, and being rebuilt", counted(self.damaged, "shard")));
        }
        if self.narrow > 0 {
            reasons.push(format!(
                "{} with less parity than the volume asks for now: rewritten when enough servers can take data",
                counted(self.narrow, "stripe")
            ));
        }
        if self.parity == 0 && self.stripes > 0 {
            reasons.push(
                "its volume asks for no parity: `okapifs volume set PATH --parity 1` changes that"
                    .to_owned(),
            );
        }
        reasons
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{
        Codec, Epoch, ServerEntry, ShardHash, ShardIndex, ShardPlace, StorageClass, StripeId,
        Weight, Width,
    };

    fn placement(down: u64) -> PlacementMap {
        let server = |id| ServerEntry {
            id: ServerId(id),
            epoch: Epoch(1),
            address: format!("h{id}:1"),
            domain: format!("h{id}"),
            state: if id == down { ServerState::Down } else { ServerState::Up },
            duty: ServerDuty::Serve,
            weight: Weight::default(),
            class: StorageClass::default(),
            free_bytes: 1,
        };
        PlacementMap { version: 1, volumes: Vec::new(), servers: (1..=4).map(server).collect() }
    }

    fn stripe(id: u64, servers: [u64; 4]) -> StripeRecord {
        let place = |id| ShardPlace { server: ServerId(id), hash: ShardHash::default() };
        StripeRecord {
            id: StripeId(id),
            width: Width { data: 2, parity: 2 },
            codec: Codec::ReedSolomon,
            length: 1,
            shards: servers.map(place).to_vec(),
        }
    }

    #[test]
    fn the_worst_stripe_counts() {
        let stripes = [stripe(1, [1, 2, 3, 4]), stripe(2, [1, 2, 3, 4])];
        let none = BTreeSet::new();
        let all_well = Safety::of(stripes.iter(), 2, &placement(0), &none, &[].into(), &[].into());
        assert_eq!(all_well.spare, Some(2));
        assert!(all_well.reasons(&[]).is_empty());
        let damaged = BTreeSet::from([ShardId { stripe: StripeId(2), index: ShardIndex(0) }]);
        let worse = Safety::of(stripes.iter(), 2, &placement(4), &damaged, &[].into(), &[].into());
        assert_eq!((worse.spare, worse.damaged), (Some(0), 1));
        assert_eq!(worse.reasons(&[]).len(), 2);
        assert!(worse.sentence().starts_with("it cannot lose another server"));
        let mut announced = placement(4);
        announced.servers[0].duty = ServerDuty::Maintenance;
        let spare = |map: &PlacementMap| {
            Safety::of(stripes.iter(), 2, map, &none, &[].into(), &[].into()).spare
        };
        assert_eq!(spare(&announced), Some(0), "one is away, and another may be at any moment");
        announced.servers[1].duty = ServerDuty::Maintenance;
        assert_eq!(spare(&announced), Some(0), "all of it can be read still");
        let scanned =
            Safety::of(stripes.iter(), 2, &placement(0), &none, &[ServerId(4)].into(), &[].into());
        assert_eq!(scanned.spare, all_well.spare.map(|spare| spare - 1));
        assert!(scanned.reasons(&[])[0].contains("is scanning its disk"));
        let doubted =
            Safety::of(stripes.iter(), 2, &placement(0), &none, &[].into(), &[ServerId(4)].into());
        assert_eq!(doubted.spare, scanned.spare);
        let narrow = Safety::of(stripes.iter(), 3, &placement(0), &none, &[].into(), &[].into());
        assert!(narrow.reasons(&[])[0].starts_with("2 stripes with less parity"));
        let bare = Safety::of(stripes.iter(), 0, &placement(0), &none, &[].into(), &[].into());
        assert!(bare.reasons(&[])[0].starts_with("its volume asks for no parity"));
    }
}
