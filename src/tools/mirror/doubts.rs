//! The paths at which a destination may differ from its base, and how closely each must be checked.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use bincode::{Decode, Encode};

use crate::survey::diff::{Diff, What};
use okapifs_protocol::wire::survey::Difference;

/// The comparison that a file in the destination must pass to count as up to date.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub(super) enum Check {
    /// The same size and mtime.
    Times,
    /// Only the same bytes, because a program can change a file and keep its mtime.
    Content,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct Doubt {
    itself: Check,
    /// Set if everything below the path is in doubt too.
    below: Option<Check>,
}

/// The paths are relative. Where doubts overlap, the stricter check applies.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Doubts(pub(super) BTreeMap<PathBuf, Doubt>);

/// A rename in the source, from a path in the old base to one in the new.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Rename {
    pub(super) from: PathBuf,
    pub(super) to: PathBuf,
}

impl Doubts {
    fn insert(&mut self, path: PathBuf, new: Doubt) {
        let old = self.0.entry(path).or_insert(new);
        *old = Doubt { itself: old.itself.max(new.itself), below: old.below.max(new.below) };
    }

    pub(super) fn add(&mut self, path: &Path, check: Check) {
        self.insert(path.to_owned(), Doubt { itself: check, below: None });
    }

    pub(super) fn add_tree(&mut self, path: &Path, check: Check) {
        self.insert(path.to_owned(), Doubt { itself: check, below: Some(check) });
    }

    /// Adds the doubts that `other` has at and below one path, at another path.
    pub(super) fn carry(&mut self, other: &Self, from: &Path, to: &Path) {
        if let Some(check) = other.below(from) {
            self.add_tree(to, check);
        }
        for (rest, doubt) in other.under(from) {
            self.insert(to.iter().chain(rest).collect(), doubt);
        }
    }

    fn under<'a>(&'a self, top: &'a Path) -> impl Iterator<Item = (&'a Path, Doubt)> {
        let later = self.0.range(top.to_owned()..);
        later.map_while(move |(path, doubt)| Some((path.strip_prefix(top).ok()?, *doubt)))
    }

    /// Returns the check for everything below a directory, if all of that is in doubt.
    pub(super) fn below(&self, dir: &Path) -> Option<Check> {
        dir.ancestors().filter_map(|above| self.0.get(above)?.below).max()
    }

    /// Returns true if this very path was put in doubt.
    pub(super) fn has(&self, path: &Path) -> bool {
        self.0.contains_key(path)
    }

    /// Returns true if more than the attributes of a path may differ.
    pub(super) fn reach_into(&self, path: &Path) -> bool {
        self.check(path) == Check::Content
            || self.below(path).is_some()
            || self.under(path).any(|(rest, _)| rest != Path::new(""))
    }

    pub(super) fn check(&self, path: &Path) -> Check {
        let own = self.0.get(path).map(|doubt| doubt.itself);
        own.max(self.below(path)).unwrap_or(Check::Times)
    }

    /// Returns the names in a directory that are in doubt, or lead to a path that is.
    pub(super) fn names_in(&self, dir: &Path) -> BTreeSet<OsString> {
        self.under(dir).filter_map(|(rest, _)| rest.iter().next().map(OsStr::to_owned)).collect()
    }
}

/// Returns the renames of a diff, and what is in doubt once they have all been repeated.
pub(super) fn plan(earlier: &Doubts, diff: &Diff) -> (Doubts, Vec<Rename>) {
    let (mut doubts, mut renames) = (earlier.clone(), Vec::new());
    for change in &diff.changes {
        let path = &change.path;
        match &change.what {
            What::Renamed { from } => {
                doubts.add(path, Check::Times);
                doubts.carry(earlier, from, path);
                renames.push(Rename { from: from.clone(), to: path.clone() });
            }
            // A new directory may take over this one in the destination, with what is left in it.
            What::Removed { from } => {
                doubts.add(path, Check::Times);
                doubts.carry(earlier, from, path);
            }
            What::Changed(Difference::Attributes) => doubts.add(path, Check::Times),
            What::Created | What::Changed(Difference::Content) => doubts.add(path, Check::Content),
        }
    }
    for path in diff.unknown.iter().chain(&diff.unlisted) {
        doubts.add_tree(path, Check::Content);
    }
    (doubts, renames)
}

/// Returns what is in doubt while any of the renames may or may not have been repeated.
pub(super) fn while_moving(afterwards: &Doubts, renames: &[Rename]) -> Doubts {
    let mut doubts = afterwards.clone();
    for path in renames.iter().flat_map(|Rename { from, to }| [from, to]) {
        doubts.add_tree(path, Check::Content);
    }
    doubts
}

/// Returns where some renames take a path.
pub(super) fn follow(renames: &HashMap<&Path, &Path>, path: &Path) -> PathBuf {
    let taken = |above: &Path| {
        Some(renames.get(above)?.iter().chain(path.strip_prefix(above).ok()?).collect())
    };
    path.ancestors().find_map(taken).unwrap_or_else(|| path.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stricter_check_wins() {
        let mut doubts = Doubts::default();
        doubts.add("a/b".as_ref(), Check::Content);
        doubts.add_tree("".as_ref(), Check::Times);
        doubts.add("a/b".as_ref(), Check::Times);
        doubts.add_tree("c".as_ref(), Check::Content);
        let checks = ["a", "a/b", "a/b/c", "c/d"].map(|path| doubts.check(path.as_ref()));
        assert_eq!(checks, [Check::Times, Check::Content, Check::Times, Check::Content]);
    }

    #[test]
    fn doubts_follow_a_renamed_directory() {
        let (mut earlier, mut later) = (Doubts::default(), Doubts::default());
        for path in ["a/b/c", "a.b", "ab"] {
            earlier.add(path.as_ref(), Check::Content);
        }
        later.carry(&earlier, "a".as_ref(), "x/y".as_ref());
        assert_eq!(Vec::from_iter(later.0.keys()), [Path::new("x/y/b/c")]);
        assert_eq!(later.names_in("x".as_ref()), ["y".into()].into());
    }
}
