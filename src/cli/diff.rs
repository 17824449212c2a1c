//! `okapifs diff`: lists what changed in a directory between two snapshots.

use std::collections::BTreeSet;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, bail, ensure};
use serde_json::{Value, json};

use okapifs_config::find;
use okapifs_protocol::types::FileKind;
use okapifs_protocol::wire::survey::Difference;
use okapifs_runtime::clock::timestamp;
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::path::{self, quoted};
use okapifs_text::{print, when};
use okapifs_tools::survey::diff::{self, Change, Diff, Renames, What};
use okapifs_tools::survey::view::View;
use okapifs_tools::survey::{Tree, Volume, moment};

/// List the files that were created, changed, renamed or removed.
///
/// The time that this takes depends on what changed, not on the size of the tree. Paths are
/// relative to DIR. Only root can run this command.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// A directory on a mount.
    #[arg(default_value = ".")]
    dir: PathBuf,

    /// The earlier state: the name of a snapshot, or a time such as yesterday or "2 hours ago".
    #[arg(long, value_name = "NAME|WHEN")]
    from: String,

    /// The later state, if it is not the present.
    #[arg(long, value_name = "NAME|WHEN")]
    to: Option<String>,

    /// Print JSON, one object per line (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,

    /// Print only paths, each followed by a NUL byte, for rsync and rclone. Everything that a
    /// rename has moved is listed under its old and its new path.
    #[arg(short = '0', long, conflicts_with = "json")]
    null: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let tree = Tree::new(&Dir::open(&arguments.dir)?)?;
    // The present state also shows whether a volume has been idle since a given time.
    let present = tree.take_snapshot(&find::cluster_of(&arguments.dir, cluster)?, "diff")?.name;
    let volumes = tree.volumes()?;
    let mut from = view(&tree, &volumes, &arguments.from)?;
    let mut to = view(&tree, &volumes, arguments.to.as_ref().unwrap_or(&present))?;
    let op = |view: &View<'_>| view.own().map(|snapshot| snapshot.id.op);
    ensure!(op(&from) <= op(&to), "--from is later than --to: swap them");

    let status = print::Status::default();
    let renames = if arguments.null { Renames::SpellOut } else { Renames::Detect };
    let progress = |count: usize| status.show(format_args!("found {count} changes"));
    let Diff { changes, mut unknown, unlisted } =
        diff::compare((&mut from, &mut to), renames, &progress)?;
    // Only the volumes that are in the tree now can be read.
    unknown.extend(unlisted.into_iter().filter(|_| arguments.null));
    if arguments.to.is_some() {
        let mut present = view(&tree, &volumes, &present)?;
        unknown.extend(diff::compare((&mut to, &mut present), Renames::Detect, &|_| {})?.unlisted);
    }
    drop(status);
    let shown = changes.iter().filter(|change| !is_implied(change));
    if arguments.null {
        print::all(paths(&changes).into_iter().map(|path| [path, b"\0"].concat()))?;
    } else if arguments.json {
        print::all(shown.map(|change| format!("{}\n", json(change))))?;
    } else {
        print::all(shown.map(line))?;
    }
    if !unknown.is_empty() {
        let unknown = Vec::from_iter(unknown.iter().map(|path| quoted(path))).join(", ");
        bail!(
            "the list is incomplete, because no snapshot shows {unknown} at that time, or that volume has left since: choose a later time, or a name from `okapifs snapshot list`"
        );
    }
    Ok(())
}

/// Finds the view for the name of a snapshot, or else for a time.
fn view<'a>(tree: &'a Tree, volumes: &[Volume], wanted: &str) -> anyhow::Result<View<'a>> {
    if let Some(view) = moment::named(tree, volumes, wanted)? {
        return Ok(view);
    }
    let time = when::parse(wanted).map_err(|why| anyhow!(why)).with_context(|| {
        format!("there is no snapshot {wanted:?} (see `okapifs snapshot list`)")
    })?;
    let view = moment::at(tree, volumes, timestamp(time))?;
    if let Some(snapshot) = view.own().filter(|snapshot| snapshot.time < timestamp(time)) {
        let made = when::printed(snapshot.time.seconds);
        print::note(format_args!("{wanted}: the nearest earlier snapshot is from {made}"));
    }
    Ok(view)
}

/// Returns true for a directory whose entries changed, because those are listed themselves.
fn is_implied(change: &Change) -> bool {
    change.node.kind == FileKind::Directory && change.what == What::Changed(Difference::Content)
}

/// Returns the word for a change, its path, and the old path of a rename.
fn parts(change: &Change) -> (&'static str, &Path, Option<&Path>) {
    match &change.what {
        What::Created => ("created", &change.path, None),
        What::Changed(_) => ("changed", &change.path, None),
        What::Renamed { from } => ("renamed", &change.path, Some(from)),
        What::Removed { from } => ("removed", from, None),
    }
}

fn line(change: &Change) -> String {
    let slash = if change.node.kind == FileKind::Directory { "/" } else { "" };
    let (word, path, from) = parts(change);
    let from = from.map(|from| format!("{}{slash} -> ", quoted(from))).unwrap_or_default();
    format!("{word}  {from}{}{slash}\n", quoted(path))
}

fn json(change: &Change) -> Value {
    let (word, path, from) = parts(change);
    let kind = match change.node.kind {
        FileKind::Regular => "file",
        FileKind::Directory => "directory",
        FileKind::Symlink => "symlink",
        _ => "other",
    };
    let mut object = json!({ "change": word, "type": kind });
    path::insert(&mut object, "path", path);
    if let Some(from) = from {
        path::insert(&mut object, "from", from);
    }
    if let What::Changed(difference) = change.what {
        object["content"] = (difference == Difference::Content).into();
    }
    object
}

/// Returns each path once. The top is left out, because rsync would copy all files in it.
fn paths(changes: &[Change]) -> BTreeSet<&[u8]> {
    let all = changes.iter().map(|change| parts(change).1.as_os_str().as_bytes());
    all.filter(|path| !path.is_empty()).collect()
}
