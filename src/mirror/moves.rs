//! Repeats the source's renames in the destination, so that renamed files need no copying.
//!
//! Renames may form cycles, so everything first goes into the holding directory, deepest path first.
//! From there it goes to its new path, shallowest first. The state says where each entry of that
//! directory belongs, and the next run finishes the second half if this one is interrupted.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::destination::{Destination, HOME};
use super::doubts::{Check, Doubts, Rename};
use crate::env::system::beneath::PathError;

/// Performs the renames, and returns how many succeeded. The others are put in doubt.
pub(super) fn perform(
    destination: &Destination,
    renames: &[Rename],
    doubts: &mut Doubts,
) -> Result<u64, PathError> {
    let mut order = Vec::from_iter(renames.iter().enumerate());
    order.sort_by_key(|(_, rename)| Reverse(rename.from.iter().count()));
    let mut failed = Vec::new();
    for (number, Rename { from, to }) in order {
        let take = || {
            let is_there =
                !from.starts_with(HOME) && !to.starts_with(HOME) && destination.has(from)?;
            let slot = OsString::from(number.to_string());
            is_there.then(|| destination.take(from, &destination.moving, &slot)).transpose()
        };
        if unless_failed(destination, take())?.flatten().is_none() {
            failed.push(number);
        }
    }
    let targets = Vec::from_iter(renames.iter().map(|rename| rename.to.clone()));
    failed.extend(finish(destination, &targets)?);
    // A failed rename leaves its source behind, possibly in a directory that was itself renamed.
    let moved: HashMap<&Path, &Path> = renames.iter().map(|it| (&*it.from, &*it.to)).collect();
    for Rename { from, to } in failed.iter().map(|number| &renames[*number]) {
        let taken = |above: &Path| Some(moved.get(above)?.join(from.strip_prefix(above).ok()?));
        for path in from.ancestors().skip(1).filter_map(taken).chain([from.clone(), to.clone()]) {
            doubts.add_tree(&path, Check::Content);
        }
    }
    Ok((renames.len() - failed.len()) as u64)
}

/// Empties the holding directory. Returns the numbers of the entries that could not be put in their
/// places, and were set aside instead.
pub(super) fn finish(
    destination: &Destination,
    targets: &[PathBuf],
) -> Result<Vec<usize>, PathError> {
    let number = |slot: &OsString| slot.to_str()?.parse().ok().filter(|it| *it < targets.len());
    let slots = destination.moving.names()?.into_iter();
    let mut slots: Vec<(Option<usize>, OsString)> =
        slots.map(|(it, _)| (number(&it), it)).collect();
    slots.sort_by_key(|(number, _)| number.map(|number| targets[number].iter().count()));
    let mut failed = Vec::new();
    for (number, slot) in slots {
        let put = |to: &Path| {
            let above = Vec::from_iter(to.ancestors().skip(1));
            above.into_iter().rev().try_for_each(|dir| destination.ensure_dir(dir))?;
            destination.put(&destination.moving, &slot, to)
        };
        let placed = number.map(|number| put(&targets[number])).transpose();
        if unless_failed(destination, placed)?.flatten().is_none() {
            let (keeper, name) = destination.replaced.place_for(slot.as_ref())?;
            destination.moving.move_to(&slot, &keeper, name)?;
            failed.extend(number);
        }
    }
    Ok(failed)
}

/// Returns `None` for a failure that concerns only one path. The copy that follows reports it.
fn unless_failed<T>(
    destination: &Destination,
    done: Result<T, PathError>,
) -> Result<Option<T>, PathError> {
    match done {
        Err(error) if !destination.is_broken_by(&error) => {
            log::debug!("a rename is left to the copy: {error}");
            Ok(None)
        }
        done => done.map(Some),
    }
}
