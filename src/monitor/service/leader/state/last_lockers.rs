//! The sessions that have last taken a lock on each file.
//!
//! A mount that has lost its session asks for this before it replays changes that it made under a
//! lock. The answer "unknown" is always safe, because the mount then parks its data. So a new
//! leader knows only the holders of lock delegations, and a table that grows too large is emptied.

use std::collections::HashMap;

use crate::types::{Ino, SessionId};

const FILES_MAX: usize = 100_000;

#[derive(Default, Debug)]
pub(crate) struct LastLockers {
    /// For each file, the last session that locked it, and the last different session before that.
    files: HashMap<Ino, (SessionId, Option<SessionId>)>,
}

impl LastLockers {
    pub(crate) fn locked(&mut self, ino: Ino, session: SessionId) {
        let before = self.other_than(ino, session);
        if self.files.len() >= FILES_MAX {
            self.files.clear();
        }
        self.files.insert(ino, (session, before));
    }

    /// The last session apart from `asker` that took a lock on the file.
    pub(crate) fn other_than(&self, ino: Ino, asker: SessionId) -> Option<SessionId> {
        let (last, before) = *self.files.get(&ino)?;
        if last == asker { before } else { Some(last) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_asker_does_not_hide_the_session_before_it() {
        let (mut lockers, file) = (LastLockers::default(), Ino(7));
        let [old, other, new] = [1, 2, 3].map(SessionId);
        assert_eq!(lockers.other_than(file, new), None);
        [old, new, new].into_iter().for_each(|session| lockers.locked(file, session));
        assert_eq!(lockers.other_than(file, new), Some(old));
        [other, new].into_iter().for_each(|session| lockers.locked(file, session));
        assert_eq!(lockers.other_than(file, new), Some(other));
    }
}
