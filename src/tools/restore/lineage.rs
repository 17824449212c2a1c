//! Follows a path back through all snapshots.
//!
//! In each snapshot the path itself counts first, because programs save by renaming. If it is not
//! there, the search follows the directories above it to their earlier names, and then the file.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use rustix::io::Errno;

use super::Error;
use super::place::{Open, Place};
use super::snapshots::{Snapshot, if_shown, snapshots_of};
use super::stat::Stat;
use okapifs_protocol::wire::queries::EARLIER_PATH_ATTRIBUTE;
use okapifs_runtime::system::beneath::{PathError, by_descriptor};
use okapifs_runtime::system::copy::xattr;

/// A file or directory as a snapshot or the present shows it.
#[derive(Clone, Debug)]
pub(super) struct Sighting {
    pub(super) place: Place,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) stat: Stat,
}

impl Sighting {
    fn at(place: &Place, snapshot: Option<&Snapshot>) -> Result<Option<Self>, PathError> {
        let stat = if_shown(place.stat(snapshot))?.flatten();
        Ok(stat.map(|stat| Self { place: place.clone(), snapshot: snapshot.cloned(), stat }))
    }

    /// Finds the same file under another name in an earlier snapshot of `top`.
    fn follow(&self, top: &Place, snapshot: &Snapshot) -> Result<Option<Self>, PathError> {
        let Some(ino) = if_shown(top.dir.number("", "user.okapifs.ino"))?.flatten() else {
            return Ok(None);
        };
        let (dir, way) = (&self.place.dir, self.place.way(self.snapshot.as_ref()));
        let name = format!("{EARLIER_PATH_ATTRIBUTE}{ino}.{}", snapshot.name);
        let path = dir
            .handle(&way)
            .and_then(|file| xattr(&by_descriptor(&file), name.as_ref()).map_err(dir.error(&way)));
        let earlier = match if_shown(path) {
            Ok(Some(path)) => OsString::from_vec(path).into(),
            // ERANGE means that the snapshot's name is too long for an attribute.
            Err(error) if !error.is(Errno::NODATA) && !error.is(Errno::RANGE) => return Err(error),
            _ => return Ok(None),
        };
        Self::at(&Place { earlier, ..top.clone() }, Some(snapshot))
    }
}

/// Returns the sightings of a path, the oldest first. The present is last, if the path exists.
pub(super) fn sightings(path: &Path, open: Open<'_>) -> Result<Vec<Sighting>, Error> {
    let volumes = Place::by_volume(path, open)?;
    let Some((own, enclosing)) = volumes.split_first() else { return Ok(Vec::new()) };
    let present = own.last().map(|nearest| Sighting::at(nearest, None)).transpose()?.flatten();
    let (mut all, is_gone) = in_volume(own, present.as_ref())?;
    // The mount gives no order for the snapshots of different volumes, so their dates decide.
    let made = |it: &Sighting| it.snapshot.as_ref().map(|snapshot| snapshot.made);
    for places in enclosing {
        let mut end = all.len();
        for outer in in_volume(places, None)?.0.into_iter().rev() {
            end = all[..end].iter().rposition(|it| made(it) < made(&outer)).map_or(0, |it| it + 1);
            all.insert(end, outer);
        }
    }
    all.extend(present);
    if is_gone && all.is_empty() { Err(Error::VolumeGone(path.to_owned())) } else { Ok(all) }
}

/// Returns the sightings in the snapshots of one volume, the oldest first. Also returns true if the
/// path was last seen in a nested volume that they do not cover.
fn in_volume(
    places: &[Place],
    present: Option<&Sighting>,
) -> Result<(Vec<Sighting>, bool), PathError> {
    // The outermost directory is in the most snapshots, but the caller may be unable to list them.
    let mut listed = Vec::new();
    for place in places {
        let count = Snapshot::count(&place.dir)?;
        listed.extend((count > 0).then_some((place, count)));
    }
    let Some((top, _)) = listed.iter().rev().max_by_key(|(_, count)| *count) else {
        return Ok((Vec::new(), false));
    };
    let (mut all, mut is_gone) = (Vec::new(), false);
    let mut later = present.cloned();
    for snapshot in snapshots_of(&top.dir)?.into_iter().rev() {
        let mut found = Sighting::at(top, Some(&snapshot))?;
        for (place, _) in listed.iter().filter(|(place, _)| place.below != top.below) {
            if found.is_none()
                && let Some(own) = Snapshot::named(&place.dir, &snapshot.name)?
            {
                found = Sighting::at(place, Some(&own))?;
            }
        }
        if let Some(later) = later.filter(|it| found.is_none() && it.stat.is_file()) {
            found = later.follow(top, &snapshot)?;
        }
        is_gone |= present.is_none() && all.is_empty() && top.is_left_out(&snapshot);
        all.extend(found.clone());
        later = found;
    }
    all.reverse();
    Ok((all, is_gone))
}

/// Finds a path in the snapshot of that name, even if it had another name then.
pub fn in_snapshot(path: &Path, name: &str, open: Open<'_>) -> Result<(Place, Snapshot), Error> {
    if let Some(found) = Place::in_snapshot(path, name, open)? {
        return Ok(found);
    }
    let all = sightings(path, open)?.into_iter();
    let found = all.filter_map(|it| Some((it.place, it.snapshot?))).rfind(|it| it.1.name == name);
    found.ok_or_else(|| Error::NotInSnapshot { path: path.to_owned(), name: name.to_owned() })
}

/// The names that a directory no longer has.
#[derive(Default)]
pub struct Removed {
    /// Each with the latest snapshot that shows it.
    pub entries: BTreeMap<OsString, (Place, Snapshot)>,
    /// Nested volumes, whose history has left with them.
    pub volumes: BTreeSet<OsString>,
}

/// Lists the names that were removed from a directory, or from an earlier directory at its path.
pub fn removed_from(path: &Path, open: Open<'_>) -> Result<Removed, PathError> {
    let names = open(path)?.names()?.into_iter().map(|(name, _)| name);
    let (mut seen, mut listed): (HashSet<OsString>, _) = (names.collect(), HashSet::new());
    let mut removed = Removed::default();
    for places in Place::by_volume(path, open)? {
        let outermost = places.iter().find(|it| Snapshot::count(&it.dir).is_ok_and(|all| all > 0));
        let nearest = places.last().filter(|it| outermost.is_some_and(|top| top.below != it.below));
        for place in nearest.into_iter().chain(outermost) {
            for snapshot in snapshots_of(&place.dir)?.into_iter().rev() {
                // Most snapshots were made for a change elsewhere, and have the same names.
                let stat = if_shown(place.stat(Some(&snapshot)))?.flatten();
                if !stat.is_some_and(|it| listed.insert(it.changed)) {
                    continue;
                }
                let names = place.dir.dir(place.way(Some(&snapshot))).and_then(|it| it.names());
                for (name, is_directory) in if_shown(names)?.unwrap_or_default() {
                    if !seen.insert(name.clone()) {
                        continue;
                    }
                    match place.join(&name) {
                        entry if is_directory && entry.is_left_out(&snapshot) => {
                            removed.volumes.insert(name);
                        }
                        entry => drop(removed.entries.insert(name, (entry, snapshot.clone()))),
                    }
                }
            }
        }
    }
    Ok(removed)
}
