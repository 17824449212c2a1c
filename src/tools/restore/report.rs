//! Says what a restore did or would do, as text and as JSON.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use rustix::io::Errno;
use serde_json::json;

use okapifs_protocol::wire::admin::counted;
use okapifs_runtime::clock::{local, timestamp};

/// The counts and failures of a restore.
#[derive(Default, Debug)]
pub(super) struct Tally {
    /// Restored files, not counting directories.
    pub(super) files: usize,
    /// Removed files and directories.
    pub(super) removed: usize,
    /// Changed files that stay as they are.
    pub(super) changed: usize,
    /// Files and directories that had left a removed directory, and are not restored.
    pub(super) moved: usize,
    /// Where a replaced file now is, if no snapshot has it.
    pub(super) kept: Option<PathBuf>,
    /// Paths that were restored without their owner or some other attribute.
    pub(super) without_owner: Vec<PathBuf>,
    pub(super) failures: BTreeMap<PathBuf, String>,
}

impl Tally {
    pub(super) fn add(&mut self, other: Self) {
        self.files += other.files;
        self.removed += other.removed;
        self.changed += other.changed;
        self.moved += other.moved;
        self.without_owner.extend(other.without_owner);
        self.failures.extend(other.failures);
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Kind {
    UndeleteFile,
    UndeleteDirectory,
    ReplaceFile,
    /// An existing directory gets its missing files back.
    Complete,
    Rollback,
}

/// The outcome of restoring one path.
#[derive(Debug)]
pub struct Report {
    pub(super) path: PathBuf,
    pub(super) kind: Kind,
    /// The times of the oldest and the latest snapshot that the restore uses.
    pub(super) made: (SystemTime, SystemTime),
    pub(super) tally: Tally,
    /// In a dry run, the changes that would be made: `restore` or `remove`, and a path.
    pub(super) planned: Option<Vec<(&'static str, PathBuf)>>,
}

impl Report {
    /// Returns a line for each path that was not restored, with the reason.
    pub fn failures(&self) -> impl Iterator<Item = String> {
        self.tally.failures.iter().map(|(path, why)| format!("{}: {why}", printable(path)))
    }

    /// Returns a line for each change of a dry run.
    pub fn planned(&self) -> impl Iterator<Item = String> {
        self.planned.iter().flatten().map(|(verb, path)| format!("{verb} {}", printable(path)))
    }

    /// Returns the report in the JSON format that `docs/reference/json.md` describes.
    pub fn json(&self) -> serde_json::Value {
        let Tally { files, removed, changed, kept, failures, .. } = &self.tally;
        let failed = failures
            .iter()
            .map(|(path, why)| json!({ "path": path.to_string_lossy(), "error": why }));
        let planned = self.planned.as_ref().map(|planned| {
            let change = |(verb, path): &(&str, PathBuf)| json!({ "action": verb, "path": path.to_string_lossy() });
            planned.iter().map(change).collect::<Vec<_>>()
        });
        json!({
            "path": self.path.to_string_lossy(),
            "oldest": timestamp(self.made.0).seconds,
            "latest": timestamp(self.made.1).seconds,
            "files": files,
            "removed": removed,
            "changed": changed,
            "kept": kept.as_deref().map(Path::to_string_lossy),
            "failed": failed.collect::<Vec<_>>(),
            "planned": planned,
        })
    }
}

/// The alternate form names no option of the command.
impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Tally { files, removed, changed, moved, kept, without_owner, failures } = &self.tally;
        let time = match self.made {
            (oldest, latest) if oldest == latest => format!("at {}", local(latest)),
            (oldest, latest) => format!("between {} and {}", local(oldest), local(latest)),
        };
        let count = |number: usize, noun: &str| counted(number as u64, noun);
        let (files, failed) = (count(*files, "file"), count(failures.len(), "path"));
        write!(f, "{} ", printable(&self.path))?;
        match self.kind {
            _ if self.planned.is_some() => {
                match self.kind {
                    Kind::Complete => write!(
                        f,
                        "would get its missing files back, as they were {time} ({files})"
                    )?,
                    _ => write!(
                        f,
                        "would go back to how it was {time}: {files} restored, {removed} removed"
                    )?,
                }
                if !failures.is_empty() {
                    write!(f, "; {failed} cannot be restored")?;
                }
            }
            _ if !failures.is_empty() => write!(
                f,
                "is incomplete: {failed} could not be restored ({files} restored, {removed} removed)"
            )?,
            Kind::UndeleteFile => write!(f, "is back, as it was {time}")?,
            Kind::UndeleteDirectory => write!(f, "is back, as it was {time} ({files})")?,
            Kind::ReplaceFile => write!(f, "is as it was {time}")?,
            Kind::Complete => {
                write!(f, "has its missing files back, as they were {time} ({files})")?;
            }
            Kind::Rollback => {
                write!(f, "is as it was {time} ({files} restored, {removed} removed)")?;
            }
        }
        if let Some(kept) = kept {
            write!(f, "; no snapshot had the replaced file, so it is now {}", printable(kept))?;
        }
        if *moved > 0 {
            write!(f, "; left out {} that had been moved elsewhere", count(*moved, "path"))?;
        }
        if *changed > 0 {
            write!(
                f,
                "; kept {} changed since, which {} would restore",
                count(*changed, "file"),
                if f.alternate() { "a rollback" } else { "--rollback" }
            )?;
        }
        if !without_owner.is_empty() {
            write!(
                f,
                "; only root can restore the owner of {}",
                count(without_owner.len(), "path")
            )?;
        }
        Ok(())
    }
}

/// Says why a path failed, and what to do about it.
pub(super) fn explained(error: &io::Error) -> String {
    let advice = match Errno::from_io_error(error) {
        Some(Errno::ACCESS | Errno::PERM) => "ask its owner or root to restore it",
        Some(Errno::DQUOT) => "delete other files or raise the quota, then try again",
        Some(Errno::NOSPC) => "see `okapifs status`, free some space and try again",
        Some(Errno::XDEV) => "another filesystem is mounted there; unmount it first",
        Some(Errno::ROFS) => "use a mount that is not read-only",
        Some(Errno::EXIST) => "move it away; for the name .snapshot, mount with snapdir=off",
        Some(Errno::NAMETOOLONG) => "restore it from a directory further down",
        _ => "try again, and see `okapifs status` if it still fails",
    };
    let text = error.to_string();
    format!("{}; {advice}", text.split_once(" (os error").map_or(&*text, |(words, _)| words))
}

/// Formats a path with its control characters escaped, so that a name cannot forge a line.
pub fn printable(path: &Path) -> String {
    let escaped = |c: char| if c.is_control() { c.escape_default().to_string() } else { c.into() };
    path.to_string_lossy().chars().map(escaped).collect()
}
