//! `okapifs mirror`: keeps a plain copy of a directory in another filesystem.

use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::{Context, bail, ensure};

use okapifs_config::find::{self, Cluster};
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{MirrorEntry, MirrorsFile};
use okapifs_node::mirrors::reschedule;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_text::duration::DAY_S;
use okapifs_text::path::quoted;
use okapifs_text::time_of_day::TimeOfDay;
use okapifs_text::{duration, print, when};
use okapifs_tools::mirror::{self, Job, Report, Restore};

/// Keep a plain copy of a directory on another disk, share or cluster.
///
/// Each run copies a snapshot, and reads only what changed since the last run. It can be
/// interrupted at any time. Files that it replaces or removes stay in
/// DESTINATION/.okapifs-mirror/replaced for seven days, as space allows. --restore brings
/// the files and volumes back. Only root can run this command.
#[derive(clap::Args, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "they are the command's flags")]
#[command(
    override_usage = "okapifs mirror [OPTIONS] <SOURCE> <DESTINATION>\n       okapifs mirror --restore <MIRROR> <DIRECTORY>\n       okapifs mirror --forget <ID>"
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

    /// Like --every, at this time of day in the machine's time zone: 02:00. A missed run is made
    /// up. The runs are daily, unless --every gives more days.
    #[arg(long, value_name = "TIME")]
    at: Option<TimeOfDay>,

    /// Leave out this path in SOURCE, with everything below it. Repeat the option for more paths.
    /// Later runs keep the list, until one gives another.
    #[arg(long, value_name = "PATH")]
    exclude: Vec<PathBuf>,

    /// Empty the list of --exclude.
    #[arg(long, conflicts_with = "exclude")]
    exclude_nothing: bool,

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

    /// Restore the mirror in the first directory into the second, which is a new or empty one on a
    /// mount, with its volumes and quotas. If that is interrupted, repeat the command.
    #[arg(long, conflicts_with_all = [
        "every", "at", "exclude_nothing", "verify", "in_place", "new_destination", "new_source",
    ])]
    restore: bool,

    /// Print a line of JSON for each run (described in docs/reference/mirrors.md).
    #[arg(long)]
    json: bool,

    /// Stop tracking the mirror with this ID from `okapifs status`. Its files stay.
    #[arg(long, value_name = "ID", value_parser = id, conflicts_with_all = [
        "source", "every", "at", "exclude", "exclude_nothing", "verify", "restore", "json",
    ])]
    forget: Option<u32>,

    /// The interval at which the agent starts this command, in seconds.
    #[arg(long, hide = true, conflicts_with_all = ["every", "at"])]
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
    let Arguments { at, json, ref exclude, .. } = *arguments;
    if arguments.restore {
        let (mirror, directory) = (absolute(source)?, absolute(destination)?);
        return restore(&Restore { mirror, directory, cluster: chosen, exclude }, json);
    }
    refuse_remote(destination)?;
    let every = arguments.every.or(at.map(|_| DAY_S));
    let job = Job {
        source: absolute(source)?,
        destination: absolute(destination)?,
        cluster: chosen,
        every_s: every.or(arguments.scheduled),
        is_scheduled: arguments.scheduled.is_some(),
        exclude: (arguments.exclude_nothing || !exclude.is_empty()).then_some(exclude),
        scheduled_exclude: None,
        verify: arguments.verify,
        in_place: arguments.in_place,
        new_source: arguments.new_source,
        new_destination: arguments.new_destination,
        accepted: &|_, _| Ok(()),
    };
    if every == Some(0) {
        ensure!(
            at.is_none() && job.exclude.is_none() && !json,
            "`--every off` makes no run: omit --at, --exclude and --json"
        );
        return unschedule(&job);
    }
    // The run itself reports a missing cluster.
    let node = job.any_cluster().ok().and_then(|cluster| node_of(&cluster));
    let entry =
        node.as_ref().and_then(|it| MirrorsFile::entry(it.root(), |at| at == job.destination));
    let job = Job { scheduled_exclude: entry.as_ref().map(|it| it.exclude.as_slice()), ..job };
    match every {
        None => once_beside_schedule(job, node.as_ref(), json),
        Some(every_s) => schedule(job, node.as_ref(), (every_s, at), json),
    }
}

