//! Makes the destination equal to the snapshot at every path that is in doubt.
//!
//! The walk goes down from the top, and enters only directories that lead to a doubt. It does not
//! know what changed: it looks at both sides, so it repairs whatever an interrupted run has left.
//! Files with several names wait until the walk has found them all, and directories get their times
//! last. A path that fails stays in doubt, and does not stop the others.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::destination::{Destination, HOME, if_missing};
use super::doubts::Doubts;
use super::files::Files;
use super::report::{Progress, Report, Tally};
use super::source::Source;
use super::{Job, unplugged};
use crate::env::system::beneath::PathError;
use crate::env::system::side_by_side::{each_side_by_side, side_by_side};
use crate::survey::view::View;

pub(super) struct Reconciler<'a> {
    job: &'a Job<'a>,
    files: Files<'a>,
    /// The directories that were entered.
    directories: Mutex<Vec<PathBuf>>,
    /// The names that were found of each file with several, by its number on the mount.
    linked: Mutex<BTreeMap<u64, Vec<PathBuf>>>,
    failed: Mutex<Doubts>,
}

impl<'a> Reconciler<'a> {
    /// `copied` is the time of the last complete copy.
    pub(super) fn new(
        job: &'a Job<'a>,
        progress: Progress<'a>,
        source: &'a Source,
        destination: &'a Destination,
        doubts: &'a Doubts,
        copied: Option<i64>,
    ) -> Self {
        let (tally, large) = (Tally::new(progress), Mutex::default());
        let files =
            Files { source, destination, doubts, tally, in_place: job.in_place, copied, large };
        let (directories, linked, failed) = Default::default();
        Self { job, files, directories, linked, failed }
    }

    /// Returns what was done, and the doubts that remain.
    pub(super) fn run(self, view: &mut View<'_>) -> anyhow::Result<(Report, Doubts)> {
        side_by_side([PathBuf::new()], |path| {
            let below = self.visit(&path, view)?;
            Ok::<_, anyhow::Error>(self.unless_failed(&[path], below)?.unwrap_or_default())
        })?;
        let mut groups = Vec::new();
        for found in std::mem::take(&mut *self.linked.lock()).into_values() {
            groups.extend(self.all_names(found, view)?);
        }
        each_side_by_side(groups, |names| {
            self.unless_failed(&names, self.files.mirror(&names)).map(drop)
        })?;
        let directories = BTreeSet::from_iter(self.directories.lock().drain(..));
        each_side_by_side(directories, |path| {
            let finished = self.files.finish_directory(&path);
            self.unless_failed(&[path], finished).map(drop)
        })?;
        Ok((self.files.tally.finish(), self.failed.into_inner()))
    }

    /// Returns `None` for a failure that concerns only these paths, and keeps them in doubt.
    fn unless_failed<T>(
        &self,
        paths: &[PathBuf],
        done: Result<T, PathError>,
    ) -> anyhow::Result<Option<T>> {
        match done {
            Ok(done) => Ok(Some(done)),
            Err(error) if self.files.destination.is_broken_by(&error) => {
                Err(anyhow::Error::from(error).context(unplugged(self.job)))
            }
            Err(error) if Source::is_broken_by(&error) => Err(anyhow::Error::from(error).context(
                "the source's mount or snapshot is gone: check `okapifs status`, and repeat the command",
            )),
            Err(error) => {
                let mut failed = self.failed.lock();
                for path in paths {
                    failed.carry(self.files.doubts, path, path);
                    failed.add(path, self.files.doubts.check(path));
                }
                self.files.tally.fail(&paths[0], &error);
                Ok(None)
            }
        }
    }

    /// Handles a path that the snapshot has. Returns the paths to visit below it. The outer error
    /// ends the run.
    fn visit(
        &self,
        path: &Path,
        view: &View<'_>,
    ) -> anyhow::Result<Result<Vec<PathBuf>, PathError>> {
        let (present, absent) = match self.enter(path) {
            Ok(names) => names,
            Err(error) => return Ok(Err(error)),
        };
        if !absent.is_empty() {
            // A name counts as absent only in a snapshot that still exists.
            view.confirm(self.files.source.at(path).volume)?;
        }
        // Removals come first, because the destination may not tell `a` from `A`.
        for path in absent.into_iter().map(|name| path.join(name)) {
            let removed = self.files.remove(&path);
            self.unless_failed(&[path], removed)?;
        }
        Ok(Ok(present.into_iter().map(|name| path.join(name)).collect()))
    }

    /// Mirrors a file, or makes sure that a directory exists. For a directory, returns the names in
    /// doubt that the snapshot has, and those that it does not have.
    fn enter(&self, path: &Path) -> Result<(Vec<OsString>, Vec<OsString>), PathError> {
        let Files { source, destination, doubts, tally, .. } = &self.files;
        let original = source.at(path).metadata()?;
        tally.count(|report| report.checked += 1);
        if !original.is_dir() {
            if original.nlink() > 1 && destination.has_hard_links {
                self.linked.lock().entry(original.ino()).or_default().push(path.to_owned());
            } else {
                self.files.mirror(&[path.to_owned()])?;
            }
            return Ok(Default::default());
        }
        destination.ensure_dir(path)?;
        self.directories.lock().push(path.to_owned());
        let (mut present, mut absent): (Vec<OsString>, Vec<OsString>);
        if doubts.below(path).is_some() {
            (present, absent) = (source.at(path).names()?, destination.names(path)?);
            let wanted: HashSet<&OsString> = present.iter().collect();
            absent.retain(|name| !wanted.contains(name));
        } else {
            // Any other error is met again, and reported, when the name is visited.
            let exists = |name: &OsString| {
                !matches!(if_missing(source.at(&path.join(name)).metadata()), Ok(None))
            };
            (present, absent) = doubts.names_in(path).into_iter().partition(exists);
        }
        if path.as_os_str().is_empty() {
            absent.retain(|name| name != HOME);
            let skipped = present.extract_if(.., |name| name == HOME).count();
            tally.count(|report| report.has_skipped_home = skipped > 0);
        }
        Ok((present, absent))
    }

    /// Adds the names of a file that are not in doubt, because one of them may have the right copy.
    fn all_names(
        &self,
        mut names: Vec<PathBuf>,
        view: &mut View<'_>,
    ) -> anyhow::Result<Option<Vec<PathBuf>>> {
        let original = self.files.source.at(&names[0]);
        let found = original.metadata().and_then(|it| Ok((it.nlink(), original.inode()?)));
        let Some((links, ino)) = self.unless_failed(&names, found)? else { return Ok(None) };
        if links > names.len() as u64 {
            let others = view.file(original.volume, ino)?;
            names.extend(others.into_iter().filter(|path| !path.starts_with(HOME)));
            names.sort();
            names.dedup();
        }
        Ok(Some(names))
    }
}
