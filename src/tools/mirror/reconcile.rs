//! Makes the destination equal to the snapshot at every path that is in doubt.
//!
//! The walk goes down from the top, and enters only directories that lead to a doubt. It does not
//! know what changed: it looks at both sides, so it repairs whatever an interrupted run has left.
//! Files with several names wait until the walk has found them all, and directories get their times
//! last. A path that fails stays in doubt, and does not stop the others.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsString;
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::destination::HOME;
use super::doubts::Doubts;
use super::files::Files;
use super::job::Job;
use super::ledger::Ledger;
use super::report::{Loss, Progress, Report, Tally};
use super::source::Source;
use super::trouble::Trouble;
use okapifs_runtime::system::beneath::{PathError, if_missing};
use okapifs_runtime::system::side_by_side::{each_side_by_side, side_by_side};

pub(super) struct Reconciler<'a, 'b> {
    source: &'a Source<'b>,
    files: Files<'a>,
    /// The directories that were entered.
    directories: Mutex<Vec<PathBuf>>,
    /// The names that were found of each file with several, by its number on the mount.
    linked: Mutex<BTreeMap<u64, Vec<PathBuf>>>,
    failed: Mutex<Doubts>,
}

impl<'a, 'b> Reconciler<'a, 'b> {
    pub(super) fn new(
        job: &'a Job<'a>,
        progress: Progress<'a>,
        source: &'a Source<'b>,
        ledger: &'a Ledger<'a>,
    ) -> Self {
        let (large, reused, directories, linked, failed) = Default::default();
        let (destination, tally) = (ledger.destination, Tally::new(progress));
        let files = Files { job, destination, ledger, tally, large, reused };
        Self { source, files, directories, linked, failed }
    }

    /// Returns what was done, and the doubts that remain.
    pub(super) fn run(self) -> anyhow::Result<(Report, Doubts)> {
        side_by_side([PathBuf::new()], |path| self.visit(&path))?;
        let groups = std::mem::take(&mut *self.linked.lock()).into_values();
        each_side_by_side(groups, |found| {
            let all = self.unless_failed(&found, self.all_names(&found))?;
            all.map_or(Ok(()), |(metadata, names)| self.mirror(&metadata, &names))
        })?;
        let directories = std::mem::take(&mut *self.directories.lock());
        let outdated = self.above_old_copies();
        each_side_by_side(directories, |path| {
            self.unless_failed(&[&path], self.finish(&path, outdated.contains(&path))).map(drop)
        })?;
        Ok((self.files.tally.finish(), self.failed.into_inner()))
    }

    /// Returns the directories that hold an old copy which could not be replaced or removed.
    fn above_old_copies(&self) -> HashSet<PathBuf> {
        let (failed, destination) = (self.failed.lock(), self.files.destination);
        let old = failed.0.keys().filter(|path| !matches!(destination.exact(path), Ok(None)));
        old.flat_map(|path| path.ancestors().skip(1)).map(Path::to_owned).collect()
    }

    /// An outdated directory stays restricted, because its old content may have been private.
    fn finish(&self, dir: &Path, is_outdated: bool) -> Result<(), PathError> {
        let Files { destination, tally, .. } = &self.files;
        if !is_outdated {
            tally.lose(dir, destination.set_attributes(self.source.at(dir)?, dir)?);
        }
        destination.sync_dir(dir)
    }

    /// Returns `None` for a failure that concerns only these paths, and keeps them in doubt.
    fn unless_failed<T>(
        &self,
        paths: &[impl AsRef<Path>],
        done: Result<T, PathError>,
    ) -> anyhow::Result<Option<T>> {
        let error = match done {
            Ok(done) => return Ok(Some(done)),
            Err(error) => error,
        };
        if self.files.destination.is_broken_by(&error) {
            return Err(anyhow::Error::from(error).context(self.files.job.unplugged()));
        }
        if self.source.is_broken_by(&error) {
            return Err(anyhow::Error::from(error).context(Trouble::Source.with(
                "the source's mount or snapshot is gone: check `okapifs status`, and repeat the command",
            )));
        }
        let (mut failed, doubts) = (self.failed.lock(), self.files.ledger.doubts());
        for path in paths.iter().map(AsRef::as_ref) {
            failed.carry(&doubts, path, path);
            failed.add(path, doubts.check(path));
            self.files.tally.fail(path, &error);
        }
        Ok(None)
    }