fn restore(restore: &Restore<'_>, json: bool) -> anyhow::Result<()> {
    let status = print::Status::default();
    let report = restore.run(&|line| status.show(line))?;
    drop(status);
    print_result(report, &restore.directory, "is restored", json)?;
    print::note(
        "to continue this mirror from the restored files, add --new-source to its next run",
    );
    Ok(())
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

/// Makes one run. A schedule takes over its new exclusions, and would otherwise undo them.
fn once_beside_schedule(job: Job<'_>, node: Option<&NodeDir>, json: bool) -> anyhow::Result<()> {
    let (destination, is_changed) = (job.destination.clone(), job.exclude.is_some());
    let accepted = |recorded: &Path, exclude| {
        let is_meant = |path: &Path| path == recorded || path == destination;
        if let Some(node) = node.filter(|_| is_changed)
            && let Some(entry) = MirrorsFile::entry(node.root(), is_meant)
        {
            reschedule(node, is_meant, Some(&MirrorEntry { exclude, ..entry }))?;
        }
        Ok(())
    };
    once(&Job { accepted: &accepted, ..job }, json)
}

/// Makes the first run, and has the agent or else this command repeat it.
fn schedule(
    job: Job<'_>,
    node: Option<&NodeDir>,
    (every_s, at): (u64, Option<TimeOfDay>),
    json: bool,
) -> anyhow::Result<()> {
    let (source, destination) = (job.source.clone(), job.destination.clone());
    let exclude = job.exclude.unwrap_or_default().to_vec();
    let entry = MirrorEntry { source, destination, every_s, at, exclude, in_place: job.in_place };
    ensure!(
        at.is_none() || every_s.is_multiple_of(DAY_S),
        "--at needs a period of whole days: omit --every, or give one such as 7d"
    );
    if let Some(node) = node {
        MirrorsFile::load_or_empty(node.root())?.add(&entry)?;
    }
    let accepted = |recorded: &Path, exclude| {
        let is_replaced = |path: &Path| path == recorded || path == entry.destination;
        let entry = MirrorEntry { exclude, ..entry.clone() };
        let by = match node {
            Some(node) => reschedule(node, is_replaced, Some(&entry)).map(|_| "the agent")?,
            None => "this machine has no agent, so this command",
        };
        let period = if every_s == DAY_S { "day".to_owned() } else { duration::exact(every_s) };
        let time = at.map(|at| format!(" at {at}")).unwrap_or_default();
        print::note(format_args!("{by} repeats this every {period}{time}"));
        Ok(())
    };
    let (job, began) = (Job { accepted: &accepted, ..job }, (Instant::now(), now()));
    once(&job, json)?;
    if node.is_none() {
        let (verify, new_source, new_destination, is_scheduled) = (false, false, false, true);
        let job = Job { verify, new_source, new_destination, is_scheduled, ..job };
        repeat(&Job { accepted: &|_, _| Ok(()), ..job }, &entry, began, json);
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
fn once(job: &Job<'_>, json: bool) -> anyhow::Result<()> {
    let status = print::Status::default();
    let report = mirror::run(job, &|line| status.show(line))?;
    drop(status);
    let result = if report.lacks_writes { "has all saved data" } else { "is up to date" };
    print_result(report, &job.destination, result, json)
}

fn print_result(report: Report, place: &Path, result: &str, json: bool) -> anyhow::Result<()> {
    if json {
        print::line(report.json(place, now()));
    } else if report.error.is_none() {
        print::line(format_args!("{}  {} {result}; {report}", when::printed(now()), quoted(place)));
    }
    report.error.map_or(Ok(()), Err)?;
    ensure!(!report.lacks_writes, "the copy may lack unsaved writes: the lines above say whose");
    Ok(())
}

/// `began` is the start of the last run, by both clocks.
fn repeat(job: &Job<'_>, entry: &MirrorEntry, mut began: (Instant, i64), json: bool) -> ! {
    loop {
        match entry.at {
            None => sleep(Duration::from_secs(entry.every_s).saturating_sub(began.0.elapsed())),
            Some(at) => {
                while !at.is_due(began.1, now(), entry.every_s) {
                    sleep(Duration::from_secs(1));
                }
            }
        }
        began = (Instant::now(), now());
        if let Err(error) = once(job, json) {
            print::error(&error);
        }
    }
}

fn now() -> i64 {
    SystemClock::new().now().seconds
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
