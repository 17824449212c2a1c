//! The model of the names in a small tree of directories.
//!
//! The rules are those of `docs/reference/coherence.md` and `docs/reference/mount-failures.md`:
//!
//! 1. Every mount sees a change as soon as it has returned.
//! 2. A change is saved once fsync of its file or of a directory has returned, or another mount has
//!    used its directory.
//! 3. Exception to 1: when a mount dies or loses its session, its unsaved changes may be undone,
//!    without gaps within a directory. The mount may replay them later, in order, but only where
//!    no other mount has changed those names.
//! 4. If a change is not replayed, the next fsync of its file and the next fsync of its directory
//!    fail. So does every change that was waiting for the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hash;

use super::{Fates, Model};
use crate::history::{Fate, Owner, Span};
use okapifs_protocol::types::Errno;

/// The number of a file or directory. The program gives it to each inode as its user ID.
pub(crate) type Tag = u32;
pub(crate) const TOP: Tag = 0;
/// A directory, and a name in it.
pub(crate) type Name = (Tag, char);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Change {
    Make(Name, Tag),
    Remove(Name),
    /// `leaves` is the whiteout that takes the old name.
    Rename {
        from: Name,
        to: Name,
        replaces: bool,
        leaves: Option<Tag>,
    },
}

/// An answer of `None` is unknown. [`Errno::NotFound`] also stands for a removed directory.
#[derive(Clone, Debug)]
pub(crate) enum Call {
    Change(Change, Option<Result<(), Errno>>),
    Lookup(Name, Option<Tag>),
    /// A removed directory is empty.
    List(Tag, BTreeSet<char>),
    SyncDirectory(Tag),
    SyncFile(Tag),
    /// An fsync of this file or directory has failed.
    Reported(Tag),
}

#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct Names {
    /// The entries that every mount sees, including the unsaved changes.
    entries: BTreeMap<Name, Tag>,
    unsaved: Vec<Effect>,
    /// Changes that were undone, and may still be replayed.
    undone: Vec<Effect>,
    /// The files and directories whose next fsync must fail, for each process.
    untold: BTreeSet<(i32, Tag)>,
    /// The sessions that have lost a change for good.
    losers: BTreeSet<Owner>,
}

#[derive(Clone, PartialEq, Eq, Hash, Debug)]
struct Effect {
    by: Owner,
    /// Each name, with its inode before and after the change.
    edits: Vec<(Name, Option<Tag>, Option<Tag>)>,
    /// The directories whose entries or existence it changes.
    dirs: BTreeSet<Tag>,
    /// The inode that it gives a name.
    named: Option<Tag>,
    /// The program got no answer, so it need not be told of a loss.
    is_unknown: bool,
}

impl Effect {
    /// The inodes whose fsync covers this change.
    fn reported_by(&self) -> impl Iterator<Item = Tag> {
        self.edits.iter().map(|(name, ..)| name.0).chain(self.named)
    }
}

impl Names {
    fn exists(&self, dir: Tag) -> bool {
        dir == TOP || self.entries.values().any(|tag| *tag == dir)
    }

    fn list(&self, dir: Tag) -> BTreeSet<char> {
        self.entries.keys().filter(|name| name.0 == dir).map(|name| name.1).collect()
    }

    /// Returns what a change would do.
    fn effect(&self, change: Change, by: Owner, is_unknown: bool) -> Result<Effect, Errno> {
        let at = |name: Name| self.entries.get(&name).copied();
        let edits = match change {
            Change::Make(name, _) | Change::Rename { to: name, .. } if !self.exists(name.0) => {
                return Err(Errno::NotFound);
            }
            Change::Make(name, _) if at(name).is_some() => return Err(Errno::Exists),
            Change::Make(name, tag) => vec![(name, None, Some(tag))],
            Change::Remove(name) if self.list(at(name).ok_or(Errno::NotFound)?).is_empty() => {
                vec![(name, at(name), None)]
            }
            Change::Remove(_) => return Err(Errno::NotEmpty),
            Change::Rename { from, .. } if at(from).is_none() => return Err(Errno::NotFound),
            Change::Rename { to, replaces: false, .. } if at(to).is_some() => {
                return Err(Errno::Exists);
            }
            Change::Rename { from, to, leaves, .. } => {
                vec![(from, at(from), leaves), (to, at(to), at(from))]
            }
        };
        let named = edits.iter().find_map(|(_, _, after)| *after);
        Ok(Effect { by, dirs: self.dirs_of(change), edits, named, is_unknown })
    }

    fn dirs_of(&self, change: Change) -> BTreeSet<Tag> {
        match change {
            Change::Make((dir, _), tag) => [dir, tag].into(),
            Change::Remove(name) => {
                self.entries.get(&name).copied().into_iter().chain([name.0]).collect()
            }
            Change::Rename { from, to, .. } => [from.0, to.0].into(),
        }
    }

