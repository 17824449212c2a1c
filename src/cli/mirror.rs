//! `okapifs mirror`: keeps a plain copy of a directory in another filesystem.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use okapifs_config::find::{self, Cluster};
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{MirrorEntry, MirrorsFile};
use okapifs_node::mirrors::reschedule;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_text::path::quoted;
use okapifs_text::{duration, print, when};
use okapifs_tools::mirror::{self, Job};

/// Keep a plain copy of a directory on another disk, share or cluster.
///
/// Each run copies a snapshot, and reads only what changed since the last run. It can be
/// interrupted at any time. Files that it replaces or removes stay in
/// DESTINATION/.okapifs-mirror/replaced for seven days, as space allows. To restore, copy the files
/// back. Only root can run this command.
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
    refuse_remote(destination)?;
    let job = Job {
        source: absolute(source)?,
        destination: absolute(destination)?,
        cluster: chosen,
        every_s: arguments.every.or(arguments.scheduled),
        is_scheduled: arguments.scheduled.is_some(),
        verify: arguments.verify,
        in_place: arguments.in_place,
        new_source: arguments.new_source,
        new_destination: arguments.new_destination,
        accepted: &|_| Ok(()),
    };
    match arguments.every {
        None => once(&job),
        Some(0) => unschedule(&job),
        Some(every_s) => schedule(job, every_s),
    }
}

/// Refuses the `host:path` of rsync and rclone, which would name a new local directory.
fn refuse_remote(destination: &Path) -> anyhow::Result<()> {
    let first = destination.iter().next().unwrap_or_default();
    let is_remote =
        first.as_encoded_bytes().contains(&b':') || first.as_encoded_bytes().starts_with(br"\\");
    ensure!(
        !is_remote || mirror::exists(destination),
        "{} looks like a remote place: mount the share (with NFS, SMB or sshfs) and name a directory in it, or begin a local path with ./",
        quoted(destination)
    );
    Ok(())
}

/// Makes the first run, and has the agent or else this command repeat it.
fn schedule(job: Job<'_>, every_s: u64) -> anyhow::Result<()> {
    let (source, destination) = (job.source.clone(), job.destination.clone());
    let entry = MirrorEntry { source, destination, every_s, in_place: job.in_place };
    let node = node_of(&job.any_cluster()?);
    if let Some(node) = &node {
        MirrorsFile::load_or_empty(node.root())?.add(&entry)?;
    }
    let accepted = |recorded: &Path| {
        let is_replaced = |path: &Path| path == recorded || path == entry.destination;
        let by = match &node {
            Some(node) => reschedule(node, is_replaced, Some(&entry)).map(|_| "the agent")?,
            None => "this machine has no agent, so this command",
        };
        print::note(format_args!("{by} repeats this every {}", duration::exact(every_s)));
        Ok(())
    };
    let (job, began) = (Job { accepted: &accepted, ..job }, Instant::now());
    once(&job)?;
    if node.is_none() {
        let (verify, new_source, new_destination, is_scheduled) = (false, false, false, true);
        let job =
            Job { verify, new_source, new_destination, is_scheduled, accepted: &|_| Ok(()), ..job };
        repeat(&job, began, Duration::from_secs(every_s));
    }
    Ok(())
}

fn unschedule(job: &Job<'_>) -> anyhow::Result<()> {
    let (cluster, shown) = (job.any_cluster()?, quoted(&job.destination));
    let had_entry = remove_entry(&cluster, &shown)?;
    let (had_entry, had_period) = match mirror::unschedule(&cluster, &job.destination)? {
        Some(known) => {
            (remove_entry(&cluster, &known.destination)? || had_entry, known.every_s > 0)
        }
        None if had_entry => (true, false),
        None => bail!("this machine has no mirror at {shown}: `okapifs status` lists all mirrors"),
    };
    print::line(match (had_entry, had_period) {
        (true, _) => format!("{shown} is no longer updated"),
        (false, true) => format!("{shown} is no longer watched: stop any command that repeats it"),
        (false, false) => format!("{shown} has no schedule"),
    });
    Ok(())
}

/// Takes a quoted destination off this machine's schedule. Returns true if it was on it.
fn remove_entry(cluster: &Cluster, destination: &str) -> anyhow::Result<bool> {
    let is_meant = |path: &Path| quoted(&PathBuf::from_iter(path)) == destination;
    node_of(cluster).map_or(Ok(false), |node| reschedule(&node, is_meant, None))
}

/// Makes one run, and prints its result.
fn once(job: &Job<'_>) -> anyhow::Result<()> {
    let status = print::Status::default();
    let report = mirror::run(job, &|line| status.show(line))?;
    drop(status);
    let now = when::printed(SystemClock::new().now().seconds);
    let result = if report.lacks_writes { "has all saved data" } else { "is up to date" };
    print::line(format_args!("{now}  {} {result}; {report}", quoted(&job.destination)));
    ensure!(!report.lacks_writes, "the copy may lack unsaved writes: the lines above say whose");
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
    if mirror.every_s > 0 && !(is_own && remove_entry(&cluster, destination)?) {
        print::note(format_args!(
            "if {host} still runs, end the schedule there: okapifs mirror {} {destination} --every off",
            mirror.source
        ));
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
