//! Builds the main cluster: three monitors, and four servers with 2+1.
//!
//! Its large shards are sparse files of zeros, which are written directly to the disks of stopped
//! servers ([`fill`](crate::fill)). The packed stripes and the random data go through a mount.

use std::fs::File;
use std::io::Write;

use anyhow::Context;
use okapifs_protocol::types::Width;
use rustix::fs::{FallocateFlags, fallocate};

use crate::bench::Bench;
use crate::cluster::{Cluster, MOUNT};
use crate::common::driver::server;
use crate::disk::Disk;
use crate::fill::{Filler, Shard};

pub(super) const SERVERS: usize = 4;
const WIDTH: Width = Width { data: 2, parity: 1 };
const RANDOM_MIB_MAX: u64 = 256;

pub(super) fn run(Bench { cluster, stripes, .. }: &mut Bench<'_>) -> anyhow::Result<()> {
    cluster.run(&format!("okapifs up cluster --detach --monitors 3 --servers {SERVERS}"))?;
    let status = cluster.status()?;
    cluster.run("okapifs down cluster")?;
    let mut ids = Vec::new();
    for name in cluster.members("server-")? {
        let (image, home) = (cluster.dir.join(format!("{name}.img")), cluster.root().join(&name));
        cluster.disks.push(Disk::create(image, home, *stripes)?);
        ids.push(server(&status, &name)?["id"].as_u64().context("a server has no ID")?);
    }

    cluster.start_all("monitor-")?;
    let deliver = |shard: Shard<'_>| {
        let disk = ids.iter().position(|id| *id == shard.server.id.0);
        write(&cluster.disks[disk.context("a shard is for an unknown server")?], &shard)
    };
    tokio::runtime::Runtime::new()?.block_on(async {
        let mut filler = Filler::open(&cluster.root(), WIDTH, &deliver).await?;
        filler.add_files(*stripes).await.context("adding the files")?;
        println!("{stripes:>9} adding the disk image");
        filler.add_image(*stripes).await.context("adding the disk image")?;
        filler.close().await.context("closing the session")
    })?;

    cluster.start_all("server-")?;
    cluster.wait_until_whole()?;
    cluster.start(MOUNT)?;
    // Small runs get less random data, so that comparing it does not take most of their time.
    let random_mib = (*stripes / 400).clamp(8, RANDOM_MIB_MAX);
    for line in [
        "mkdir mnt/small",
        "dd if=/dev/urandom of=mnt/small/file bs=8k count=1",
        &format!("dd if=/dev/urandom of=mnt/packed bs=8k count={} oflag=dsync", *stripes / 100),
        &format!("dd if=/dev/urandom of=random bs=1M count={random_mib}"),
        "dd if=random of=mnt/random bs=1M conv=fsync",
        "okapifs volume set mnt --history 30d",
    ] {
        cluster.run(line)?;
    }
    Ok(())
}

/// Restarts the processes that a step has left stopped, and checks the random data on a new mount.
pub(super) fn restore_and_compare(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.start_all("monitor-")?;
    cluster.start_all("server-")?;
    cluster.wait_until_whole()?;
    cluster.remount()?;
    cluster.run("cmp random mnt/random").map(drop)
}

fn write(disk: &Disk, Shard { id, head, data_bytes, .. }: &Shard<'_>) -> anyhow::Result<()> {
    let (stripe, index) = (id.stripe.0, id.index.0);
    let path = format!("shards/{:02x}/{stripe:016x}-{index:02x}.shard", stripe >> 8 & 0xff);
    let mut file = File::create_new(disk.home.join(path))?;
    // A delayed allocation would leave a gap for the data after each head. The filesystem below the
    // disk's image would reserve space for those gaps, and run out of it.
    fallocate(&file, FallocateFlags::empty(), 0, head.len() as u64)?;
    file.write_all(head)?;
    Ok(file.set_len(head.len() as u64 + u64::from(*data_bytes))?)
}
