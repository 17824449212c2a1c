//! `okapifs why`: explains a file's current redundancy, and what it is waiting for.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::Context;
use serde_json::{Value, json};

use okapifs_config::{find, xattr};
use okapifs_protocol::types::{Ino, StripeRecord};
use okapifs_protocol::wire::admin::{Request, Response, Status};
use okapifs_protocol::wire::shards::ShardId;
use okapifs_text::{path, print};
use okapifs_tools::admin::extents::{metadata, slice, slices};
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::safety::Safety;
use okapifs_tools::admin::{self, Admin, payload, summary};

/// Show how many server failures a file can survive now, and why.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Files on a mount.
    #[arg(required = true)]
    files: Vec<PathBuf>,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

#[derive(Default)]
struct Explanation {
    /// `None` if the file is stored only on the monitors.
    safety: Option<Safety>,
    is_dirty: bool,
    reasons: Vec<String>,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let mut objects = Vec::new();
    for file in &arguments.files {
        let metadata = metadata(file)?;
        let explanation = if metadata.is_file() && metadata.blocks() > 0 {
            let cluster = find::cluster_of(file, cluster)?;
            admin::block_on(explain(&cluster, file, find::inode_of(file)?))?
        } else {
            Explanation::default()
        };
        match arguments.json {
            true => objects.push(explanation.json(file)),
            false => explanation.print(file),
        }
    }
    if arguments.json { print::json(objects) } else { Ok(()) }
}

impl Explanation {
    fn sentence(&self) -> String {
        let without_data = || "stored only on the monitors, and as safe as they are".to_owned();
        self.safety.as_ref().map_or_else(without_data, Safety::sentence)
    }

    fn print(&self, file: &Path) {
        let name = file.display();
        if self.is_dirty {
            print::line(format_args!(
                "{name}: the latest writes are on no server yet, only in the memory of this machine (`okapifs sync` returns when they are safe)"
            ));
            print::line(format_args!("  of the data on the servers: {}", self.sentence()));
        } else {
            print::line(format_args!("{name}: {}", self.sentence()));
        }
        self.reasons.iter().for_each(|reason| print::line(format_args!("  {reason}")));
    }

    fn json(&self, file: &Path) -> Value {
        let mut object = json!({
            "servers_to_spare": self.safety.as_ref().and_then(|safety| safety.spare),
            "unsaved": self.is_dirty,
            "text": self.sentence(),
            "reasons": self.reasons,
        });
        path::insert(&mut object, "path", file);
        object
    }
}

async fn explain(cluster: &find::Cluster, file: &Path, ino: Ino) -> anyhow::Result<Explanation> {
    // Query the mount before the monitors, so that they know everything that it has committed by
    // then.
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
    let lost = payload!(admin.ask(&asked).await?, Response::Lost)?;
    let lost: BTreeSet<ShardId> = lost.into_iter().collect();
    let fleet = Fleet::of(&admin).await?;
    let doubted = fleet.doubted();
    let Status { servers, reasons: mut problems, .. } = fleet.status;
    let scanning = servers.iter().filter(|server| server.scan().is_some());
    let scanning = scanning.map(|server| server.id).collect();
    let mut safety = Safety::of(stripes.values(), parity, &placement, &lost, &scanning, &doubted);
    let mut reasons = Vec::new();
    if !safety.away.is_empty() {
        for away in admin.outlook(&[]).await?.away {
            let server = servers.iter().find(|server| server.name == away.name);
            let missed = server.and_then(|server| safety.away.remove(&server.id));
            reasons.extend(missed.map(|_| summary::away(&away)));
        }
    }
    // Only the monitors know whether a server's disk has failed, or its port is blocked.
    let used = BTreeSet::from_iter(stripes.values().flat_map(|it| &it.shards).map(|it| it.server));
    let is_used = |word: &str| servers.iter().any(|it| it.name == word && used.contains(&it.id));
    problems.retain(|problem| problem.split([' ', ',', ':', '.']).any(is_used));
    reasons.extend(safety.reasons(&servers).into_iter().chain(problems));
    Ok(Explanation { safety: Some(safety), is_dirty, reasons })
}

/// Returns true if the mount holds data of this file that is not on the servers yet.
fn is_dirty(file: &Path) -> anyhow::Result<bool> {
    let told = xattr::get(file, "user.okapifs.dirty")?;
    let unknown = || format!("the mount does not report whether all of {} is safe", file.display());
    Ok(told.with_context(unknown)? != b"0")
}
