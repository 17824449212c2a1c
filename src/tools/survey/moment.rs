//! Finds the view of a tree for the name of a snapshot, or for a time.
//!
//! The history takes a snapshot just *before* a change. So if a volume was idle at the requested
//! time, the next snapshot shows it as it was then, and the previous one is too old. The ctimes
//! tell whether it was idle.

use std::os::unix::fs::MetadataExt;

use super::diff::{Renames, compare};
use super::view::{State, View};
use super::{Tree, Volume};
use okapifs_protocol::types::Timestamp;
use okapifs_protocol::wire::queries::PART;

/// Returns the view with the snapshot of that name, or `None` if the tree's own volume has none. A
/// nested volume without such a snapshot is shown at the same time.
pub fn named<'a>(
    tree: &'a Tree,
    volumes: &[Volume],
    name: &str,
) -> anyhow::Result<Option<View<'a>>> {
    let mut view = View::named(tree, volumes, name)?;
    let Some(time) = view.own().map(|snapshot| snapshot.time) else { return Ok(None) };
    for (volume, state) in view.volumes.values_mut() {
        if matches!(state, State::Unknown) {
            *state = state_at(tree, *volume, time)?;
        }
    }
    Ok(Some(view))
}

/// Returns a view that is no later than that time. It is earlier if history has been thinned out.
pub fn at<'a>(tree: &'a Tree, volumes: &[Volume], time: Timestamp) -> anyhow::Result<View<'a>> {
    let part = |volume: &Volume| anyhow::Ok((*volume, state_at(tree, *volume, time)?));
    Ok(View::new(tree, volumes.iter().map(part).collect::<Result<Vec<_>, _>>()?))
}

fn state_at(tree: &Tree, volume: Volume, time: Timestamp) -> anyhow::Result<State> {
    if volume.created > time {
        return Ok(State::Empty);
    }
    let mut earlier = tree.snapshots(volume.id)?;
    earlier.retain(|snapshot| !snapshot.name.starts_with(PART));
    // The dates are out of order if a clock was wrong.
    let last = earlier.iter().rposition(|snapshot| snapshot.time <= time);
    let next = earlier.drain(last.map_or(0, |last| last + 1)..).next().map(State::Snapshot);
    let previous = earlier.pop().map(State::Snapshot);
    if let Some(next) = next
        && was_idle(tree, volume, (previous.clone().unwrap_or(State::Empty), next.clone()), time)?
    {
        return Ok(next);
    }
    Ok(previous.unwrap_or(State::Unknown))
}

/// Returns true if all changes between two states of a volume were made by that time.
fn was_idle(
    tree: &Tree,
    volume: Volume,
    (from, to): (State, State),
    time: Timestamp,
) -> anyhow::Result<bool> {
    let part = Tree { dir: tree.dir.opened()?, top: tree.top_of(volume.id), volume: volume.id };
    // The directory itself is not among the changes if there is no earlier snapshot, but its ctime
    // is the only sign of a removal from it.
    if let (State::Empty, State::Snapshot(next)) = (&from, &to) {
        let top = tree.live()?.open_snapshot(volume.id, &next.name)?.metadata("")?;
        if top.ctime() > time.seconds {
            return Ok(false);
        }
    }
    let (mut from, mut to) = (View::new(&part, [(volume, from)]), View::new(&part, [(volume, to)]));
    let diff = compare((&mut from, &mut to), Renames::Detect, &|_| {})?;
    let mut own = diff.changes.iter().filter(|change| change.node.volume == volume.id);
    Ok(own.all(|change| change.node.ctime <= time))
}
