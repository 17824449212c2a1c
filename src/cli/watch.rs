//! `okapifs watch`: prints the changes below a directory, or raises inotify events for them.

use std::path::{Path, PathBuf};
use std::time::Instant;

use serde_json::json;

use okapifs_protocol::wire::feed::{Change, Kind};
use okapifs_protocol::wire::path::joined;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_text::path::{self, quoted};
use okapifs_text::{print, when};
use okapifs_tools::watch::Watcher;
use okapifs_tools::watch::inotify::Notifier;

/// Follow the changes that any machine makes below a directory.
///
/// Prints the time, machine, kind and path of each change, or "changes were missed", for example
/// after a failover. It needs root.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// A directory on a mount.
    dir: PathBuf,

    /// Print JSON, one object per line (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,

    /// Instead of printing, wake this machine's programs that watch the directory. They see each
    /// change as IN_ATTRIB; docs/activity.md says which programs accept that.
    #[arg(long, conflicts_with = "json")]
    inotify: bool,

    /// Exit after this many seconds.
    #[arg(short = 'n', long, value_name = "N")]
    seconds: Option<u64>,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let (mut watcher, began) = (Watcher::new(&arguments.dir)?, Instant::now());
    let has_time = || arguments.seconds.is_none_or(|limit| began.elapsed().as_secs() < limit);
    if arguments.inotify {
        let mut notifier = Notifier::new(watcher)?;
        while has_time() {
            notifier.step()?;
        }
        return Ok(());
    }
    while has_time() && !print::is_closed() {
        let Some(polled) = watcher.poll()? else { continue };
        let changes = polled.page.changes.iter().map(|change| line(change, arguments.json));
        print::all(changes.chain(polled.page.has_gap.then(|| gap(arguments.json))))?;
    }
    Ok(())
}

fn line(change: &Change, as_json: bool) -> String {
    let (kind, from) = match &change.kind {
        Kind::Created => ("created", None),
        Kind::Removed => ("removed", None),
        Kind::Renamed { from } => ("renamed", Some(joined(from))),
        Kind::Written => ("written", None),
        Kind::AttributesSet => ("attributes", None),
    };
    let (time, path) = (change.time.seconds, joined(&change.path));
    if as_json {
        let mut object = json!({ "time": time, "machine": change.machine, "kind": kind });
        path::insert(&mut object, "path", &path);
        from.iter().for_each(|from| path::insert(&mut object, "from", from));
        return format!("{object}\n");
    }
    let machine = quoted(Path::new(change.machine.as_deref().unwrap_or("-")));
    let from = from.map(|from| format!("{} -> ", quoted(&from))).unwrap_or_default();
    format!("{}  {machine}  {kind:10}  {from}{}\n", when::printed(time), quoted(&path))
}

fn gap(as_json: bool) -> String {
    let time = SystemClock::new().now().seconds;
    match as_json {
        true => format!("{}\n", json!({ "time": time, "kind": "missed" })),
        false => format!("{}  changes were missed\n", when::printed(time)),
    }
}
