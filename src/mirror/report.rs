//! Counts the work of a run, and formats its summary.

use std::fmt::{self, Display};
use std::io::ErrorKind;
use std::path::Path;

use parking_lot::Mutex;

use super::destination::HOME;
use crate::env::system::beneath::PathError;
use crate::text::path::quoted;
use crate::text::print;
use crate::wire::admin::counted;

/// This many failures are printed. A full disk can cause millions.
const FAILURES_SHOWN: u64 = 100;

#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(super) checked: u64,
    pub(super) copied: u64,
    pub(super) bytes: u64,
    pub(super) renamed: u64,
    pub(super) removed: u64,
    pub(super) failed: u64,
    first_failure: String,
    is_full: bool,
    /// Files that lack some of their attributes.
    pub(super) without_attributes: u64,
    /// Hard links that became separate files.
    pub(super) unlinked: u64,
    /// Symbolic links and special files that were left out.
    pub(super) omitted: u64,
    pub(super) has_skipped_home: bool,
}

impl Report {
    /// Returns a sentence for each thing that the destination could not hold.
    pub(super) fn shortcomings(&self) -> Vec<String> {
        let all = [
            (self.without_attributes, "the owner, mode or extended attributes of", "file", ""),
            (self.unlinked, "hard links, so", "name", " became separate copies"),
            (self.omitted, "symbolic links or special files, so it lacks", "file", ""),
        ];
        let found = all.into_iter().filter(|(count, ..)| *count > 0);
        let sentences = found.map(|(count, what, thing, rest)| {
            format!("the destination cannot hold {what} {}{rest}", counted(count, thing))
        });
        let home = format!("{HOME} in the source was skipped, because the mirror uses that name");
        sentences.chain(self.has_skipped_home.then_some(home)).collect()
    }

    /// Says why the run is incomplete, and what helps.
    pub(super) fn failure(&self) -> String {
        let advice = match self.is_full {
            true => format!(
                "the destination is full: free some space, for example in its {HOME}/replaced, or use a larger disk"
            ),
            false => "the next run tries again".to_owned(),
        };
        let count = counted(self.failed, "path");
        format!("{count} could not be copied ({}); {advice}", self.first_failure)
    }
}

impl Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { checked, copied, bytes, renamed, removed, .. } = *self;
        let (checked, bytes) = (counted(checked, "path"), print::bytes(bytes));
        write!(
            f,
            "checked {checked}: {copied} copied ({bytes}), {renamed} renamed, {removed} removed"
        )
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

    pub(super) fn fail(&self, path: &Path, PathError { error, .. }: &PathError) {
        let mut report = self.report.lock();
        report.failed += 1;
        report.is_full |= matches!(error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded);
        if report.failed <= FAILURES_SHOWN {
            print::note(format_args!("cannot copy {}: {error}", quoted(path)));
        }
        if report.failed == 1 {
            report.first_failure = error.to_string();
        }
    }

    pub(super) fn finish(self) -> Report {
        self.report.into_inner()
    }
}
