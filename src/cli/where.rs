//! `okapifs where`: shows which servers store a file's data.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::bail;
use serde_json::{Value, json};

use okapifs_config::find;
use okapifs_protocol::types::{Extent, Ino, StripeId, StripeRecord};
use okapifs_protocol::wire::admin::ServerStatus;
use okapifs_text::{path, print};
use okapifs_tools::admin::extents::{metadata, server_text, slice, slices};
use okapifs_tools::admin::{self, Admin};

/// Show which servers store a file's data.
///
/// Lists the file's extents, their stripes, and the server that holds each shard.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Files on a mount.
    #[arg(required = true)]
    files: Vec<PathBuf>,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let mut objects = Vec::new();
    for file in &arguments.files {
        let metadata = metadata(file)?;
        if !metadata.is_file() {
            bail!("{} is not a regular file, so it has no extents", file.display());
        }
        let cluster = find::cluster_of(file, cluster)?;
        let ino = find::inode_of(file)?;
        match arguments.json {
            true => objects.push(admin::run(&cluster, async |it| object(it, file, ino).await)?),
            false => admin::run(&cluster, async |it| show(it, file, ino).await)?,
        }
    }
    if arguments.json { print::json(objects) } else { Ok(()) }
}

/// Returns a file's layout in the JSON format that `docs/reference/json.md` describes.
async fn object(admin: &Admin, file: &Path, ino: Ino) -> anyhow::Result<Value> {
    let servers = admin.status().await?.servers;
    let attr = slice(admin, file, ino, 0).await?.attr;
    let (mut extents, mut stripes) = (Vec::new(), BTreeMap::new());
    slices(admin, file, ino, |part| {
        extents.extend(part.extents.iter().map(|Extent { offset, length, stripe, stripe_offset, .. }| {
            json!({ "offset": offset, "length": length, "stripe": stripe, "stripe_offset": stripe_offset })
        }));
        stripes.extend(part.stripes.iter().map(|it| (it.id, stripe_object(it, &servers))));
    })
    .await?;
    let mut object = json!({ "inode": ino, "size": attr.size, "stored_bytes": attr.stored });
    path::insert(&mut object, "path", file);
    object["extents"] = extents.into();
    object["stripes"] = stripes.into_values().collect();
    Ok(object)
}

fn stripe_object(stripe: &StripeRecord, servers: &[ServerStatus]) -> Value {
    let name = |id| servers.iter().find(|server| server.id == id).map(|server| &*server.name);
    json!({
        "id": stripe.id,
        "length": stripe.length,
        "width": { "data": stripe.width.data, "parity": stripe.width.parity },
        "servers": Value::from_iter(stripe.shards.iter().map(|place| name(place.server))),
    })
}

async fn show(admin: &Admin, file: &Path, ino: Ino) -> anyhow::Result<()> {
    let servers = admin.status().await?.servers;
    let first = slice(admin, file, ino, 0).await?;
    print::line(format_args!(
        "{}: inode {ino}, {} ({} stored), version {}",
        file.display(),
        print::bytes(first.attr.size),
        print::bytes(first.attr.stored),
        first.attr.dv
    ));
    let mut shown = BTreeSet::new();
    slices(admin, file, ino, |part| {
        for extent in &part.extents {
            print::line(extent_line(extent));
            let stripe = part.stripes.iter().find(|stripe| stripe.id == extent.stripe);
            show_stripe(stripe, &servers, &mut shown);
        }
    })
    .await
}

fn extent_line(extent: &Extent) -> String {
    format!(
        "  bytes {}..{} at {} of stripe {}",
        extent.offset,
        extent.end(),
        extent.stripe_offset,
        extent.stripe
    )
}

/// Prints each stripe once, below the first extent that refers to it.
fn show_stripe(
    stripe: Option<&StripeRecord>,
    servers: &[ServerStatus],
    shown: &mut BTreeSet<StripeId>,
) {
    let Some(stripe) = stripe else { return };
    if !shown.insert(stripe.id) {
        return;
    }
    print::line(format_args!(
        "    stripe {}: {} payload, {}, shards of {}",
        stripe.id,
        print::bytes(u64::from(stripe.length)),
        stripe.width,
        print::bytes(u64::from(stripe.width.shard_bytes(stripe.length)))
    ));
    for (index, place) in stripe.shards.iter().enumerate() {
        let kind = match index < usize::from(stripe.width.data) {
            true => "data",
            false => "parity",
        };
        print::line(format_args!(
            "      shard {index} ({kind})  {}",
            server_text(servers, place.server)
        ));
    }
}
