//! `okapifs why`: explains a file's current redundancy, and what it is waiting for.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;

use crate::admin::extents::{metadata, server_text, slice, slices};
use crate::admin::{self, Admin, summary, unexpected};
use crate::config::{find, xattr};
use crate::text::print;
use crate::types::{Ino, PlacementMap, ServerDuty, ServerId, ServerState, StripeRecord};
use crate::wire::admin::{Request, Response, counted};
use crate::wire::shards::ShardId;

/// Show how many server failures a file can survive now, and why.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Files on a mount.
    #[arg(required = true)]
    files: Vec<PathBuf>,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    for file in &arguments.files {
        let metadata = metadata(file)?;
        if !metadata.is_file() || metadata.blocks() == 0 {
            let name = file.display();
            print::line(format_args!(
                "{name}: stored only on the monitors, and as safe as they are"
            ));
            continue;
        }
        let cluster = find::cluster_of(file, cluster)?;
        admin::block_on(explain(&cluster, file, find::inode_of(file)?))?;
    }
    Ok(())
}

async fn explain(cluster: &find::Cluster, file: &Path, ino: Ino) -> anyhow::Result<()> {
    // Asked before the monitors are: what it has committed by then, they know.
    let is_dirty = is_dirty(file)?;
    let admin = Admin::connect(cluster).await?;
    let placement = admin.placement().await?;
    let volume = slice(&admin, file, ino, 0).await?.attr.volume;
    let parity = placement.volume(volume).map_or(0, |volume| volume.width.parity);
    let mut stripes: BTreeMap<_, StripeRecord> = BTreeMap::new();
    slices(&admin, file, ino, |part| {
        stripes.extend(part.stripes.iter().map(|stripe| (stripe.id, stripe.clone())));
    })
    .await?;
    let asked = Request::Lost(stripes.keys().copied().collect());
    let Response::Lost(lost) = admin.ask(&asked).await? else { return Err(unexpected()) };
    let lost: BTreeSet<ShardId> = lost.into_iter().collect();
    let mut safety = Safety::of(stripes.values(), parity, &placement, &lost);
    let name = file.display();
    if is_dirty {
        print::line(format_args!(
            "{name}: the latest writes are on no server yet, only in the memory of this machine (`okapifs sync` returns when they are safe)"
        ));
        print::line(format_args!("  of the data on the servers: {}", safety.sentence()));
    } else {
        print::line(format_args!("{name}: {}", safety.sentence()));
    }
    let mut reasons = Vec::new();
    if !safety.away.is_empty() {
        let servers = admin.status().await?.servers;
        for away in admin.outlook(&[]).await?.unwrap_or_default().away {
            let server = servers.iter().find(|server| server.name == away.name);
            let missed = server.and_then(|server| safety.away.remove(&server.id));
            reasons.extend(missed.map(|_| summary::away(&away)));
        }
    }
    for reason in reasons.into_iter().chain(safety.reasons(&placement)) {
        print::line(format_args!("  {reason}"));
    }
    Ok(())
}

/// Whether the mount has something of a file that is not on the servers yet.
fn is_dirty(file: &Path) -> anyhow::Result<bool> {
    let told = xattr::get(file, "user.okapifs.dirty")?;
    let unknown = || format!("the mount does not report whether all of {} is safe", file.display());
    Ok(told.with_context(unknown)? != b"0")
}

/// How safe some stripes are.
#[derive(Debug, Default, PartialEq, Eq)]
struct Safety {
    stripes: u64,
    /// How many shards more the worst of them can lose; below 0: it cannot be read.
    spare: Option<i32>,
    /// Servers that are missed, and how many stripes miss each.
    away: BTreeMap<ServerId, u64>,
    /// Shards that are damaged or gone where they should be.
    damaged: u64,
    /// Parity shards that the volume asks for.
    parity: u8,
    /// Stripes that have fewer.
    narrow: u64,
}

impl Safety {
    fn of<'a>(
        stripes: impl Iterator<Item = &'a StripeRecord>,
        parity: u8,
        placement: &PlacementMap,
        lost: &BTreeSet<ShardId>,
    ) -> Self {
        let entry = |id: ServerId| placement.servers.iter().find(|server| server.id == id);
        let is_up = |id: ServerId| entry(id).is_some_and(|server| server.state == ServerState::Up);
        let is_announced =
            |id: ServerId| entry(id).is_some_and(|server| server.duty == ServerDuty::Maintenance);
        let mut safety = Self { parity, ..Self::default() };
        for stripe in stripes {
            let (mut missing, mut announced) = (0, 0);
            for (index, place) in (0..=u8::MAX).zip(&stripe.shards) {
                let index = crate::types::ShardIndex(index);
                let is_damaged = lost.contains(&ShardId { stripe: stripe.id, index });
                if !is_up(place.server) {
                    *safety.away.entry(place.server).or_default() += 1;
                } else if is_damaged {
                    safety.damaged += 1;
                } else {
                    if is_announced(place.server) {
                        *safety.away.entry(place.server).or_default() += 1;
                        announced += 1;
                    }
                    continue;
                }
                missing += 1;
            }
            // Who is in maintenance can be read still, and may be stopped at any moment.
            let now = i32::from(stripe.width.parity) - missing;
            let spare = (now - announced).max(now.min(0));
            safety.stripes += 1;
            safety.narrow += u64::from(stripe.width.parity < parity);
            safety.spare = Some(safety.spare.map_or(spare, |worst| worst.min(spare)));
        }
        safety
    }

    fn sentence(&self) -> String {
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

    fn reasons(&self, placement: &PlacementMap) -> Vec<String> {
        let mut reasons = Vec::new();
        for (&id, &missed) in &self.away {
            let stripes = counted(missed, "stripe");
            let server = placement.servers.iter().find(|server| server.id == id);
            let waits = match server.map(|server| server.duty) {
                Some(ServerDuty::Maintenance) => "is in maintenance: nothing is rebuilt meanwhile",
                _ => {
                    "is away: start it, or its shards are rebuilt on other servers, if there are any"
                }
            };
            reasons.push(format!("{} {waits} ({stripes})", server_text(placement, id)));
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
    use crate::types::{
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
        let all_well = Safety::of(stripes.iter(), 2, &placement(0), &none);
        assert_eq!(all_well.spare, Some(2));
        assert!(all_well.reasons(&placement(0)).is_empty());
        let damaged = BTreeSet::from([ShardId { stripe: StripeId(2), index: ShardIndex(0) }]);
        let worse = Safety::of(stripes.iter(), 2, &placement(4), &damaged);
        assert_eq!((worse.spare, worse.damaged), (Some(0), 1));
        assert_eq!(worse.reasons(&placement(4)).len(), 2);
        assert!(worse.sentence().starts_with("it cannot lose another server"));
        let mut announced = placement(4);
        announced.servers[0].duty = ServerDuty::Maintenance;
        let spare = |map: &PlacementMap| Safety::of(stripes.iter(), 2, map, &none).spare;
        assert_eq!(spare(&announced), Some(0), "one is away, and another may be at any moment");
        announced.servers[1].duty = ServerDuty::Maintenance;
        assert_eq!(spare(&announced), Some(0), "all of it can be read still");
        let narrow = Safety::of(stripes.iter(), 3, &placement(0), &none);
        assert!(narrow.reasons(&placement(0))[0].starts_with("2 stripes with less parity"));
        let bare = Safety::of(stripes.iter(), 0, &placement(0), &none);
        assert!(bare.reasons(&placement(0))[0].starts_with("its volume asks for no parity"));
    }
}
