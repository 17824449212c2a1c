//! `okapifs mirror`: keeps a plain copy of a directory in another filesystem.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;

use crate::config::MirrorEntry;
use crate::config::find::{self, Cluster};
use crate::config::node_dir::NodeDir;
use crate::env::clock::{Clock, SystemClock};
use crate::mirror::{self, Job};
use crate::node::mirrors::reschedule;
use crate::text::path::quoted;
use crate::text::{duration, print, when};

/// Keep a plain copy of a directory on another disk, share or cluster.
///
/// Each run copies a snapshot, and reads only what changed since the last run. It can be interrupted
/// at any time. Files that it replaces or removes stay in DESTINATION/.okapifs-mirror/replaced for
/// seven days, as space allows. To restore, copy the files back. Only root can run this command.
#[derive(clap::Args, Debug)]
#[command(
    override_usage = "okapifs mirror [OPTIONS] <SOURCE> <DESTINATION>\n       okapifs mirror --forget <ID>"
)]
pub(super) struct Arguments {
    /// A directory on a mount. The volumes below it are included.
    #[arg(required_unless_present = "forget")]
    source: Option<PathBuf>,

    /// A new or empty directory, or the one from an earlier run.
    #[arg(required_unless_present = "forget")]
    destination: Option<PathBuf>,

    /// Run now, and then have this machine's agent repeat it at this interval: 15m, 1h, 1d. `off`
    /// ends that. On a machine without an agent, the command itself keeps running.
    #[arg(long, value_name = "TIME", value_parser = duration::seconds)]
    every: Option<u64>,

    /// Compare the content of every file, and repair those that differ.
    #[arg(long)]
    verify: bool,

    /// Write only the changed blocks of a file, into its existing copy. This saves space for disk
    /// images, but keeps no old version, and an interrupted run leaves the copy half changed.
    #[arg(long)]
    in_place: bool,

    /// Start a new mirror although DESTINATION looks like a disk that is not mounted.
    #[arg(long)]
    new_destination: bool,

    /// Go on although SOURCE is not the directory that was mirrored, or its cluster was recovered.
    #[arg(long)]
    new_source: bool,

    /// Stop tracking the mirror with this ID from `okapifs status`. Its files stay.
    #[arg(long, value_name = "ID", value_parser = id, conflicts_with_all = ["source", "every", "verify"])]
    forget: Option<u32>,

    /// The interval at which the agent starts this command, in seconds.
    #[arg(long, hide = true, conflicts_with = "every")]
    scheduled: Option<u64>,
}

fn id(text: &str) -> Result<u32, String> {
    u32::from_str_radix(text, 16)
        .map_err(|_| "`okapifs status` lists the IDs of the mirrors".to_owned())
}

pub(super) fn run(arguments: &Arguments, chosen: Option<&str>) -> anyhow::Result<()> {
    let (Some(source), Some(destination)) = (&arguments.source, &arguments.destination) else {
        return forget(arguments.forget.expect("clap requires paths or an ID"), chosen);
    };
    let (source, destination) = (absolute(source)?, absolute(destination)?);
    let schedule = |entry: Option<MirrorEntry>| {
        let node = node_of(&find::cluster_of(&source, chosen)?);
        node.map(|node| reschedule(&node, |path| path == destination, entry)).transpose()
    };
    if arguments.every == Some(0) {
        schedule(None)?;
        mirror::unschedule(&find::cluster_of(&source, chosen)?, &destination)?;
        print::line(format_args!("{} is no longer updated", quoted(&destination)));
        return Ok(());
    }
    let accepted = || {
        let Some(every_s) = arguments.every else { return Ok(()) };
        let (source, destination, in_place) =
            (source.clone(), destination.clone(), arguments.in_place);
        let by = schedule(Some(MirrorEntry { source, destination, every_s, in_place }))?;
        let by = by.map_or("this machine has no agent, so this command", |()| "the agent");
        print::note(format_args!("{by} repeats this every {}", print::seconds(every_s)));
        Ok(())
    };
    let job = Job {
        source: source.clone(),
        destination: destination.clone(),
        cluster: chosen,
        every_s: arguments.every.or(arguments.scheduled),
        verify: arguments.verify,
        in_place: arguments.in_place,
        new_source: arguments.new_source,
        new_destination: arguments.new_destination,
        accepted: &accepted,
    };
    let began = Instant::now();
    once(&job)?;
    match arguments.every {
        Some(every_s) if node_of(&find::cluster_of(&source, chosen)?).is_none() => {
            let (verify, new_source, new_destination) = (false, false, false);
            let job = Job { verify, new_source, new_destination, accepted: &|| Ok(()), ..job };
            repeat(&job, began, Duration::from_secs(every_s))
        }
        _ => Ok(()),
    }
}

/// Makes one run, and prints its result.
fn once(job: &Job<'_>) -> anyhow::Result<()> {
    let status = print::Status::new();
    let report = mirror::run(job, &|line| status.show(line))?;
    drop(status);
    let now = when::printed(SystemClock::new().now().seconds);
    print::line(format_args!("{now}  {} is up to date; {report}", quoted(&job.destination)));
    Ok(())
}

fn repeat(job: &Job<'_>, mut began: Instant, period: Duration) -> ! {
    loop {
        std::thread::sleep(period.saturating_sub(began.elapsed()));
        began = Instant::now();
        if let Err(error) = once(job) {
            print::error(&error);
        }
    }
}

fn forget(id: u32, chosen: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(chosen)?;
    let (mirror, is_own) = mirror::forget(&cluster, id)?;
    let (host, destination) = (&mirror.host, &mirror.destination);
    match node_of(&cluster).filter(|_| is_own) {
        _ if mirror.every_s == 0 => {}
        Some(node) => reschedule(&node, |path| quoted(path) == *destination, None)?,
        None => print::note(format_args!(
            "if {host} still runs, end the schedule there: okapifs mirror {} {destination} --every off",
            mirror.source
        )),
    }
    print::line(format_args!("forgot the mirror at {host}:{destination}; its files stay"));
    Ok(())
}

/// Returns the node that a client configuration belongs to, if it has an agent.
fn node_of(cluster: &Cluster) -> Option<NodeDir> {
    NodeDir::new(cluster.config_dir.parent()?).ok().filter(NodeDir::has_agent)
}

/// Returns a path from the root, without a slash at its end.
fn absolute(path: &Path) -> anyhow::Result<PathBuf> {
    let path = std::path::absolute(path)
        .with_context(|| format!("{} is not a usable path", quoted(path)))?;
    Ok(path.components().collect())
}