    fn set(&mut self, name: Name, tag: Option<Tag>) {
        match tag {
            Some(tag) => self.entries.insert(name, tag),
            None => self.entries.remove(&name),
        };
    }

    /// Saves the changes that are `wanted`, and the earlier ones that they depend on.
    fn save(&mut self, wanted: impl Fn(&Effect) -> bool) {
        let mut needed: BTreeSet<Tag> = BTreeSet::new();
        for at in (0..self.unsaved.len()).rev() {
            if wanted(&self.unsaved[at]) || !self.unsaved[at].dirs.is_disjoint(&needed) {
                needed.extend(self.unsaved.remove(at).dirs);
            }
        }
    }

    /// Rule 3: returns every way to save or undo the unsaved changes of an owner.
    fn without(mut self, owner: Owner) -> Vec<Self> {
        let Some(at) = self.unsaved.iter().rposition(|effect| effect.by == owner) else {
            return vec![self];
        };
        let (mut saved, last) = (self.clone(), self.unsaved[at].clone());
        saved.save(|effect| *effect == last);
        let mut states = saved.without(owner);
        if self.unsaved[at + 1..].iter().all(|later| later.dirs.is_disjoint(&last.dirs)) {
            self.unsaved.remove(at);
            last.edits.iter().for_each(|(name, before, _)| self.set(*name, *before));
            let first = self.undone.iter().position(|effect| effect.by >= owner);
            self.undone.insert(first.unwrap_or(self.undone.len()), last);
            states.extend(self.without(owner));
        }
        states
    }

    /// Returns every way in which the process may have replayed its undone changes so far. A replay
    /// stops at the first change that is lost, so the rest of a finished replay is lost.
    fn replayed(self, pid: i32, fate: Fate, is_finished: bool) -> Vec<Self> {
        let mut states = vec![self];
        while let Some(mut next) = states.last().cloned()
            && let Some(first) = next.undone.iter().position(|effect| effect.by.pid == pid)
            && let effect = next.undone.remove(first)
            && let Some(next) = next.replay(&effect)
        {
            states.push(next);
        }
        for state in states.iter_mut().filter(|_| is_finished) {
            let lost = Vec::from_iter(state.undone.extract_if(.., |effect| effect.by.pid == pid));
            lost.iter().filter(|_| fate != Fate::Dead).for_each(|effect| state.lose(effect));
        }
        states
    }

    fn replay(mut self, effect: &Effect) -> Option<Self> {
        self.save(|other| !other.dirs.is_disjoint(&effect.dirs));
        for &(name, before, after) in &effect.edits {
            let now = self.entries.get(&name).copied();
            let is_untouched = now == before || now.is_none() && after.is_some();
            if !is_untouched
                || !self.exists(name.0)
                || now.is_some_and(|tag| !self.list(tag).is_empty())
            {
                return None;
            }
            self.set(name, after);
        }
        Some(self)
    }

    fn lose(&mut self, effect: &Effect) {
        if !effect.is_unknown {
            self.untold.extend(effect.reported_by().map(|tag| (effect.by.pid, tag)));
            self.losers.insert(effect.by);
        }
    }

    /// Returns true if an fsync of this inode may not succeed, because a change is lost or undone.
    fn is_missing(&self, pid: i32, tag: Tag) -> bool {
        let mut undone = self.undone.iter().filter(|one| one.by.pid == pid && !one.is_unknown);
        self.untold.contains(&(pid, tag))
            || undone.any(|effect| effect.reported_by().any(|inode| inode == tag))
    }

    /// Returns the directories that a call uses.
    fn used_by(&self, call: &Call) -> BTreeSet<Tag> {
        match *call {
            Call::Change(change, _) => self.dirs_of(change),
            Call::Lookup((dir, _), _) | Call::List(dir, _) => [dir].into(),
            Call::SyncDirectory(_) | Call::SyncFile(_) | Call::Reported(_) => BTreeSet::new(),
        }
    }

    fn apply(mut self, call: &Call, span: Span) -> Vec<Self> {
        let (pid, used) = (span.by.pid, self.used_by(call));
        let unchanged = self.clone();
        self.save(|effect| effect.by.pid != pid && !effect.dirs.is_disjoint(&used));
        let is_explained = match *call {
            Call::Change(change, answer) => {
                let effect = self.effect(change, span.by, answer.is_none());
                let outcome = effect.as_ref().map(drop).map_err(|errno| *errno);
                let is_refused = outcome.is_ok() && self.losers.contains(&span.first);
                if let Ok(effect) = effect {
                    effect.edits.iter().for_each(|(name, _, after)| self.set(*name, *after));
                    // Changes in different directories have no order. One is chosen to merge
                    // states.
                    let is_before = |other: &Effect| {
                        other.by <= effect.by || !other.dirs.is_disjoint(&effect.dirs)
                    };
                    self.unsaved.insert(
                        self.unsaved.iter().rposition(is_before).map_or(0, |at| at + 1),
                        effect,
                    );
                }
                let Some(answer) = answer else { return vec![unchanged, self] };
                answer == outcome && !is_refused
            }
            Call::Lookup(name, found) => self.entries.get(&name).copied() == found,
            Call::List(dir, ref names) => self.list(dir) == *names,
            Call::SyncDirectory(dir) => {
                self.save(|effect| effect.by.pid == pid);
                !self.is_missing(pid, dir)
            }
            Call::SyncFile(file) => {
                self.save(|effect| effect.by.pid == pid && effect.named == Some(file));
                !self.is_missing(pid, file)
            }
            Call::Reported(tag) => {
                self.untold.remove(&(pid, tag));
                true
            }
        };
        Vec::from_iter(is_explained.then_some(self))
    }
}

