//! Decides who may read an old version, from the states that the tree has gone through.
//!
//! The rules follow the promises in docs/reference/history.md and share no code with the
//! filesystem.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use super::tree::{Node, READ, ROOT, SEARCH, Tree, User, above, names};

/// The outcome that the promises demand, with the reason.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Verdict {
    Allow(&'static str),
    Deny(&'static str),
    Either(&'static str),
}

/// A name that an inode has had.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Place {
    inode: u64,
    parent: u64,
    path: PathBuf,
}

impl Place {
    /// Returns true for the same path, or the same name in the same directory.
    fn is_same_name(&self, other: &Self) -> bool {
        self.path.as_os_str() == other.path.as_os_str()
            || self.parent == other.parent && self.path.file_name() == other.path.file_name()
    }
}

#[derive(Default)]
pub(super) struct Model {
    /// The tree after each step.
    pub(super) states: Vec<Tree>,
    /// The last step at which each inode existed, and its state then.
    latest: BTreeMap<u64, (usize, Node)>,
    /// The last step at which each name existed.
    places: BTreeMap<Place, usize>,
    /// Inodes that lost a name, each with the step before the loss.
    unlinked: Vec<(u64, usize)>,
}

impl Model {
    pub(super) fn now(&self) -> &Tree {
        self.states.last().expect("a first state")
    }

    pub(super) fn record(&mut self, tree: Tree) {
        let step = self.states.len();
        for (path, node) in &tree {
            self.latest.insert(node.inode, (step, node.clone()));
            if let Some(parent) = path.parent().map(|parent| tree[parent].inode) {
                self.places.insert(Place { inode: node.inode, parent, path: path.clone() }, step);
            }
        }
        if let Some(before) = self.states.last() {
            let inodes = before.values().map(|node| node.inode);
            let lost = inodes.filter(|&it| names(&tree, it).count() < names(before, it).count());
            self.unlinked.extend(lost.map(|inode| (inode, step - 1)));
        }
        self.states.push(tree);
    }

    /// Decides whether the user may read the version that `path` had at `step`.
    pub(super) fn verdict(&self, user: User, step: usize, path: &Path) -> Verdict {
        if user == ROOT {
            return Verdict::Allow("root");
        }
        let then = &self.states[step];
        let inode = then[path].inode;
        if let Some(why) = self.denial(user, step, path) {
            let is_denied = |name| self.denial(user, step, name).is_some();
            return match names(then, inode).all(is_denied) {
                true => Verdict::Deny(why),
                false => Verdict::Either("another hard link is open"),
            };
        }
        if !above(path).all(|dir| then[dir].permits(user, SEARCH)) {
            return Verdict::Either("the user's own directory was closed then");
        }
        let mut since = self.states[step..].iter().flat_map(Tree::values);
        if since.all(|node| node.inode != inode || node.owner == user.id) {
            Verdict::Allow("the owner")
        } else if self.is_anything_closed(user, step, &then[path]) {
            Verdict::Either("a related file or directory is closed")
        } else {
            Verdict::Allow("nothing is closed")
        }
    }

    /// Returns the first rule that denies the user this name of an old version.
    fn denial(&self, user: User, step: usize, path: &Path) -> Option<&'static str> {
        let (then, now) = (&self.states[step], self.now());
        let old = &then[path];
        let blocks = |dir: &Node| {
            !dir.permits(user, SEARCH)
                && dir.owner != user.id
                && self.latest[&dir.inode].1.owner != user.id
        };
        let is_blocked = |tree: &Tree, path: &Path| above(path).any(|dir| blocks(&tree[dir]));
        if !old.permits(user, READ) || is_blocked(then, path) {
            return Some("unreadable then");
        }
        let (last_step, latest) = &self.latest[&old.inode];
        let last = &self.states[*last_step];
        let is_closed = |new: &Node| {
            new.kind() == old.kind() && new.owner != user.id && !new.permits(user, READ)
        };
        if latest.owner == user.id {
            None
        } else if !latest.permits(user, READ) {
            Some("the file is closed")
        } else if names(last, old.inode).all(|name| is_blocked(last, name)) {
            Some("its last path is closed")
        } else if above(path).any(|dir| blocks(&self.latest[&then[dir].inode].1)) {
            Some("a directory of its old path is closed")
        } else if now.get(path).is_some_and(is_closed) {
            Some("the file with its old name is closed")
        } else if above(path).filter_map(|dir| now.get(dir)).any(|it| it.is_dir() && blocks(it)) {
            Some("a new directory on its old path is closed")
        } else {
            None
        }
    }

    /// Returns true if a related inode is closed to the user, was closed when it was removed, or
    /// lost a name below a closed directory.
    fn is_anything_closed(&self, user: User, step: usize, old: &Node) -> bool {
        let related = self.related(step, old.inode);
        let blocks = |dir: &Node| dir.owner != user.id && !dir.permits(user, SEARCH);
        let is_closed = |node: &Node| match node.is_dir() {
            true => blocks(node) || old.is_dir() && !node.permits(user, READ),
            false => !node.permits(user, READ),
        };
        let was_blocked = |&(inode, at): &(u64, usize)| {
            let tree = &self.states[at];
            at >= step
                && related.contains(&inode)
                && names(tree, inode).flat_map(above).any(|dir| blocks(&tree[dir]))
        };
        related.iter().any(|inode| is_closed(&self.latest[inode].1))
            || self.unlinked.iter().any(was_blocked)
    }

    /// Returns the inode, the directories that have held it since `step`, the inodes that have had
    /// one of its names, and the same for each of those.
    fn related(&self, step: usize, inode: u64) -> BTreeSet<u64> {
        let places = || self.places.iter().filter(|(_, at)| **at >= step).map(|(place, _)| place);
        let (mut related, mut pending) = (BTreeSet::new(), vec![inode]);
        while let Some(inode) = pending.pop() {
            if related.insert(inode) {
                for place in places().filter(|place| place.inode == inode) {
                    pending.push(place.parent);
                    pending.extend(places().filter(|it| it.is_same_name(place)).map(|it| it.inode));
                }
            }
        }
        related
    }
}
