//! The subtrees that a mirror leaves out.
//!
//! A run treats them as absent from its snapshot. The state has the exclusions that apply to its
//! base, so a changed list is one more difference between the base and the snapshot.

use std::collections::{BTreeSet, HashMap};
use std::fmt::{self, Display};
use std::path::{Component, Path, PathBuf};

use anyhow::{bail, ensure};
use rustix::io::Errno;

use super::doubts::follow;
use super::job::Job;
use crate::survey::diff::{Diff, What};
use okapifs_protocol::wire::admin::listed;
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::path::quoted;
use okapifs_text::print;

/// The paths are relative.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Exclusions(pub(super) BTreeSet<PathBuf>);

impl Exclusions {
    /// Reads paths that are relative to a directory, or absolute and inside it.
    pub(super) fn parse(paths: &[PathBuf], top: &Path) -> anyhow::Result<Self> {
        let relative = |path: &PathBuf| {
            let parts = path.strip_prefix(top).unwrap_or(path).components();
            let mut parts = parts.filter(|part| *part != Component::CurDir);
            let below = PathBuf::from_iter(parts.clone());
            ensure!(
                below != Path::new("") && parts.all(|part| matches!(part, Component::Normal(_))),
                "{} cannot be excluded: name a path inside {}, either relative to it or in full",
                quoted(path),
                quoted(top)
            );
            Ok(below)
        };
        paths.iter().map(relative).collect::<Result<_, _>>().map(Self)
    }

    /// Returns the exclusions of a run. The command line overrides the schedule, which overrides the
    /// previous run.
    pub(super) fn of_run(job: &Job<'_>, source: &Dir, earlier: &Self) -> anyhow::Result<Self> {
        let scheduled = job.scheduled_exclude.map(|paths| Self::parse(paths, &job.source));
        let chosen = match job.exclude {
            Some(typed) => {
                let typed = Self::parse(typed, &job.source)?;
                Self(&typed.0 - &earlier.0).check_exist(source)?;
                typed
            }
            None => scheduled.transpose()?.unwrap_or_else(|| earlier.clone()),
        };
        if !chosen.0.is_empty() {
            print::note(format_args!("the mirror leaves out {chosen}"));
        }
        let ended = Self(earlier.0.iter().filter(|it| !chosen.covers(it)).cloned().collect());
        if !ended.0.is_empty() {
            print::note(format_args!("the mirror no longer leaves out {ended}"));
        }
        Ok(chosen)
    }

    /// Refuses a mistyped path, which would leave out nothing.
    pub(super) fn check_exist(&self, top: &Dir) -> anyhow::Result<()> {
        for path in &self.0 {
            // A path on which another filesystem is mounted does exist.
            if top.metadata(path).is_err_and(|it| it.is_absence() && !it.is(Errno::XDEV)) {
                bail!(
                    "{} cannot be excluded, because {} has no such path: correct it (wildcards and symbolic links are not followed)",
                    quoted(path),
                    quoted(&top.path_of(""))
                );
            }
        }
        Ok(())
    }

    pub(super) fn covers(&self, path: &Path) -> bool {
        !self.0.is_empty() && path.ancestors().any(|above| self.0.contains(above))
    }

    /// Turns the difference between two snapshots into the difference between their included parts.
    /// The trees that cross the edge of an exclusion become unlisted.
    pub(super) fn apply(&self, earlier: &Self, diff: &mut Diff) {
        let mut departed = Vec::new();
        diff.changes.retain_mut(|change| {
            let is_included = !self.covers(&change.path);
            match &change.what {
                What::Renamed { from } if earlier.covers(from) => {
                    diff.unlisted.push(change.path.clone());
                    change.what = What::Created;
                }
                What::Renamed { from } if !is_included => departed.push(from.clone()),
                _ => {}
            }
            is_included
        });
        diff.unknown.retain(|path| !self.covers(path));
        diff.unlisted.retain(|path| !self.covers(path));

        let renames = diff.changes.iter().filter_map(|change| match &change.what {
            What::Renamed { from } => Some((from.as_path(), change.path.as_path())),
            _ => None,
        });
        let renames: HashMap<&Path, &Path> = renames.collect();
        // The copy has a gap wherever its renames take an earlier exclusion.
        let gaps = BTreeSet::from_iter(earlier.0.iter().map(|path| follow(&renames, path)));
        let departed = Vec::from_iter(departed.iter().map(|path| follow(&renames, path)));
        let arrivals = Self(renames.values().map(|to| to.to_path_buf()).collect());
        let refilled = self.0.iter().filter(|path| arrivals.covers(path));
        diff.unlisted.extend(gaps.symmetric_difference(&self.0).chain(refilled).cloned());
        diff.unlisted.extend(departed);
    }
}

impl Display for Exclusions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&listed(&Vec::from_iter(self.0.iter().map(|path| quoted(path)))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_exclusion_is_a_path_inside_the_source() {
        let parse = |path: &str| Exclusions::parse(&[path.into()], "/mnt/okapi".as_ref());
        for path in ["a/b", "./a//b/", "/mnt/okapi/a/b"] {
            let covered = ["a", "a/b", "a/b/c", "a/bc"];
            let covered = covered.map(|it| parse(path).unwrap().covers(it.as_ref()));
            assert_eq!(covered, [false, true, true, false], "{path}");
        }
        for path in [".", "/mnt/okapi", "/a", "../a", "a/../b"] {
            parse(path).expect_err(path);
        }
    }
}
