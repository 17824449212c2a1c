//! Finds the snapshots between which a directory has changed, without reading all of them.
//!
//! A directory with the same ctime in two snapshots has the same names in all snapshots between
//! them. So bisection splits the snapshots into [`runs`], and a directory that has not changed costs
//! one lookup, in the oldest snapshot.
//!
//! Entering a snapshot costs much more than a lookup inside it, because the monitors list all
//! snapshots for it. So the directories of a tree share the open snapshots of its top. Only a
//! directory that has been moved needs its own `.snapshot`, which follows it across renames.

use std::collections::HashMap;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::place::Place;
use super::snapshots::{Snapshot, if_shown, snapdir, snapshots_of};
use super::stat::Stat;
use okapifs_runtime::system::beneath::{Dir, PathError, if_there};

/// The snapshots of one volume, the oldest first, and a directory that they all show.
pub(super) struct Series {
    snapshots: Vec<Snapshot>,
    dir: Arc<Dir>,
}

impl Series {
    pub(super) fn of(dir: &Arc<Dir>) -> Result<Arc<Self>, PathError> {
        Ok(Arc::new(Self { snapshots: snapshots_of(dir)?, dir: Arc::clone(dir) }))
    }

    /// Returns false if a snapshot has been deleted since it was listed.
    fn still_has(&self, at: usize) -> Result<bool, PathError> {
        let Some(snapshot) = self.snapshots.get(at) else { return Ok(false) };
        Ok(if_shown(self.dir.handle(snapshot.way_to("")))?.is_some())
    }
}

/// An existing directory, and the snapshots of it that the search has entered.
struct Entrance {
    series: Arc<Series>,
    dir: Arc<Dir>,
    snapdir: String,
    entered: Mutex<HashMap<usize, Arc<Dir>>>,
}

/// A path in the snapshots of a series. The position after the last snapshot is the present.
pub(super) struct Timeline {
    entrance: Arc<Entrance>,
    below: PathBuf,
}

/// A file or directory in a snapshot.
pub(super) struct Readable {
    pub(super) snapshot: Snapshot,
    /// The directory in the snapshot from which `below` starts.
    pub(super) dir: Arc<Dir>,
    pub(super) below: PathBuf,
    pub(super) stat: Stat,
}

impl Timeline {
    pub(super) fn new(series: &Arc<Series>, place: &Place) -> Result<Self, PathError> {
        let (series, dir) = (Arc::clone(series), Arc::clone(&place.dir));
        let entrance = Entrance { series, snapdir: snapdir(&dir)?, dir, entered: Mutex::default() };
        Ok(Self { entrance: Arc::new(entrance), below: place.below.clone() })
    }

    pub(super) fn join(&self, name: impl AsRef<Path>) -> Self {
        Self { entrance: Arc::clone(&self.entrance), below: self.below.join(name) }
    }

    /// Returns the positions of all snapshots.
    pub(super) fn past(&self) -> Range<usize> {
        0..self.entrance.series.snapshots.len()
    }

    /// Returns a timeline with the whole past of `dir`, which is at this path now. Also returns the
    /// [runs](Self::runs) in which it differed from the present.
    pub(super) fn follow(self, dir: Dir) -> Result<(Self, Vec<Range<usize>>), PathError> {
        let (born, present) = (Stat::from(dir.metadata("")?).born, self.past().end);
        let own = Self::new(&self.entrance.series, &Place::new(Arc::new(dir), PathBuf::new()))?;
        // This assumes that the directory did not exist while it was not at this path.
        let by_path = runs(0..present + 1, |at| match self.state(at)? {
            state @ State::Directory(_, it) if it == born && born.is_some() => Ok(state),
            _ => Ok::<_, PathError>(State::NotCreated),
        })?;
        let (timeline, mut runs) = match by_path.iter().rfind(|it| it.1 == State::NotCreated) {
            Some((run, _)) if own.state(run.end - 1)? != State::NotCreated => {
                own.runs(0..present + 1).map(|runs| (own, runs))?
            }
            _ => (self, of_directories(by_path)),
        };
        runs.retain(|run| run.end <= present);
        Ok((timeline, runs))
    }

    /// Returns the runs in which the path is a directory with the same names, the latest first.
    pub(super) fn runs(&self, range: Range<usize>) -> Result<Vec<Range<usize>>, PathError> {
        runs(range, |at| self.state(at)).map(of_directories)
    }

