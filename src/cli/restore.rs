//! `okapifs restore`: restores old versions of files and directories.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use anyhow::bail;

use okapifs_agent::daemon::{asked_to_end, serving_runtime};
use okapifs_config::find;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::admin::{Request, counted};
use okapifs_runtime::clock::local;
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::{print, when};
use okapifs_tools::admin;
use okapifs_tools::restore::{self, Job, Mode, Progress, Report, Undo, Watcher, When};

/// Restore deleted files or earlier versions, or roll a directory back.
///
/// Without --at, a deleted file or directory is restored to its last version. An existing file is
/// restored to the version before its most recent burst of writes. With --at, an existing directory
/// gets its missing files back; add --rollback to undo changes and remove newer files too.
///
/// A file or version that existed for less than ten seconds may be in no snapshot, and then cannot
/// be restored.
///
/// Any user who may read the old version can restore it, and a restore can itself be undone. If
/// some paths cannot be restored, the command restores the others, lists the failures, and exits
/// with status 1.
#[derive(clap::Args, Debug)]
#[command(group = clap::ArgGroup::new("when").args(["at", "snapshot"]))]
pub(super) struct Arguments {
    /// Files and directories on a mount.
    #[arg(required = true)]
    paths: Vec<PathBuf>,

    /// Restore the state at this time: 14:05, yesterday, "2 hours ago", "2026-12-20 18:00" (local
    /// time).
    #[arg(long, value_name = "WHEN", value_parser = parse_time)]
    at: Option<(String, SystemTime)>,

    /// Restore the state in this snapshot (`ls .snapshot`).
    #[arg(long, value_name = "NAME")]
    snapshot: Option<String>,

    /// Roll the whole tree back: revert changed files and remove newer ones. A snapshot of the
    /// current state is taken first.
    #[arg(long, requires = "when")]
    rollback: bool,

    /// List the changes without making them.
    #[arg(long, short = 'n')]
    dry_run: bool,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

/// Keeps the text too, because it may be the name of a snapshot.
fn parse_time(typed: &str) -> Result<(String, SystemTime), String> {
    Ok((typed.trim().to_owned(), when::parse(typed)?))
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    if let Some((_, at)) = arguments.at {
        print::note(format_args!("as of {}", local(at)));
    }
    let is_ended = Arc::new(AtomicBool::new(false));
    let runtime = serving_runtime()?;
    drop(runtime.spawn({
        let is_ended = Arc::clone(&is_ended);
        async move {
            // If the signals cannot be caught, they terminate this process at once.
            let asked = asked_to_end().await;
            is_ended.store(asked.is_ok(), Ordering::Relaxed);
        }
    }));
    let (mut undo, mut all, mut failed) = (Undo::default(), Vec::new(), 0);
    let mut ended = Ok(());
    // A directory comes before its files, and may bring them back. They then need no older version.
    let exists = |path: &Path| path.symlink_metadata().is_ok();
    let mut paths = Vec::from_iter(arguments.paths.iter().map(|path| (path, exists(path))));
    let missing = BTreeSet::from_iter(paths.iter().filter(|it| !it.1).map(|it| it.0.as_path()));
    paths.sort_by_key(|(path, _)| {
        path.ancestors().skip(1).filter(|it| missing.contains(it)).count()
    });
    for (path, _) in paths.into_iter().filter(|(path, existed)| *existed || !exists(path)) {
        match restore(&std::path::absolute(path)?, arguments, cluster, &mut undo, &is_ended) {
            Ok(report) => {
                failed += report.failures().count() as u64;
                report.failures().for_each(print::note);
                if arguments.json {
                    let mut json = report.json();
                    json["undo"] = undo.json();
                    all.push(json);
                } else {
                    report.planned().for_each(print::line);
                    print::line(report);
                }
            }
            Err(same @ restore::Error::UnchangedSince(_)) => print::note(same),
            Err(error)
                if arguments.paths.len() == 1 || matches!(error, restore::Error::Interrupted) =>
            {
                ended = Err(anyhow::anyhow!("{error}"));
                break;
            }
            Err(error) => {
                print::note(error);
                failed += 1;
            }
        }
    }
    if arguments.json {
        print::line(serde_json::to_string_pretty(&all)?);
    }
    undo.advice().into_iter().for_each(print::note);
    if ended.is_ok() && failed > 0 {
        bail!("{} could not be restored: the lines above say why", counted(failed, "path"));
    }
    ended
}

fn restore(
    path: &Path,
    arguments: &Arguments,
    cluster: Option<&str>,
    undo: &mut Undo,
    is_ended: &AtomicBool,
) -> Result<Report, restore::Error> {
    let snapshot = arguments.snapshot.as_deref().map(When::Snapshot);
    let at = arguments.at.as_ref().map(|(typed, at)| When::typed(typed, *at, path, &Dir::open));
    let when = at.or(snapshot).unwrap_or(When::Before);
    let mode = if arguments.rollback { Mode::Rollback } else { Mode::Missing };
    let status = print::Status::default();
    let progress = |progress: Progress| match progress {
        Progress::Waiting => print::note(progress),
        _ => status.show(progress),
    };
    let watcher = Watcher { progress: &progress, is_ended };
    let job = Job::new(path, (when, mode), &Dir::open, watcher)?;
    if arguments.dry_run {
        return Ok(job.dry_run());
    }
    let take = |directory: Ino, name: &str| {
        take_snapshot(path, cluster, directory, name).map_err(|error| format!("{error:#}"))
    };
    undo.secure(&job, &take, watcher)?;
    job.run(watcher)
}

/// Creates a snapshot of a volume in the cluster that `path` is on.
fn take_snapshot(
    path: &Path,
    cluster: Option<&str>,
    directory: Ino,
    name: &str,
) -> anyhow::Result<()> {
    let existing = path.ancestors().find(|above| above.is_dir() && !above.is_symlink());
    let cluster = find::cluster_of(existing.unwrap_or(path), cluster)?;
    let request = Request::CreateSnapshot { directory, name: name.to_owned() };
    admin::run(&cluster, async |admin| admin::snapshots::request(admin, request).await.map(drop))
}
