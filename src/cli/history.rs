//! `okapifs history`: lists the versions of a file, or deleted files.

use std::path::{Path, PathBuf};

use anyhow::ensure;
use serde_json::{Value, json};

use super::defaults;
use okapifs_protocol::wire::admin::counted;
use okapifs_runtime::clock::{local, timestamp};
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::path::{self, for_shell};
use okapifs_text::print;
use okapifs_tools::restore::{self, Snapshot, Version, printable};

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

    /// List the deleted files of the whole tree that you may read, including the files of deleted
    /// directories and nested volumes. Files that were only moved are left out.
    #[arg(short, long)]
    recursive: bool,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let path = &arguments.path.clone().map_or_else(defaults::directory, Ok)?;
    if arguments.recursive {
        return deleted_below(path, arguments.json);
    }
    let versions = restore::versions(&std::path::absolute(path)?, &Dir::open)?;
    let is_there = versions.last().is_some_and(|version| version.snapshot.is_none());
    if is_there && versions.last().is_some_and(Version::is_directory) {
        return removed(path, arguments.json);
    }
    if arguments.json {
        return print::json(Value::from_iter(versions.iter().map(Version::json)));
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
        for_shell(path)
    ));
    Ok(())
}

fn removed(dir: &Path, json: bool) -> anyhow::Result<()> {
    let removed = restore::removed_from(&std::path::absolute(dir)?, &Dir::open)?;
    removed.volumes.iter().for_each(|name| note_volume(name.as_ref()));
    let removed = removed.entries;
    if json {
        return print::json(Value::from_iter(removed.iter().map(|(name, (place, snapshot))| {
            object(name.as_ref(), snapshot, &place.dir.path_of(place.way(Some(snapshot))))
        })));
    }
    if removed.is_empty() {
        print::note("no snapshot shows a file that has been deleted from this directory");
        return Ok(());
    }
    let heading = ["GONE", "LAST SEEN"].map(str::to_owned).to_vec();
    let rows =
        removed.iter().map(|(name, (_, seen))| vec![printable(name.as_ref()), local(seen.made)]);
    print::table(&std::iter::once(heading).chain(rows).collect::<Vec<_>>());
    print::note(format_args!("`okapifs restore {}/NAME` brings one back", for_shell(dir)));
    Ok(())
}

fn deleted_below(dir: &Path, json: bool) -> anyhow::Result<()> {
    let whole = if dir.is_dir() { dir.canonicalize()? } else { std::path::absolute(dir)? };
    ensure!(
        whole.is_dir() || restore::versions(&whole, &Dir::open)?.iter().any(Version::is_directory),
        "{} is not a directory: omit -r to list its versions",
        printable(dir)
    );
    let status = print::Status::default();
    let progress = |count| status.show(format_args!("searched {count} directories"));
    let deleted = restore::deleted_below(&whole, &progress)?;
    drop(status);
    deleted.volumes.iter().for_each(|below| note_volume(&dir.join(below)));
    if json {
        print::json(Value::from_iter(deleted.entries.iter().map(|(below, seen)| {
            let mut object = object(below, &seen.snapshot, &seen.path);
            object["directory"] = seen.is_directory.into();
            object
        })))?;
    } else if !deleted.entries.is_empty() {
        let mut rows = vec![["LAST SEEN", "PATH"].map(str::to_owned).to_vec()];
        rows.extend(deleted.entries.iter().map(|(below, seen)| {
            let slash = if seen.is_directory { "/" } else { "" };
            vec![local(seen.snapshot.made), for_shell(&dir.join(below)) + slash]
        }));
        print::table(&rows);
        print::note("`okapifs restore PATH` brings one back");
    } else if deleted.failures.is_empty() {
        print::note("no snapshot that you may read shows a file that was deleted from this tree");
    }
    deleted.failures.iter().for_each(print::note);
    ensure!(
        deleted.failures.is_empty(),
        "the list is incomplete because of {} above: see `okapifs status`, and run the command again",
        counted(deleted.failures.len() as u64, "error")
    );
    Ok(())
}

fn note_volume(path: &Path) {
    let path = printable(path);
    print::note(format_args!(
        "the volume {path} is gone: it was deleted with its history, or moved"
    ));
}

/// Returns the JSON object of a deleted file that can be read at `path`.
fn object(name: &Path, snapshot: &Snapshot, path: &Path) -> Value {
    let mut object = json!({ "snapshot": snapshot.name, "seen": timestamp(snapshot.made).seconds });
    path::insert(&mut object, "name", name);
    path::insert(&mut object, "path", path);
    object
}
