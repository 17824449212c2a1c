//! `okapifs suspend`: prepares mounts for system sleep, so that other clients do not have to wait
//! for this machine.

use std::thread;

use anyhow::Context;

use okapifs_mount::flush_status::{FlushWaiter, Occasion};

/// Prepare all mounts on this machine for system sleep.
///
/// okapifs-sleep.service runs this command. The mounts flush their buffered writes and release
/// their grants and leases, and a lent server tells the cluster that it is going offline. Programs
/// can keep using the mounts.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Resume after sleep, and bring a lent server back online.
    #[arg(long)]
    end: bool,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let occasion = if arguments.end { Occasion::Resume } else { Occasion::Suspend };
    let mounts = FlushWaiter::all().context("the mounts cannot be found: mount /proc")?;
    thread::scope(|scope| {
        let ask = |mount: FlushWaiter| scope.spawn(move || mount.until_safe(occasion));
        let asked: Vec<_> = mounts.into_iter().map(ask).collect();
        asked.into_iter().try_for_each(|asked| asked.join().expect("it only waits"))
    })
}
