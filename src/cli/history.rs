//! `okapifs history`: the versions of a file.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::text::print;
use crate::env::clock::{local, timestamp};
use crate::env::system::beneath::Dir;
use crate::past::{self, Place, Version};

/// Show the versions of a file that can be had back, or what is gone from a directory.
///
/// `okapifs restore` brings them back. There are as many as snapshots show: `okapifs volume set DIR --history 30d` has some made by
/// themselves, `okapifs snapshot create` makes one.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// A file or directory on a mount; it may be gone.
    path: PathBuf,

    /// Print JSON (described in docs/snapshots.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let path = &arguments.path;
    let (_, versions) = Place::with_versions(&std::path::absolute(path)?, &Dir::open)?;
    let is_there = versions.last().is_some_and(|version| version.snapshot.is_none());
    if is_there && versions.last().is_some_and(|version| version.is_directory) {
        return removed(path, arguments.json);
    }
    if arguments.json {
        let versions: Vec<_> = versions.iter().map(Version::json).collect();
        print::line(serde_json::to_string_pretty(&versions)?);
        return Ok(());
    }
    let heading = ["AS OF", "SIZE", "TO BE READ AT"].map(str::to_owned).to_vec();
    let row = |version: &Version| {
        let size = if version.is_directory { "-".to_owned() } else { print::bytes(version.size) };
        // The time of a directory says nothing of what is in its files.
        let snapshot = version.snapshot.as_ref().filter(|_| version.is_directory);
        vec![
            local(snapshot.map_or(version.modified, |snapshot| snapshot.made)),
            size,
            version.path.display().to_string(),
        ]
    };
    print::table(&std::iter::once(heading).chain(versions.iter().map(row)).collect::<Vec<_>>());
    if is_there && versions.len() == 1 {
        return Ok(());
    }
    let what = if is_there { "the one before the last" } else { "the last one" };
    print::note(format_args!("`okapifs restore {}` brings back {what}", path.display()));
    Ok(())
}

fn removed(dir: &Path, json: bool) -> anyhow::Result<()> {
    let removed = past::removed_from(&Dir::open(dir)?)?;
    if json {
        let removed: Vec<_> = removed
            .iter()
            .map(|(name, snapshot)| {
                let path = dir.join(snapshot.way_to(name));
                json!({ "name": name.to_string_lossy(), "snapshot": snapshot.name, "seen": timestamp(snapshot.made).seconds, "path": path.to_string_lossy() })
            })
            .collect();
        print::line(serde_json::to_string_pretty(&removed)?);
        return Ok(());
    }
    if removed.is_empty() {
        print::note("nothing is missing there that a snapshot shows");
        return Ok(());
    }
    let heading = ["GONE", "LAST SEEN"].map(str::to_owned).to_vec();
    let rows = removed
        .iter()
        .map(|(name, snapshot)| vec![name.to_string_lossy().into_owned(), local(snapshot.made)]);
    print::table(&std::iter::once(heading).chain(rows).collect::<Vec<_>>());
    print::note(format_args!("`okapifs restore {}/NAME` brings one back", dir.display()));
    Ok(())
}
