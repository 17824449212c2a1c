//! Replaces one existing file with an old version, without losing the present one.
//!
//! The old version is copied beside the file and swapped with it, so that no reader sees half of
//! it. The present version stays in a snapshot, or else beside the file as `NAME.replaced-1`.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Instant;

use rustix::fs::{OFlags, RenameFlags};
use rustix::io::Errno;

use super::compare::Side;
use super::copy::{QUOTA_DELAY, copy_file, copy_within_quota, overwrite_file};
use super::place::Place;
use super::report::Tally;
use super::snapshots::{Snapshot, if_shown, snapshots_of};
use super::stat::Stat;
use super::undo::wait_for_history;
use super::{Error, Watcher};
use okapifs_runtime::system::beneath::{Dir, PathError, hidden_name, if_there};

/// Gives the file at a place the version that a snapshot shows.
pub(super) fn replace(
    source: &Place,
    snapshot: &Snapshot,
    watcher: Watcher<'_>,
) -> Result<Tally, Error> {
    let (parent, name) = source.dir.parent_of(&source.below)?;
    let old = source.way(Some(snapshot));
    let was = Stat::from(source.dir.metadata(&old)?);
    let from = Side { dir: &source.dir, path: &old, stat: &was };
    let report = |is_whole: bool, kept| {
        sync(&parent, name)?;
        let without_owner = Vec::from_iter((!is_whole).then(|| parent.path_of(name)));
        Ok(Tally { files: 1, kept, without_owner, ..Tally::default() })
    };
    // The source may be in an enclosing volume, which has other snapshots.
    let place = &Place::new(Arc::new(parent.dir("")?), name.into());
    let Some(present) = place.stat(None)? else {
        return report(copy_file(from, &parent, name)?, None);
    };
    let is_safe = is_in_snapshot(place, &present)? || wait_for_history(&place.dir, watcher)?;
    watcher.go_on()?;
    let present = Stat::from(parent.metadata(name)?);
    let beside = hidden_name("restored");
    // If it is still the same file, its other names must show the old version too.
    let is_linked = was.is_file() && was.links > 1 && present.links > 1 && present.may_be(&was);
    let replaced = match is_linked {
        true => {
            let now = Side { dir: &parent, path: Path::new(name), stat: &present };
            copy_file(now, &parent, &beside)
        }
        false => copy_file(from, &parent, &beside).and_then(|is_whole| {
            sync(&parent, &beside)?;
            parent.rename(&beside, name, RenameFlags::EXCHANGE).map(|()| is_whole)
        }),
    };
    let (mut is_whole, kept) = match replaced {
        Ok(is_whole) => (is_whole, keep_or_remove(place, &present, &parent, &beside)?),
        Err(error) => {
            if_there(parent.remove(&beside, false))?;
            if !is_safe || !error.is(Errno::DQUOT) {
                return Err(PathError { path: parent.path_of(name), ..error }.into());
            }
            let (to, deadline) = ((&parent, name), Instant::now() + QUOTA_DELAY);
            (is_linked || copy_within_quota(from, to, Some(&present), deadline)?, None)
        }
    };
    if is_linked {
        is_whole = overwrite_file(from, (&parent, name), &present)?;
    }
    report(is_whole, kept)
}

/// Commits the content of a file, if it is a regular file that this user may read.
pub(super) fn sync(dir: &Dir, name: &OsStr) -> Result<(), PathError> {
    let file = if_shown(dir.regular(name, OFlags::RDONLY))?;
    file.map_or(Ok(()), |file| file.sync_all().map_err(dir.error(name)))
}

/// Returns true if the latest snapshot shows exactly this file at the place.
fn is_in_snapshot(place: &Place, file: &Stat) -> Result<bool, PathError> {
    let Some(latest) = snapshots_of(&place.dir)?.pop() else { return Ok(false) };
    Ok(if_shown(place.stat(Some(&latest)))?.flatten().is_some_and(|shown| shown.is_untouched(file)))
}

/// Removes the replaced file if a snapshot has it, and otherwise gives it a visible name.
fn keep_or_remove(
    place: &Place,
    before: &Stat,
    parent: &Dir,
    replaced: &OsStr,
) -> Result<Option<PathBuf>, PathError> {
    // A program may have written to it meanwhile. The ctime cannot tell, after the rename.
    let now = Stat::from(parent.metadata(replaced)?);
    if is_in_snapshot(place, before)? && (now.size, now.modified) == (before.size, before.modified)
    {
        return parent.remove(replaced, false).map(|()| None);
    }
    sync(parent, replaced)?;
    // Shortened, so that the suffix fits.
    let name = place.below.file_name().unwrap_or_default().to_string_lossy();
    let (short, mut number) = (name.chars().take(50).collect::<String>(), 1);
    loop {
        let kept = format!("{short}.replaced-{number}");
        match parent.rename(replaced, kept.as_ref(), RenameFlags::NOREPLACE) {
            Err(error) if error.is(Errno::EXIST) => number += 1,
            renamed => return renamed.map(|()| Some(parent.path_of(kept))),
        }
    }
}
