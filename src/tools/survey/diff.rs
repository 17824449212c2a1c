//! Compares two views of a tree, at the cost of what changed.
//!
//! 1. The monitors list the inodes that both views have, and that differ.
//! 2. Each directory among them is compared, which yields the names that *left* and *arrived*.
//! 3. A directory that arrived from outside the tree is listed, so that everything in it arrives
//!    too. Likewise, everything leaves in a directory that left the tree.
//! 4. An inode that left one name and arrived at another was renamed. The rest was removed or
//!    created.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use super::view::{State, View};
use crate::admin::unexpected;
use okapifs_protocol::types::{FileKind, Ino, VolumeId};
use okapifs_protocol::wire::survey::{Difference, Name, Node, Row, Survey};

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// The path in the later view. For a removed file, this is where the renames of its
    /// directories would have taken it.
    pub path: PathBuf,
    pub what: What,
    pub node: Node,
}

/// The changes of one path are listed in this order.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum What {
    Removed { from: PathBuf },
    Renamed { from: PathBuf },
    Created,
    Changed(Difference),
}

#[derive(Debug, Default)]
pub struct Diff {
    /// Sorted by path.
    pub changes: Vec<Change>,
    /// The volumes that have no snapshot in one of the views. Anything below them may have changed.
    pub unknown: Vec<PathBuf>,
    /// The trees that changed as a whole, such as removed volumes. Their files are not listed.
    pub unlisted: Vec<PathBuf>,
}

/// How renames are reported.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Renames {
    Detect,
    /// As the removal and the creation of everything that moved.
    SpellOut,
}

/// A directory whose entries must be read.
struct Visit {
    dir: Ino,
    volume: VolumeId,
    /// Its path in the earlier view, if its entries there are wanted.
    then: Option<PathBuf>,
    /// As [`Change::path`].
    now: PathBuf,
    /// Whether its entries in the later view are wanted.
    is_there: bool,
}

struct Comparison<'a, 'b> {
    from: &'a mut View<'b>,
    to: &'a mut View<'b>,
    renames: Renames,
    visits: Vec<Visit>,
    diff: Diff,
}

/// Compares two views. `progress` gets the number of changes that were found so far.
pub fn compare<'b>(
    (from, to): (&mut View<'b>, &mut View<'b>),
    renames: Renames,
    progress: &dyn Fn(usize),
) -> anyhow::Result<Diff> {
    let volumes = Vec::from_iter(to.volumes.keys().copied());
    let mut comparison =
        Comparison { from, to, renames, visits: Vec::new(), diff: Diff::default() };
    for volume in volumes {
        comparison.volume(volume, progress)?;
    }
    while let Some(visit) = comparison.visits.pop() {
        comparison.visit(&visit, progress)?;
    }
    let mut diff = comparison.diff;
    if renames == Renames::Detect {
        diff.changes = merge_saves(pair_renames(diff.changes));
    }
    diff.changes.sort_by(|one, other| (&one.path, &one.what).cmp(&(&other.path, &other.what)));
    Ok(diff)
}

impl Comparison<'_, '_> {
    /// Finds the changed inodes of a volume that is in the tree in both views.
    fn volume(&mut self, volume: VolumeId, progress: &dyn Fn(usize)) -> anyhow::Result<()> {
        let (Some(_), Some((now, top))) = (self.from.root(volume)?, self.to.root(volume)?) else {
            return Ok(());
        };
        let (from, to) = match (self.from.state(volume), self.to.state(volume)) {
            (State::Snapshot(from), State::Snapshot(to)) if from.id.op <= to.id.op => {
                (from.id, to.id.op)
            }
            (State::Empty, State::Snapshot(_)) => {
                self.visits.push(Visit { dir: top, volume, then: None, now, is_there: true });
                return Ok(());
            }
            (State::Empty, State::Empty) => return Ok(()),
            _ => {
                self.diff.unknown.push(now);
                return Ok(());
            }
        };
        self.to.tree.each_row(Survey::Changed { top, from, to }, |row| {
            let Row::Changed { node, difference, name } = row else { return Err(unexpected()) };
            progress(self.diff.changes.len());
            self.changed(volume, node, difference, name.as_ref())
        })
    }

    fn changed(
        &mut self,
        volume: VolumeId,
        node: Node,
        difference: Difference,
        name: Option<&Name>,
    ) -> anyhow::Result<()> {
        let paths = match name {
            Some(name) => Vec::from_iter(self.to.path(name)?),
            None if node.kind != FileKind::Directory => self.to.file(volume, node.ino)?,
            None => {
                let then = self.from.directory(volume, node.ino)?;
                let now = self.to.directory(volume, node.ino)?.filter(|_| then.is_some());
                let Some(now) = now else { return Ok(()) };
                let (dir, is_there) = (node.ino, true);
                self.visits.push(Visit { dir, volume, then, now: now.clone(), is_there });
                // The directory of a nested volume is reported with that volume.
                Vec::from_iter((node.volume == volume).then_some(now))
            }
        };
        let what = What::Changed(difference);
        let change = |path| Change { path, what: what.clone(), node };
        self.diff.changes.extend(paths.into_iter().map(change));
        Ok(())
    }

