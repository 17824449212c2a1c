//! `okapifs restore`: getting a file back.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use super::node::process::{asked_to_end, serving_runtime};
use super::text::{print, when};
use crate::env::clock::local;
use crate::env::system::beneath::Dir;
use crate::past::{self, Progress, Watcher, When};

/// Bring back what was removed, or the version of a file before the last change.
///
/// Without --at, what was removed comes back as the latest snapshot shows it, and a file that is there becomes what it was before. It needs
/// no administrator: who could read the old version can have it back. Nothing newer is lost: a file that is replaced can be restored
/// itself. To have files back in a directory that is still there, give --at; it gets what is gone, and newer files in it stay.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Files and directories on a mount.
    #[arg(required = true)]
    paths: Vec<PathBuf>,

    /// As they were at that time: 14:05, yesterday, "2 hours ago", "2026-12-20 18:00" (local time).
    #[arg(long, value_name = "WHEN", value_parser = when::parse)]
    at: Option<SystemTime>,

    /// As that snapshot shows them (`ls .snapshot`).
    #[arg(long, value_name = "NAME", conflicts_with = "at")]
    snapshot: Option<String>,

    /// Print JSON (described in docs/snapshots.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    if let Some(at) = arguments.at {
        print::note(format_args!("as of {}", local(at)));
    }
    let is_ended = Arc::new(AtomicBool::new(false));
    let runtime = serving_runtime()?;
    let _inside = runtime.enter();
    drop(tokio::spawn({
        let is_ended = Arc::clone(&is_ended);
        async move {
            // If signals cannot be caught they end this process at once.
            let asked = asked_to_end().await;
            is_ended.store(asked.is_ok(), Ordering::Relaxed);
        }
    }));
    let snapshot = arguments.snapshot.as_deref().map(When::Snapshot);
    let when = arguments.at.map(When::At).or(snapshot).unwrap_or(When::Before);
    let mut all = Vec::new();
    // What has come back before a failure is told, too.
    let ended = arguments.paths.iter().try_for_each(|path| {
        let bar = print::progress(0, "copying");
        let progress = |progress| match progress {
            Progress::Waiting => print::note(progress),
            Progress::Reading(_) => bar.set_message(progress.to_string()),
            Progress::Copied { done, all } => {
                bar.set_message("copying");
                bar.set_length(all as u64);
                bar.set_position(done as u64);
            }
        };
        let watcher = Watcher { progress: &progress, is_ended: &is_ended };
        let restored = past::restore(&std::path::absolute(path)?, when, &Dir::open, watcher);
        bar.finish_and_clear();
        match restored {
            // Of `*.jpg` some are as they were then.
            Err(same @ past::Error::Unchanged(_)) if arguments.at.is_some() => print::note(same),
            restored if arguments.json => all.push(restored?.json()),
            restored => print::line(restored?),
        }
        Ok(())
    });
    if arguments.json {
        print::line(serde_json::to_string_pretty(&all)?);
    }
    ended
}
