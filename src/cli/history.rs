//! `okapifs history`: lists the versions of a file.

use std::path::{Path, PathBuf};

use serde_json::json;

use super::defaults;
use okapifs_runtime::clock::{local, timestamp};
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::print;
use okapifs_tools::restore::{self, Version, printable};

/// List the versions of a file, or the files deleted from a directory.
///
/// Use `okapifs restore` to restore them. Versions come from snapshots: `okapifs volume set DIR
/// --history 30d` turns on automatic snapshots, and `okapifs snapshot create` takes one now.
/// Automatic snapshots may miss a version that existed for less than ten seconds.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// A file or directory on a mount. It may have been deleted [default: the current directory if
    /// it is on a mount, or else the only mountpoint].
    path: Option<PathBuf>,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let path = &arguments.path.clone().map_or_else(defaults::directory, Ok)?;
    let versions = restore::versions(&std::path::absolute(path)?, &Dir::open)?;
    let is_there = versions.last().is_some_and(|version| version.snapshot.is_none());
    if is_there && versions.last().is_some_and(Version::is_directory) {
        return removed(path, arguments.json);
    }
    if arguments.json {
        let versions: Vec<_> = versions.iter().map(Version::json).collect();
        print::line(serde_json::to_string_pretty(&versions)?);
        return Ok(());
    }
    let heading = ["AS OF", "SIZE", "TO BE READ AT"].map(str::to_owned).to_vec();
    let row = |version: &Version| {
        let size =
            if version.is_directory() { "-".to_owned() } else { print::bytes(version.size()) };
        vec![local(version.since), size, printable(&version.path)]
    };
    print::table(&std::iter::once(heading).chain(versions.iter().map(row)).collect::<Vec<_>>());
    if is_there && versions.len() == 1 {
        return Ok(());
    }
    print::note(format_args!(
        "`okapifs restore {} --at \"TIME\"` brings back a version",
        printable(path)
    ));
    Ok(())
}

fn removed(dir: &Path, json: bool) -> anyhow::Result<()> {
    let removed = restore::removed_from(&std::path::absolute(dir)?, &Dir::open)?;
    for name in &removed.volumes {
        let name = printable(name.as_ref());
        print::note(format_args!(
            "the volume {name} is gone: it was deleted with its history, or moved"
        ));
    }
    let removed = removed.entries;
    if json {
        let removed: Vec<_> = removed
            .iter()
            .map(|(name, (place, snapshot))| {
                let path = place.dir.path_of(place.way(Some(snapshot)));
                json!({ "name": name.to_string_lossy(), "snapshot": snapshot.name, "seen": timestamp(snapshot.made).seconds, "path": path.to_string_lossy() })
            })
            .collect();
        print::line(serde_json::to_string_pretty(&removed)?);
        return Ok(());
    }
    if removed.is_empty() {
        print::note("no snapshot shows a file that has been deleted from this directory");
        return Ok(());
    }
    let heading = ["GONE", "LAST SEEN"].map(str::to_owned).to_vec();
    let rows =
        removed.iter().map(|(name, (_, seen))| vec![printable(name.as_ref()), local(seen.made)]);
    print::table(&std::iter::once(heading).chain(rows).collect::<Vec<_>>());
    print::note(format_args!("`okapifs restore {}/NAME` brings one back", dir.display()));
    Ok(())
}
