//! Works out what a path was at a given time, from the snapshots before and after that time.
//!
//! The later snapshot is usually exact, because the history makes one just before a change. But it
//! may also contain changes from after the time: those that came within ten seconds of the earlier
//! snapshot, and those whose snapshot has been thinned out. The ctime gives them away. So each
//! entry comes from the later snapshot if it has not changed since the time, and otherwise from the
//! earlier one. Nothing is left out on a guess: what neither shows as it was is reported as lost.

use std::path::Path;
use std::time::SystemTime;

use super::place::{Place, way_to};
use super::snapshots::{Snapshot, snapshots_of};
use super::stat::Stat;
use okapifs_runtime::system::beneath::{PathError, if_there};

/// A time, and the snapshots around it.
#[derive(Clone, Debug)]
pub(super) struct Moment {
    pub(super) at: SystemTime,
    pub(super) earlier: Option<Snapshot>,
    /// `None` stands for the present.
    pub(super) later: Option<Snapshot>,
}

/// The requested time, and the time of the earlier snapshot.
#[derive(Clone, Copy, Debug)]
pub(super) struct Times {
    pub(super) at: SystemTime,
    earlier: Option<SystemTime>,
}

/// The snapshot from which an entry is restored, along with its names if it is a directory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Pick {
    Later,
    Earlier,
    /// A directory that has changed since the time. Its attributes come from the earlier snapshot,
    /// and each name is decided by itself.
    Both,
    /// The entry has changed since the time, and the earlier snapshot lacks it. The later snapshot
    /// is used instead.
    Lost,
}

impl Moment {
    /// `is_nested` means that the place leads into another volume, which few snapshots cover.
    pub(super) fn new(place: &Place, at: SystemTime, is_nested: bool) -> Result<Self, PathError> {
        let mut before = snapshots_of(&place.dir)?;
        before.retain(|snapshot| !is_nested || !place.is_left_out(snapshot));
        let last = before.iter().rposition(|snapshot| snapshot.made <= at);
        let after = before.split_off(last.map_or(0, |last| last + 1));
        Ok(Self { at, earlier: before.pop(), later: after.into_iter().next() })
    }

    pub(super) fn times(&self) -> Times {
        Times { at: self.at, earlier: self.earlier.as_ref().map(|snapshot| snapshot.made) }
    }

    /// Picks the snapshot for a place. Returns `None` if the place did not exist at the time.
    pub(super) fn pick_at(&self, place: &Place) -> Result<Option<Pick>, PathError> {
        let stat = |snapshot: Option<&Snapshot>, path: &Path| {
            if_there(place.dir.metadata(way_to(snapshot, path))).map(|found| found.map(Stat::from))
        };
        let mut picked = Pick::Both;
        for path in place.below.ancestors().collect::<Vec<_>>().into_iter().rev() {
            let earlier = self.earlier.as_ref().map(|it| stat(Some(it), path)).transpose()?;
            let later = stat(self.later.as_ref(), path)?;
            let earlier = earlier.flatten();
            let Some(pick) = pick(self.times(), picked, earlier.as_ref(), later.as_ref()) else {
                return Ok(None);
            };
            picked = pick;
        }
        Ok(Some(picked))
    }
}

/// Picks the snapshot for one name, given the pick for its directory. Returns `None` if the name
/// did not exist at that time.
pub(super) fn pick(
    Times { at, earlier: made }: Times,
    parent: Pick,
    earlier: Option<&Stat>,
    later: Option<&Stat>,
) -> Option<Pick> {
    let later = match (parent, later) {
        (Pick::Earlier, _) | (Pick::Both, None) => return earlier.map(|_| Pick::Earlier),
        (_, later) => later?,
    };
    if later.changed <= at {
        return Some(Pick::Later);
    }
    let is_newer = later.born.is_some_and(|born| born > at);
    Some(match earlier {
        None if is_newer && parent == Pick::Both => return None,
        None => Pick::Lost,
        Some(earlier) if later.is_dir() && earlier.may_be(later) => Pick::Both,
        // A different directory now has the name. If it was created after the earlier snapshot, it
        // probably had the name at the requested time.
        Some(_) if later.is_dir() && !is_newer => {
            let is_moved_in = parent == Pick::Both && later.born <= made;
            if is_moved_in { Pick::Earlier } else { Pick::Lost }
        }
        Some(_) => Pick::Earlier,
    })
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::Pick::{Both, Earlier, Later, Lost};
    use super::*;

    /// The earlier snapshot is from second 50.
    fn at_100(parent: Pick, earlier: Option<Stat>, later: Option<Stat>) -> Option<Pick> {
        let [made, at] = [50, 100].map(|second| UNIX_EPOCH + Duration::from_secs(second));
        pick(Times { at, earlier: Some(made) }, parent, earlier.as_ref(), later.as_ref())
    }

    fn file(born: u64, changed: u64) -> Option<Stat> {
        Some(Stat::example(libc::S_IFREG, born, changed))
    }

    fn dir(born: u64, changed: u64) -> Option<Stat> {
        Some(Stat::example(libc::S_IFDIR, born, changed))
    }

    #[test]
    fn a_file_comes_from_the_later_snapshot_unless_it_has_changed_since() {
        assert_eq!(at_100(Later, file(1, 1), file(1, 90)), Some(Later));
        assert_eq!(at_100(Later, file(1, 1), file(1, 110)), Some(Earlier));
        assert_eq!(at_100(Both, file(1, 1), file(110, 110)), Some(Earlier), "saved by rename");
        assert_eq!(at_100(Both, None, file(60, 110)), Some(Lost));
    }

    #[test]
    fn the_directory_tells_when_a_name_came_or_went() {
        assert_eq!(at_100(Later, file(1, 1), None), None, "removed before the time");
        assert_eq!(at_100(Both, file(1, 1), None), Some(Earlier));
        assert_eq!(at_100(Both, None, file(110, 110)), None);
        assert_eq!(at_100(Lost, None, file(110, 110)), Some(Lost), "it may have replaced a file");
    }

    #[test]
    fn a_replaced_directory_comes_whole_from_the_earlier_snapshot() {
        assert_eq!(at_100(Both, dir(1, 1), dir(1, 110)), Some(Both));
        assert_eq!(at_100(Both, dir(1, 1), dir(110, 110)), Some(Earlier));
        assert_eq!(at_100(Earlier, file(1, 1), file(2, 2)), Some(Earlier));
        assert_eq!(at_100(Both, dir(1, 1), dir(2, 110)), Some(Earlier), "swapped by renames");
        assert_eq!(at_100(Both, dir(1, 1), dir(60, 110)), Some(Lost), "replaced before the time");
    }
}
