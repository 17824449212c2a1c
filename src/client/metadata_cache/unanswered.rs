//! The names and attributes that this mount's unanswered changes may already have altered.
//!
//! The author of a change keeps its leases, and updates its cache only when the reply arrives.
//! Other mounts can see the change before that, so the cache must not answer in the meantime.

use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::{Answer, Query};

/// A name in a directory, or an inode's attributes.
pub(crate) type Subject = (Ino, Option<Vec<u8>>);

/// Each subject belongs to a waiting program, so the list is short.
#[derive(Default)]
pub(crate) struct Unanswered(Vec<Subject>);

impl Unanswered {
    /// Returns the subjects to pass to [`Self::end`]. Changes under a grant have none, because
    /// other mounts wait for the grant.
    pub(crate) fn begin(&mut self, ops: &[Op]) -> Vec<Subject> {
        let mut subjects: Vec<Subject> = Vec::new();
        for op in ops {
            subjects.extend(op.names().into_iter().map(|(dir, name)| (dir, Some(name.to_vec()))));
            subjects.extend(op.changed_without_grant().map(|ino| (ino, None)));
        }
        self.0.extend_from_slice(&subjects);
        subjects
    }

    pub(crate) fn end(&mut self, subjects: &[Subject]) {
        for subject in subjects {
            let at = self.0.iter().position(|other| other == subject).expect("it has begun");
            self.0.swap_remove(at);
        }
    }

    /// Returns true if this cached reply may be out of date.
    pub(crate) fn affects(&self, query: &Query, answer: &Result<Answer, Errno>) -> bool {
        match (query, answer) {
            (_, Ok(Answer::Attr(attr))) if self.contains(attr.ino, None) => true,
            (Query::Lookup { parent, name }, _) => self.contains(*parent, Some(name)),
            (Query::GetXattr { ino, .. } | Query::ListXattr { ino }, _) => {
                self.contains(*ino, None)
            }
            (Query::ReadDir { dir, .. }, Ok(Answer::Entries { entries, .. })) => {
                self.0.iter().any(|(ino, name)| match name {
                    Some(_) => ino == dir,
                    None => entries.iter().any(|entry| entry.ino == *ino),
                })
            }
            _ => false,
        }
    }

    pub(crate) fn contains(&self, ino: Ino, name: Option<&[u8]>) -> bool {
        self.0.iter().any(|subject| (subject.0, subject.1.as_deref()) == (ino, name))
    }
}
