//! Counts the work of a run, and formats its summary.

use std::collections::BTreeMap;
use std::fmt::{self, Display};
use std::io::ErrorKind;
use std::path::Path;

use parking_lot::Mutex;
use serde::Serialize;
use serde_json::{Value, json};

use super::destination::HOME;
use super::trouble::{Trouble, Troubled};
use okapifs_protocol::wire::admin::counted;
use okapifs_runtime::system::beneath::PathError;
use okapifs_text::path::{self, quoted};
use okapifs_text::print;

/// This many failures are printed. A full disk can cause millions.
const FAILURES_SHOWN: u64 = 100;
/// This many paths are printed for each kind of loss.
const LOSSES_SHOWN: usize = 10;
const HOW_TO_LIST_ALL: &str = "a run with --verify and OKAPIFS_LOG=debug lists all";

/// Something that the destination has not kept of a file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Loss {
    Owner,
    Mode,
    Acl,
    Xattrs,
    Time,
    Holes,
    /// The name has a copy of its own.
    HardLink,
    /// A symbolic link or special file was left out.
    File,
}

impl Loss {
    fn describe(self, count: u64) -> String {
        let (files, names) = (counted(count, "file"), counted(count, "name"));
        match self {
            Self::Owner => format!("the owner or group of {files}"),
            Self::Mode => format!("the mode of {files}"),
            Self::Acl => format!("the ACL of {files}"),
            Self::Xattrs => format!("the extended attributes of {files}"),
            Self::Time => format!("the time of {files}"),
            Self::Holes => format!("the holes of {files}"),
            Self::HardLink => format!("hard links, so {names} became separate copies"),
            Self::File => format!("symbolic links or special files, so it lacks {files}"),
        }
    }
}

#[derive(Debug, Default)]
pub struct Report {
    pub(super) checked: u64,
    pub(super) copied: u64,
    pub(super) bytes: u64,
    pub(super) renamed: u64,
    pub(super) removed: u64,
    pub(super) failed: u64,
    first_failure: String,
    is_full: bool,
    /// The number of paths with each loss, and the first few.
    losses: BTreeMap<Loss, (u64, Vec<String>)>,
    pub(super) has_skipped_home: bool,
    /// Whether the snapshot was taken without the unsaved writes of a mount.
    pub lacks_writes: bool,
    /// The number of volumes, if this was a restore.
    pub(super) volumes: Option<u64>,
    /// Why the copy is incomplete, although the run has visited all paths.
    pub error: Option<anyhow::Error>,
}

impl Report {
    /// Returns the JSON form that docs/reference/mirrors.md describes.
    pub fn json(&self, destination: &Path, now: i64) -> Value {
        let losses = self.losses.iter().map(|(loss, (count, _))| (loss, count));
        let mut object = json!({
            "time": now,
            "complete": self.error.is_none() && !self.lacks_writes,
            "checked": self.checked,
            "copied": self.copied,
            "bytes": self.bytes,
            "renamed": self.renamed,
            "removed": self.removed,
            "failed": self.failed,
            "losses": BTreeMap::from_iter(losses),
            "volumes": self.volumes,
        });
        path::insert(&mut object, "destination", destination);
        object
    }

    /// Returns a sentence for each thing that the destination could not hold.
    pub(super) fn shortcomings(&self) -> Vec<String> {
        let sentences = self.losses.iter().map(|(loss, (count, paths))| {
            let rest = match *count > paths.len() as u64 {
                true => format!(" and more ({HOW_TO_LIST_ALL})"),
                false => String::new(),
            };
            format!(
                "the destination cannot hold {}: {}{rest}",
                loss.describe(*count),
                paths.join(", ")
            )
        });
        let home = format!("{HOME} in the source was skipped, because the mirror uses that name");
        sentences.chain(self.has_skipped_home.then_some(home)).collect()
    }

    /// Says why the run is incomplete, and what helps.
    pub(super) fn failure(&self) -> Troubled {
        let advice = match self.is_full {
            true => format!(
                "the destination is full: free some space, for example in its {HOME}/replaced, or use a larger disk"
            ),
            false => "the next run tries again".to_owned(),
        };
        let count = counted(self.failed, "path");
        let trouble = if self.is_full { Trouble::Full } else { Trouble::Paths(self.failed) };
        trouble.with(format!("{count} could not be copied ({}); {advice}", self.first_failure))
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { checked, copied, bytes, renamed, removed, .. } = *self;
        let (checked, bytes) = (counted(checked, "path"), print::bytes(bytes));
        write!(f, "checked {checked}: {copied} copied ({bytes}), ")?;
        match self.volumes {
            Some(volumes) => f.write_str(&counted(volumes, "volume")),
            None => write!(f, "{renamed} renamed, {removed} removed"),
        }
    }
}

/// Shows a line that describes how far a run has come.
pub(crate) type Progress<'a> = &'a (dyn Fn(&dyn Display) + Sync);

/// A report that many threads add to, and that is shown as it grows.
pub(super) struct Tally<'a> {
    report: Mutex<Report>,
    progress: Progress<'a>,
}

impl<'a> Tally<'a> {
    pub(super) fn new(progress: Progress<'a>) -> Self {
        Self { report: Mutex::default(), progress }
    }

    pub(super) fn count(&self, change: impl FnOnce(&mut Report)) {
        let mut report = self.report.lock();
        change(&mut report);
        (self.progress)(&*report);
    }

    pub(super) fn lose(&self, path: &Path, losses: impl IntoIterator<Item = Loss>) {
        for loss in losses {
            log::debug!("the destination cannot hold {}: {}", loss.describe(1), quoted(path));
            let mut report = self.report.lock();
            let (count, paths) = report.losses.entry(loss).or_default();
            *count += 1;
            paths.extend((paths.len() < LOSSES_SHOWN).then(|| quoted(path)));
        }
    }

    pub(super) fn fail(&self, path: &Path, PathError { error, .. }: &PathError) {
        let mut report = self.report.lock();
        report.failed += 1;
        report.is_full |= matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        if report.failed <= FAILURES_SHOWN {
            print::note(format_args!("cannot copy {}: {error}", quoted(path)));
        } else {
            log::debug!("cannot copy {}: {error}", quoted(path));
        }
        if report.failed == FAILURES_SHOWN + 1 {
            print::note("more paths have failed: a run with OKAPIFS_LOG=debug lists all");
        }
        if report.failed == 1 {
            report.first_failure = error.to_string();
        }
    }

    pub(super) fn finish(self) -> Report {
        self.report.into_inner()
    }
}
