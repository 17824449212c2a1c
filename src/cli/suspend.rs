//! `okapifs suspend`: a machine that sleeps keeps nobody waiting.

use std::thread;

use anyhow::Context;

use super::mounts::flush_status::{FlushWaiter, Occasion};

/// Prepare all mounts of this machine for its sleep; okapifs-sleep.service does so.
///
/// They write what is unsaved and give back what they hold, and a lent server says goodbye. Programs may go on using them.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// It is awake again: a lent server comes back.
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