    /// Handles a path that the snapshot has. Returns the paths to visit below it.
    fn visit(&self, path: &Path) -> anyhow::Result<Vec<PathBuf>> {
        let Some(metadata) = self.unless_failed(&[path], self.metadata(path))? else {
            return Ok(Vec::new());
        };
        self.files.tally.count(|report| report.checked += 1);
        if metadata.is_dir() {
            let (present, absent) =
                self.unless_failed(&[path], self.enter(path))?.unwrap_or_default();
            // Removals come first, because the destination may not tell `a` from `A`.
            for path in absent.into_iter().map(|name| path.join(name)) {
                self.unless_failed(&[&path], self.files.remove(&path))?;
            }
            return Ok(present.into_iter().map(|name| path.join(name)).collect());
        }
        if metadata.nlink() > 1 && self.files.destination.abilities.hard_links {
            self.linked.lock().entry(metadata.ino()).or_default().push(path.to_owned());
        } else {
            self.files.tally.lose(path, (metadata.nlink() > 1).then_some(Loss::HardLink));
            self.mirror(&metadata, &[path.to_owned()])?;
        }
        Ok(Vec::new())
    }

    fn mirror(&self, metadata: &Metadata, names: &[PathBuf]) -> anyhow::Result<()> {
        let mirrored =
            self.source.at(&names[0]).and_then(|it| self.files.mirror((it, metadata), names));
        for (path, error) in self.unless_failed(names, mirrored)?.unwrap_or_default() {
            self.unless_failed::<()>(&[path], Err(error))?;
        }
        Ok(())
    }

    fn metadata(&self, path: &Path) -> Result<Metadata, PathError> {
        self.source.at(path)?.metadata()
    }

    /// Any other error is met again, and reported, when the path is visited.
    fn exists(&self, path: &Path) -> bool {
        !matches!(if_missing(self.metadata(path)), Ok(None))
    }

    /// Prepares a directory for its new entries. Returns the names in doubt that the snapshot has,
    /// and those that it does not have.
    fn enter(&self, path: &Path) -> Result<(Vec<OsString>, Vec<OsString>), PathError> {
        let Files { destination, ledger, tally, .. } = &self.files;
        let is_top = path.as_os_str().is_empty();
        self.source.at(path)?.check_not_restoring()?;
        if ledger.ensure_dir(path)? {
            if !is_top
                && let Some(resident) = destination.resident(path)
                && ledger.is_foreign(&resident, self.exists(&resident.marker))
            {
                return Err(resident.in_the_way());
            }
            destination.restrict(self.source.at(path)?, path)?;
            ledger.check_expected(path)?;
        }
        let (mut present, mut absent): (Vec<OsString>, Vec<OsString>);
        if ledger.doubts().below(path).is_some() {
            (present, absent) = (self.source.names(path)?, destination.names(path)?);
            // The listing omits names such as `.Trash-1000`, which the source may have had.
            absent.extend(is_top.then(|| ledger.doubts().names_in(path)).into_iter().flatten());
            let wanted: HashSet<&OsString> = present.iter().collect();
            absent.retain(|name| !wanted.contains(name));
        } else {
            let names = ledger.doubts().names_in(path);
            (present, absent) = names.into_iter().partition(|name| self.exists(&path.join(name)));
        }
        if is_top {
            absent.retain(|name| name != HOME);
            let skipped = present.extract_if(.., |name| name == HOME).count();
            tally.count(|report| report.has_skipped_home = skipped > 0);
        }
        if !absent.is_empty() {
            // A name counts as absent only in a snapshot that still exists.
            self.source.confirm(path)?;
        }
        self.directories.lock().push(path.to_owned());
        Ok((present, absent))
    }

    /// Adds the names of a file that are not in doubt, because one of them may have the right copy.
    fn all_names(&self, found: &[PathBuf]) -> Result<(Metadata, Vec<PathBuf>), PathError> {
        let (metadata, mut names) = (self.metadata(&found[0])?, found.to_vec());
        if metadata.nlink() > names.len() as u64 {
            let (others, failed) = (self.source.links(&found[0])?, self.failed.lock());
            let is_reachable = |path: &PathBuf| {
                !path.starts_with(HOME) && !path.ancestors().any(|above| failed.has(above))
            };
            names.extend(others.into_iter().filter(is_reachable));
            names.sort();
            names.dedup();
        }
        Ok((metadata, names))
    }
}
