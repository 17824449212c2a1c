//! Repeats the source's renames in the destination, so that renamed files need no copying.
//!
//! Renames may form cycles, so everything first goes into the holding directory, deepest path
//! first. From there it goes to its new path, shallowest first. The state says where each entry of
//! that directory belongs, and the next run finishes the second half if this one is interrupted.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use super::destination::{Destination, HOME};
use super::doubts::{Check, Rename, follow};
use super::ledger::Ledger;
use super::source::Source;
use super::state::State;
use okapifs_runtime::system::beneath::{PathError, if_there};

/// The renames of a run, in both directions.
struct Paths<'a> {
    forth: HashMap<&'a Path, &'a Path>,
    back: HashMap<&'a Path, &'a Path>,
}

/// Performs the renames, and returns how many succeeded. The others are put in doubt.
pub(super) fn perform(
    ledger: &Ledger<'_>,
    source: &Source<'_>,
    renames: &[Rename],
) -> Result<u64, PathError> {
    let (destination, pairs) = (ledger.destination, renames.iter().map(|it| (&*it.from, &*it.to)));
    let back = pairs.clone().map(|(from, to)| (to, from)).collect();
    let paths = Paths { forth: pairs.collect(), back };
    let (mut ready, mut failed, mut restricted) = (Vec::new(), Vec::new(), HashSet::new());
    for (number, rename) in renames.iter().enumerate() {
        let prepared = paths.prepare(ledger, source, rename, &mut restricted);
        match unless_failed(destination, prepared)? {
            Some(true) => ready.push(number),
            _ => failed.push(number),
        }
    }
    ready.sort_by_key(|number| Reverse(renames[*number].from.iter().count()));
    for number in ready {
        let held = destination.hold(&renames[number].from, number.to_string().as_ref());
        failed.extend(unless_failed(destination, held)?.is_none().then_some(number));
    }
    let targets = Vec::from_iter(renames.iter().map(|rename| rename.to.clone()));
    failed.extend(finish(ledger, &targets)?);
    // A failed rename leaves its source behind, possibly in a directory that was itself renamed.
    for Rename { from, to } in failed.iter().map(|number| &renames[*number]) {
        let taken =
            |above: &Path| Some(paths.forth.get(above)?.join(from.strip_prefix(above).ok()?));
        for path in from.ancestors().skip(1).filter_map(taken).chain([from.clone(), to.clone()]) {
            ledger.add_tree(&path, Check::Content);
        }
    }
    Ok((renames.len() - failed.len()) as u64)
}

impl<'a> Paths<'a> {
    /// Makes sure that a rename shows no user more than the source does, even if the next run
    /// finishes it without the source. Returns false if the file has to be copied instead.
    fn prepare(
        &self,
        ledger: &Ledger<'_>,
        source: &Source<'_>,
        Rename { from, to }: &'a Rename,
        restricted: &mut HashSet<&'a Path>,
    ) -> Result<bool, PathError> {
        let destination = ledger.destination;
        if from.starts_with(HOME) || to.starts_with(HOME) {
            return Ok(false);
        }
        let old_parent = follow(&self.forth, from.parent().unwrap_or(from));
        let Some(copy) = destination.exact(from)? else {
            return ledger.suspect(&old_parent).map(|()| false);
        };
        for resident in destination.residents_in(from)? {
            let marker = follow(&self.forth, &resident.marker);
            let is_in_source =
                ledger.doubts().has(&marker) || if_there(source.at(&marker)?.metadata())?.is_some();
            if ledger.is_foreign(&resident, is_in_source) {
                return Ok(false);
            }
        }
        destination.try_name(to)?;
        if follow(&self.forth, to) == *to {
            ledger.may_replace(to)?;
        }
        for dir in to.ancestors().skip(1) {
            let now = follow(&self.back, dir);
            if !restricted.contains(dir)
                && follow(&self.forth, &now) == dir
                && destination.exact(&now)?.is_some_and(|found| found.is_dir())
            {
                destination.restrict(source.at(dir)?, &now)?;
            }
            restricted.insert(dir);
        }
        // After a kill, it can land in a directory that should have moved away.
        let may_stray = to.ancestors().skip(1).any(|dir| self.forth.contains_key(dir));
        if !may_stray && to.parent() == Some(&old_parent) {
            return Ok(true);
        }
        // Its old directory may have hidden content that has been removed since.
        let must_close = may_stray || ledger.doubts().reach_into(to);
        match must_close {
            true if destination.abilities.may_be_shared(&copy) => return Ok(false),
            true => destination.close(from)?,
            false => destination.restrict(source.at(to)?, from)?,
        }
        Ok(true)
    }
}

/// Loads the state, and finishes the renames of an interrupted run.
pub(super) fn resume(destination: &Destination<'_>) -> Result<Option<State>, PathError> {
    let Some(state) = destination.load()? else { return Ok(None) };
    let ledger = Ledger::new(destination, state.doubts);
    finish(&ledger, &state.moves)?;
    Ok(Some(State { doubts: ledger.into_doubts(), ..state }))
}

/// Empties the holding directory. Returns the numbers of the entries that could not be put in their
/// places, and were set aside instead.
fn finish(ledger: &Ledger<'_>, targets: &[PathBuf]) -> Result<Vec<usize>, PathError> {
    let destination = ledger.destination;
    let number = |slot: &OsString| slot.to_str()?.parse().ok().filter(|it| *it < targets.len());
    let slots = destination.held()?.into_iter();
    let mut slots: Vec<(Option<usize>, OsString)> = slots.map(|it| (number(&it), it)).collect();
    slots.sort_by_key(|(number, _)| number.map(|number| targets[number].iter().count()));
    let mut failed = Vec::new();
    for (number, slot) in slots {
        let put = |to: &Path| {
            let above = Vec::from_iter(to.ancestors().skip(1));
            above.into_iter().rev().try_for_each(|dir| ledger.ensure_dir(dir).map(drop))?;
            ledger.may_replace(to)?;
            ledger.name_replaced(to)?;
            destination.place(&slot, to)
        };
        let placed = number.map(|number| put(&targets[number])).transpose();
        if unless_failed(destination, placed)?.flatten().is_none() {
            destination.give_up(&slot, number.map_or(slot.as_ref(), |it| &targets[it]))?;
            failed.extend(number);
        }
    }
    Ok(failed)
}

/// Returns `None` for a failure that concerns only one path. The copy that follows reports it.
fn unless_failed<T>(
    destination: &Destination<'_>,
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
