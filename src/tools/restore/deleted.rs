//! Finds the deleted files of a whole tree.
//!
//! Everything is read through `.snapshot` as the caller, so the mount decides what is shown.
//! Listing each directory in each snapshot would take hours for a large home, so a directory is
//! listed only once for each state in its [`Timeline`].

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::ffi::OsString;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::Error;
use super::history::History;
use super::place::Place;
use super::removal::is_moved;
use super::snapshots::{Snapshot, VOLUME, if_shown};
use super::timeline::{Readable, Series, Timeline};
use okapifs_runtime::system::beneath::{Dir, PathError, if_there};
use okapifs_runtime::system::raise_descriptor_limit;
use okapifs_runtime::system::side_by_side::side_by_side;

/// The result of a search. Its paths are relative to the tree.
#[derive(Default)]
pub struct Deleted {
    /// Includes deleted directories, and everything that was in them.
    pub entries: BTreeMap<PathBuf, LastSeen>,
    /// Nested volumes, whose history has left with them.
    pub volumes: BTreeSet<PathBuf>,
    /// The errors in directories that could not be searched, other than missing permissions.
    pub failures: Vec<Error>,
}

/// The latest version of a deleted file that the caller may read.
pub struct LastSeen {
    pub snapshot: Snapshot,
    /// The path at which it can be read.
    pub path: PathBuf,
    pub is_directory: bool,
}

/// Searches the tree at an absolute path, which may itself be deleted. `progress` gets the number
/// of directories so far.
pub fn deleted_below(path: &Path, progress: &(dyn Fn(u64) + Sync)) -> Result<Deleted, Error> {
    if let history @ History::NotMounted = History::at(path, &Dir::open)? {
        return Err(Error::NoSnapshot { path: path.to_owned(), history });
    }
    // Up to one directory is open for each snapshot.
    if let Err(error) = raise_descriptor_limit() {
        log::warn!("cannot raise the limit on open files: {error}");
    }
    let dir = if_there(Dir::open(path).and_then(|dir| dir.opened()))?;
    let (search, visits) = (Search { path, dir, found: Mutex::default() }, AtomicU64::new(0));
    side_by_side(search.enter(Path::new(""))?, |(below, visit)| {
        progress(visits.fetch_add(1, Ordering::Relaxed));
        let deeper = match visit {
            Visit::Existing { timeline, volume } => search.existing(&below, timeline, volume),
            Visit::Earlier { timeline, ranges } => search.earlier(&below, &timeline, ranges),
        };
        Ok::<_, Error>(deeper.unwrap_or_else(|error| {
            search.found.lock().failures.push(error.into());
            Vec::new()
        }))
    })?;
    Ok(search.found.into_inner())
}

struct Search<'a> {
    path: &'a Path,
    /// `None` if the tree itself is deleted.
    dir: Option<Dir>,
    found: Mutex<Deleted>,
}

enum Visit {
    /// The directory that is at a path now. `volume` is the volume of the timeline's snapshots.
    Existing { timeline: Timeline, volume: Option<u64> },
    /// The directories that were at a path in these ranges of snapshots, the latest range first.
    Earlier { timeline: Timeline, ranges: Vec<Range<usize>> },
}

type Visits = Vec<(PathBuf, Visit)>;