    fn visit(&mut self, visit: &Visit, progress: &dyn Fn(usize)) -> anyhow::Result<()> {
        let from = self.from.snapshot(visit.volume).filter(|_| visit.then.is_some());
        let to = self.to.snapshot(visit.volume).filter(|_| visit.is_there);
        self.to.tree.each_row(Survey::Entries { dir: visit.dir, from, to }, |row| {
            let Row::Entry { name, old, new } = row else { return Err(unexpected()) };
            progress(self.diff.changes.len());
            let name = OsStr::from_bytes(&name.bytes);
            if let Some((node, then)) = old.zip(visit.then.as_ref()) {
                self.left(visit.volume, node, then.join(name), visit.now.join(name))?;
            }
            new.map_or(Ok(()), |node| self.arrived(visit.volume, node, visit.now.join(name)))
        })
    }

    /// Records that a name in a directory of `volume` no longer leads to an inode.
    fn left(
        &mut self,
        volume: VolumeId,
        node: Node,
        from: PathBuf,
        path: PathBuf,
    ) -> anyhow::Result<()> {
        if node.kind == FileKind::Directory
            && (self.renames == Renames::SpellOut || self.to.directory(volume, node.ino)?.is_none())
        {
            self.from.learn(node.ino, from.clone());
            let (dir, volume, then, now) =
                (node.ino, node.volume, Some(from.clone()), path.clone());
            match self.from.snapshot(volume) {
                Some(_) => self.visits.push(Visit { dir, volume, then, now, is_there: false }),
                None => self.diff.unlisted.push(now),
            }
        }
        self.diff.changes.push(Change { path, what: What::Removed { from }, node });
        Ok(())
    }

    /// Records that a name in a directory of `volume` now leads to an inode.
    fn arrived(&mut self, volume: VolumeId, node: Node, path: PathBuf) -> anyhow::Result<()> {
        if node.kind == FileKind::Directory
            && (self.renames == Renames::SpellOut
                || self.from.directory(volume, node.ino)?.is_none())
        {
            self.to.learn(node.ino, path.clone());
            let (dir, volume, now) = (node.ino, node.volume, path.clone());
            match self.to.state(volume) {
                State::Snapshot(_) => {
                    self.visits.push(Visit { dir, volume, then: None, now, is_there: true });
                }
                State::Empty => {}
                State::Unknown | State::Live => self.diff.unknown.push(now),
            }
        }
        self.diff.changes.push(Change { path, what: What::Created, node });
        Ok(())
    }
}

/// Turns the removal and the creation of a name of the same inode into a rename.
fn pair_renames(changes: Vec<Change>) -> Vec<Change> {
    let (removed, mut rest): (Vec<_>, Vec<_>) =
        changes.into_iter().partition(|change| matches!(change.what, What::Removed { .. }));
    let mut by_inode: HashMap<Ino, Vec<Change>> = HashMap::new();
    for change in removed {
        by_inode.entry(change.node.ino).or_default().push(change);
    }
    for change in rest.iter_mut().filter(|change| change.what == What::Created) {
        if let Some(Change { what: What::Removed { from }, .. }) =
            by_inode.get_mut(&change.node.ino).and_then(Vec::pop)
        {
            change.what = What::Renamed { from };
        }
    }
    rest.extend(by_inode.into_values().flatten());
    rest
}

/// Reports a file that replaced another as a change, because that is how editors save. Also drops
/// the change of a file that is new in the tree.
fn merge_saves(changes: Vec<Change>) -> Vec<Change> {
    let mut by_path: BTreeMap<PathBuf, Vec<(What, Node)>> = BTreeMap::new();
    for Change { path, what, node } in changes {
        by_path.entry(path).or_default().push((what, node));
    }
    let mut merged = Vec::new();
    for (path, mut all) in by_path {
        all.sort_by(|one, other| one.0.cmp(&other.0));
        if all.iter().any(|(what, _)| *what == What::Created) {
            all.retain(|(what, _)| !matches!(what, What::Changed(_)));
        }
        if let [(What::Removed { .. }, old), (What::Created, new)] = all[..]
            && old.kind == new.kind
            && new.kind != FileKind::Directory
        {
            all = vec![(What::Changed(Difference::Content), new)];
        }
        merged.extend(all.into_iter().map(|(what, node)| Change {
            path: path.clone(),
            what,
            node,
        }));
    }
    merged
}
