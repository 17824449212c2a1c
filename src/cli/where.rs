//! `okapifs where`: shows which servers store a file's data.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::bail;

use okapifs_config::find;
use okapifs_protocol::types::{Extent, Ino, StripeId, StripeRecord};
use okapifs_protocol::wire::admin::ServerStatus;
use okapifs_text::print;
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
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    for file in &arguments.files {
        let metadata = metadata(file)?;
        if !metadata.is_file() {
            bail!("{} is not a regular file, so it has no extents", file.display());
        }
        let cluster = find::cluster_of(file, cluster)?;
        admin::block_on(show(&cluster, file, find::inode_of(file)?))?;
    }
    Ok(())
}

async fn show(cluster: &find::Cluster, file: &Path, ino: Ino) -> anyhow::Result<()> {
    let admin = Admin::connect(cluster).await?;
    let servers = admin.status().await?.servers;
    let first = slice(&admin, file, ino, 0).await?;
    print::line(format_args!(
        "{}: inode {ino}, {} ({} stored), version {}",
        file.display(),
        print::bytes(first.attr.size),
        print::bytes(first.attr.stored),
        first.attr.dv
    ));
    let mut shown = BTreeSet::new();
    slices(&admin, file, ino, |part| {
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
