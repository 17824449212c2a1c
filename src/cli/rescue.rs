//! `okapifs rescue`: recovers files offline from the servers' disks.

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use indicatif::ProgressBar;

use super::key;
use okapifs_protocol::wire::admin::counted;
use okapifs_runtime::system::raise_descriptor_limit;
use okapifs_text::{print, when};
use okapifs_tools::rescue::{Metadata, Request, Summary, Watch, rescue};

/// Recover files offline from the storage servers' directories.
///
/// This is the last resort if `okapifs recover` cannot bring the cluster back. If a stripe has k
/// data shards and m parity shards, any k of its servers are enough. The command only reads their
/// directories. It exits with status 0 if everything was recovered, and 1 if something is missing.
/// docs/recovery.md describes the procedure.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Server directories, or node directories that contain a server. Copies work too. Give as many
    /// as you have.
    #[arg(long, required = true, num_args = 1.., value_name = "DIR")]
    shards: Vec<PathBuf>,

    /// Use this metadata backup instead of the newest one in those directories
    /// (DIR/backup/metadata). `none` recovers as much as possible without metadata, as files named
    /// `inode-N`.
    #[arg(long, value_name = "BACKUP|none")]
    metadata: Option<PathBuf>,

    /// The file that `okapifs key save` wrote. Without it, encrypted volumes are skipped.
    #[arg(long, value_name = "FILE")]
    key: Option<PathBuf>,

    /// The directory for the recovered files. It must be empty or not exist yet.
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    if let Err(error) = raise_descriptor_limit() {
        log::warn!("cannot raise the limit on open files: {error}");
    }
    let request = Request {
        shards: arguments.shards.clone(),
        metadata: match &arguments.metadata {
            None => Metadata::Newest,
            Some(path) if path == Path::new("none") => Metadata::None,
            Some(path) => Metadata::File(path.clone()),
        },
        out: arguments.out.clone(),
        key: arguments.key.as_deref().map(key::read).transpose()?,
    };
    let progress = Progress(RefCell::new(ProgressBar::hidden()));
    let summary = rescue(&request, &progress);
    progress.0.borrow().finish_and_clear();
    let summary = summary?;
    conclude(&summary, &arguments.out);
    Ok(ExitCode::from(u8::from(!summary.is_complete())))
}

/// Shows the progress of a rescue.
struct Progress(RefCell<ProgressBar>);

impl Watch for Progress {
    fn begins(&self, what: &str, bytes: Option<u64>) {
        self.0.borrow().finish_and_clear();
        match bytes {
            Some(bytes) => *self.0.borrow_mut() = print::progress_of_bytes(bytes, what),
            None => print::note(format_args!("{what} …")),
        }
    }

    fn advances(&self, bytes: u64) {
        self.0.borrow().inc(bytes);
    }

    fn lacks(&self, what: &str) {
        self.0.borrow().suspend(|| print::line(what));
    }
}

fn conclude(summary: &Summary, out: &Path) {
    let Summary { files, directories, others, bytes, .. } = summary;
    let moment = summary.as_of.map_or_else(
        || "without their names".to_owned(),
        |time| format!("as they were at {}", when::printed(time.seconds)),
    );
    print::line(format_args!(
        "{} has {} ({}), {directories} {} and {}, {moment}",
        out.display(),
        counted(*files, "file"),
        print::bytes(*bytes),
        if *directories == 1 { "directory" } else { "directories" },
        counted(*others, "other file")
    ));
    if summary.incomplete > 0 {
        print::line(format_args!(
            "incomplete or uncertain: {}, with {} missing; beside each is a list, NAME.incomplete",
            counted(summary.incomplete, "file"),
            print::bytes(summary.lost_bytes)
        ));
    }
    if summary.lacking > 0 {
        print::line(format_args!("{}, see above", counted(summary.lacking, "other problem")));
    }
    if summary.is_complete() {
        print::line("nothing is missing from that state");
    }
}
