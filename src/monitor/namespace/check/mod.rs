//! An online consistency check of the namespace invariants (listed in [`super`]).
//!
//! The check scans all keys in order, and compares each record with the records that must agree
//! with it. It runs in portions of bounded work. Each portion saves its progress in a cursor, and
//! the next one resumes from there on the then-current state. Problems that are visible from one
//! record and its neighbours are always reported. Sums that span portions (the entries of a large
//! directory, the usage of a volume) are compared only if no command was applied in between. On a
//! busy cluster they are skipped, to avoid false reports.

mod references;
#[cfg(any(test, feature = "testing"))]
pub mod rewrites;
mod rules;
mod sums;

use bincode::{Decode, Encode};
use md5::{Digest, Md5};

use super::keys;
use super::query::op_seq;
use crate::store::{Pair, Read, StoreError, prefix_end};
use okapifs_protocol::types::OpSeq;
use okapifs_protocol::wire::{decode, encode};
use rules::Look;
use sums::Sums;

/// The result of one portion of the check.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Checked {
    /// The number of records checked.
    pub records: u64,
    /// The problems found, one sentence each.
    pub problems: Vec<String>,
    /// Where to resume; `None` if the check is complete.
    pub cursor: Option<Vec<u8>>,
}

/// The key at which a portion ended, and the sums so far.
#[derive(Clone, Debug, Default, Encode, Decode)]
struct Cursor {
    key: Vec<u8>,
    state: OpSeq,
    sums: Sums,
}

/// A portion stops after this many problems, which are enough to show that something is wrong.
const PROBLEMS_MAX: usize = 200;

/// Checks at most `budget` records, starting at the previous portion's cursor (empty for the first
/// portion). `read` must be one consistent view of the store for the whole call.
///
/// # Errors
///
/// Fails if the store fails. An invalid cursor is reported as a problem instead.
pub fn check(read: &dyn Read, cursor: &[u8], budget: u64) -> Result<Checked, StoreError> {
    let state = op_seq(read)?;
    let mut at = match cursor {
        [] => Cursor::default(),
        bytes => match decode::<Cursor>(bytes) {
            Ok(cursor) => cursor,
            Err(error) => {
                return Ok(Checked {
                    problems: vec![format!("this is no cursor of a check: {error}")],
                    ..Checked::default()
                });
            }
        },
    };
    if !cursor.is_empty() && at.state != state {
        at.sums.interrupt();
    }
    at.state = state;
    walk(read, at, budget)
}

fn walk(read: &dyn Read, mut at: Cursor, budget: u64) -> Result<Checked, StoreError> {
    let (mut look, mut records) = (Look::new(read, &mut at.sums)?, 0);
    for pair in read.scan(&at.key, &keys::end()) {
        let pair = pair?;
        if records >= budget.max(1) || look.problems.len() >= PROBLEMS_MAX {
            let problems = look.problems;
            at.key = pair.0.to_vec();
            return Ok(Checked { records, problems, cursor: Some(encode(&at)) });
        }
        records += 1;
        look.check(&pair)?;
    }
    let mut problems = look.problems;
    at.sums.finish(read, &mut problems)?;
    Ok(Checked { records, problems, cursor: None })
}

/// Returns a hash of the whole replicated state. It is equal on all monitors that have applied the
/// same log.
pub fn state_hash(read: &dyn Read) -> Result<[u8; 16], StoreError> {
    let mut hash = Md5::new();
    let mut add = |(key, value): &Pair| {
        for part in [key, value] {
            hash.update((part.len() as u64).to_be_bytes());
            hash.update(part);
        }
    };
    for tag in keys::TAGS {
        let tag = tag.as_bytes();
        for pair in read.scan(tag, &prefix_end(tag)) {
            add(&pair?);
        }
    }
    for key in keys::bookkeeping() {
        if let Some(value) = read.get(&key)? {
            add(&(key, value));
        }
    }
    Ok(hash.finalize().into())
}