impl Model for Names {
    type Call = Call;

    fn step(&self, call: &Call, span: Span, fates: Fates<'_>) -> Vec<Self> {
        let mut states = vec![self.clone()];
        let owners =
            BTreeSet::from_iter(self.unsaved.iter().chain(&self.undone).map(|effect| effect.by));
        let (gone, used) = (
            owners.into_iter().filter(|owner| fates(*owner, span.ended) != Fate::Intact),
            self.used_by(call),
        );
        for owner in gone {
            // The call may have taken effect while that session still existed, or before its own
            // mount has noticed the end.
            let fate = fates(owner, span.began);
            let before = if fate == Fate::Intact || owner == span.first {
                states.clone()
            } else {
                Vec::new()
            };
            // A mount that works in a newer session has finished its replay.
            let is_finished = fate == Fate::Dead || span.by.pid == owner.pid && span.by != owner;
            let replayed = |state: Self| {
                let is_relevant = state.undone.iter().any(|effect| !effect.dirs.is_disjoint(&used));
                if is_finished || is_relevant {
                    state.replayed(owner.pid, fate, is_finished)
                } else {
                    vec![state]
                }
            };
            states = states
                .into_iter()
                .flat_map(|state| state.without(owner))
                .flat_map(replayed)
                .chain(before)
                .collect();
        }
        states.into_iter().flat_map(|state| state.apply(call, span)).collect()
    }

    fn is_observation(call: &Call) -> bool {
        !matches!(call, Call::Reported(_) | Call::Change(_, None | Some(Ok(()))))
    }

    fn core(&self) -> impl Hash {
        (&self.entries, &self.undone)
    }

    fn covers(&self, other: &Self) -> bool {
        let mut unsaved = self.unsaved.iter();
        (&self.entries, &self.undone) == (&other.entries, &other.undone)
            && other.unsaved.iter().all(|theirs| unsaved.any(|ours| ours == theirs))
            && self.untold.is_subset(&other.untold)
            && self.losers.is_subset(&other.losers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::{span, unexplained};

    const JOB: Name = (TOP, 'a');

    fn take_job(name: char) -> Call {
        Call::Change(
            Change::Rename { from: JOB, to: (TOP, name), replaces: false, leaves: None },
            Some(Ok(())),
        )
    }

    /// The file 7 has the name [`JOB`]. Each call is made by that process in that session, and
    /// session 1 ends after the first call.
    fn is_explained(calls: &[(i32, u64, Call)]) -> bool {
        let timed = |(at, (pid, session, call)): (usize, &(i32, u64, Call))| {
            (span(*pid, *session, 2 * at, 2 * at + 1), call.clone())
        };
        let calls = Vec::from_iter(calls.iter().enumerate().map(timed));
        let names = Names { entries: [(JOB, 7)].into(), ..Names::default() };
        unexplained(names, &calls, &|owner, at| {
            if owner.session.0 != 1 || at <= 1 { Fate::Intact } else { Fate::Evicted }
        })
        .is_none()
    }

    #[test]
    fn an_unsaved_change_is_undone_only_with_its_session() {
        assert!(!is_explained(&[(1, 3, take_job('b')), (2, 2, Call::Lookup(JOB, Some(7)))]));
        let undone = [(1, 1, take_job('b')), (2, 2, Call::Lookup(JOB, Some(7)))];
        assert!(is_explained(&[&undone[..], &[(2, 2, Call::List(TOP, ['b'].into()))]].concat()));
        let seen = [(1, 1, take_job('b')), (2, 2, Call::Lookup(JOB, None))];
        assert!(!is_explained(&[&seen[..], &undone[1..]].concat()));
    }

    #[test]
    fn a_lost_rename_is_reported_by_fsync() {
        let twice = [(1, 1, take_job('b')), (2, 2, take_job('c'))];
        assert!(is_explained(
            &[&twice[..], &[(1, 3, Call::Reported(7)), (1, 3, Call::SyncFile(7))]].concat()
        ));
        for sync in [Call::SyncFile(7), Call::SyncDirectory(TOP)] {
            assert!(!is_explained(&[&twice[..], &[(1, 3, sync)]].concat()));
        }
    }
}