impl Search<'_> {
    /// Starts the search at the top of the tree or of a nested volume. The directories above it
    /// show earlier directories at its path, and the time before it became a volume.
    fn enter(&self, below: &Path) -> Result<Visits, PathError> {
        let path: PathBuf = self.path.join(below).components().collect();
        let mut visits = Vec::new();
        for (outwards, places) in Place::by_volume(&path, &Dir::open)?.iter().enumerate() {
            // The outermost directory is in the most snapshots, but may be closed to the caller.
            let counts = places.iter().map(|it| Ok((it, Snapshot::count(&it.dir)?)));
            let counts: Vec<_> = counts.collect::<Result<_, PathError>>()?;
            let Some((top, _)) = counts.into_iter().rev().max_by_key(|it| it.1) else { continue };
            let series = Series::of(&top.dir)?;
            let nearest = places.last().filter(|it| it.below != top.below);
            for place in nearest.into_iter().chain([top]) {
                let timeline = Timeline::new(&series, place)?;
                if place.below.as_os_str().is_empty() {
                    let volume = place.dir.number("", VOLUME)?;
                    visits.push((below.to_owned(), Visit::Existing { timeline, volume }));
                    continue;
                }
                visits.extend(match outwards {
                    0 => self.earlier(below, &timeline, vec![timeline.past()])?,
                    _ => self.compare(below, &timeline, &timeline.runs(timeline.past())?)?,
                });
            }
        }
        Ok(visits)
    }

    fn existing(
        &self,
        below: &Path,
        timeline: Timeline,
        volume: Option<u64>,
    ) -> Result<Visits, PathError> {
        let opened = self.dir.as_ref().map(|top| if_shown(top.dir(below))).transpose()?;
        let Some(dir) = opened.flatten() else { return Ok(Vec::new()) };
        let Some(names) = if_shown(dir.names())? else { return Ok(Vec::new()) };
        if dir.number("", VOLUME)? != volume {
            return self.enter(below);
        }
        let (timeline, runs) = timeline.follow(dir)?;
        let mut visits = self.compare(below, &timeline, &runs)?;
        for (name, _) in names.into_iter().filter(|(_, is_directory)| *is_directory) {
            visits.push((
                below.join(&name),
                Visit::Existing { timeline: timeline.join(&name), volume },
            ));
        }
        Ok(visits)
    }

    /// Searches the deleted ones among the directories that were at a path. The others are searched
    /// where they are now.
    fn earlier(
        &self,
        below: &Path,
        timeline: &Timeline,
        ranges: Vec<Range<usize>>,
    ) -> Result<Visits, PathError> {
        let (mut deleted, mut is_latest) = (Vec::new(), true);
        for range in ranges {
            for run in timeline.runs(range)? {
                if let Some(old) = timeline.readable(&run)?
                    && !is_moved(&old.dir, &old.below, &old.stat)?
                {
                    if is_latest && !self.exists(below)? {
                        self.add(below, old);
                    }
                    deleted.push(run);
                }
                is_latest = false;
            }
        }
        self.compare(below, timeline, &deleted)
    }

    /// Compares the names in each run, the latest run first, with the names at that path now.
    fn compare(
        &self,
        below: &Path,
        timeline: &Timeline,
        runs: &[Range<usize>],
    ) -> Result<Visits, PathError> {
        if runs.is_empty() {
            return Ok(Vec::new());
        }
        let Some(mut settled) = self.names(below)? else { return Ok(Vec::new()) };
        let mut directories = HashMap::<OsString, Vec<Range<usize>>>::new();
        for run in runs {
            let Some(old) = timeline.readable(run)? else { continue };
            let names = old.dir.dir(&old.below).and_then(|dir| dir.names());
            for (name, is_dir) in if_shown(names)?.unwrap_or_default() {
                if is_dir {
                    let open = || old.dir.file(old.below.join(&name), OFlags::DIRECTORY);
                    if settled.insert(name.clone()) && open().is_err_and(|it| it.is(Errno::XDEV)) {
                        self.found.lock().volumes.insert(below.join(&name));
                    }
                    let ranges = directories.entry(name).or_default();
                    match ranges.last_mut() {
                        Some(later) if later.start == run.end => later.start = run.start,
                        _ => ranges.push(run.clone()),
                    }
                } else if !settled.contains(&name) {
                    let Some(file) = timeline.join(&name).readable(run)? else { continue };
                    if !is_moved(&file.dir, &file.below, &file.stat)? {
                        self.add(&below.join(&name), file);
                    }
                    settled.insert(name);
                }
            }
        }
        let visit = |(name, ranges): (OsString, _)| {
            (below.join(&name), Visit::Earlier { timeline: timeline.join(&name), ranges })
        };
        Ok(directories.into_iter().map(visit).collect())
    }

    /// Returns the names that a path has now, or `None` if the caller may not know them.
    fn names(&self, below: &Path) -> Result<Option<HashSet<OsString>>, PathError> {
        let Some(top) = &self.dir else { return Ok(Some(HashSet::new())) };
        match if_there(top.dir(below).and_then(|dir| dir.names())) {
            Err(error) if error.is(Errno::ACCESS) => Ok(None),
            names => Ok(Some(names?.into_iter().flatten().map(|(name, _)| name).collect())),
        }
    }

    /// The top of the tree counts as existing, because it is not one of its own entries.
    fn exists(&self, below: &Path) -> Result<bool, PathError> {
        let found = self.dir.as_ref().map(|top| if_shown(top.handle(below))).transpose()?;
        Ok(below.as_os_str().is_empty() || found.flatten().is_some())
    }

    fn add(&self, below: &Path, Readable { snapshot, dir, below: way, stat }: Readable) {
        let entries = &mut self.found.lock().entries;
        if entries.get(below).is_none_or(|other| other.snapshot.made < snapshot.made) {
            let (path, is_directory) = (dir.path_of(way), stat.is_dir());
            entries.insert(below.to_owned(), LastSeen { snapshot, path, is_directory });
        }
    }
}