    /// Returns the path in the latest snapshot of a run in which the caller may read it. A named
    /// snapshot admits more users to a deleted file than an automatic one.
    pub(super) fn readable(&self, run: &Range<usize>) -> Result<Option<Readable>, PathError> {
        let (snapshots, last) = (&self.entrance.series.snapshots, run.end - 1);
        let named = (run.start..last).rfind(|at| !snapshots[*at].is_automatic());
        for at in [last].into_iter().chain(named) {
            let Some((dir, stat)) = if_shown(self.find(at))? else { continue };
            // Opening a pipe or a device has side effects. For those, the lookup was the check.
            let can_open = stat.is_file() || stat.is_dir();
            if !can_open || if_shown(dir.file(&self.below, OFlags::RDONLY))?.is_some() {
                let (snapshot, below) = (snapshots[at].clone(), self.below.clone());
                return Ok(Some(Readable { snapshot, dir, below, stat }));
            }
        }
        Ok(None)
    }

    fn state(&self, at: usize) -> Result<State, PathError> {
        match if_there(self.find(at)) {
            Ok(Some((_, stat))) if stat.is_dir() => Ok(State::Directory(stat.changed, stat.born)),
            // A path can come and go, but a directory is created only once.
            Ok(None) if self.below == Path::new("") && self.entrance.series.still_has(at)? => {
                Ok(State::NotCreated)
            }
            Err(error) if !error.is(Errno::ACCESS) => Err(error),
            _ => Ok(State::Unknown),
        }
    }

    /// Returns the directory from which the path starts at a position, and the path's attributes.
    fn find(&self, at: usize) -> Result<(Arc<Dir>, Stat), PathError> {
        let Entrance { series, dir, snapdir, entered } = &*self.entrance;
        let known = entered.lock().get(&at).cloned();
        let start = match (known, series.snapshots.get(at)) {
            (Some(known), _) => known,
            (None, None) => Arc::clone(dir),
            (None, Some(snapshot)) => {
                let start = Arc::new(dir.dir(Path::new(snapdir).join(&snapshot.name))?);
                entered.lock().insert(at, Arc::clone(&start));
                start
            }
        };
        start.metadata(&self.below).map(|found| (start, found.into()))
    }
}

/// A directory in one snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    /// Its ctime and its creation time.
    Directory(SystemTime, Option<SystemTime>),
    NotCreated,
    /// Says nothing about the neighbouring snapshots.
    Unknown,
}

/// Splits a range into runs of the same state, with few calls of `state` if the runs are long. A
/// known state must not come back once it has ended.
fn runs<E>(
    range: Range<usize>,
    state: impl Fn(usize) -> Result<State, E>,
) -> Result<Vec<(Range<usize>, State)>, E> {
    let (mut runs, mut ahead) = (Vec::<(Range<usize>, State)>::new(), Vec::new());
    let mut next = range.start;
    while next < range.end {
        match (runs.last_mut(), ahead.pop()) {
            (None, _) => runs.push((next..next + 1, state(next)?)),
            (_, None) => ahead.push((range.end - 1, state(range.end - 1)?)),
            (Some((run, same)), Some((at, it))) if it == *same && it != State::Unknown => {
                run.end = at + 1;
            }
            (_, Some((at, it))) if at == next => runs.push((at..at + 1, it)),
            (_, Some((at, it))) => {
                let middle = next.midpoint(at);
                ahead.extend([(at, it), (middle, state(middle)?)]);
            }
        }
        next = runs.last().map_or(next, |(run, _)| run.end);
    }
    Ok(runs)
}

fn of_directories(runs: Vec<(Range<usize>, State)>) -> Vec<Range<usize>> {
    let runs = runs.into_iter().rev().filter(|(_, state)| matches!(state, State::Directory(..)));
    runs.map(|(run, _)| run).collect()
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    /// Returns the ends of the runs among 1,000 snapshots, and the number of lookups.
    fn split(state: impl Fn(usize) -> State) -> (Vec<usize>, u32) {
        let lookups = Cell::new(0);
        let found = runs(0..1000, |at| {
            lookups.update(|count| count + 1);
            Ok::<_, ()>(state(at))
        });
        (found.unwrap().into_iter().map(|(run, _)| run.end).collect(), lookups.get())
    }

    #[test]
    fn lookups_grow_with_the_changes_and_not_with_the_snapshots() {
        let changed = |at| State::Directory(UNIX_EPOCH + Duration::from_secs(at as u64), None);
        assert_eq!(split(|_| changed(0)), (vec![1000], 2));
        assert_eq!(split(changed), (Vec::from_iter(1..=1000), 1000));
        let (ends, lookups) = split(|at| match at {
            0..300 => State::NotCreated,
            300 => changed(1),
            _ => changed(2),
        });
        assert!(ends == [300, 301, 1000] && lookups <= 22, "{ends:?} with {lookups} lookups");
        let (ends, _) = split(|at| if at == 7 { changed(1) } else { State::Unknown });
        assert_eq!(ends.len(), 1000, "unknown states hide nothing between them");
    }
}
