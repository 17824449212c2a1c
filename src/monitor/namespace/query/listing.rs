//! Directory listings.
//!
//! Entries are listed in the order of their names' hashes, and a reader resumes after the position
//! of the last entry it has seen. Concurrent additions and removals therefore do not disturb other
//! entries. Names with equal hashes are numbered in the position's low bits, so positions are
//! unique and a reader can stop between any two entries.

use super::super::fail::Fail;
use super::super::inodes::named;
use super::super::keys::{self, Keyed, RANK_BITS};
use super::super::records::Entry;
use super::super::txn::{get, scan};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::queries::{Answer, DirEntry};

/// Maximum number of entries in one reply.
const ENTRIES_MAX: u32 = 1024;

const RANK_MASK: u64 = (1 << RANK_BITS) - 1;
const ENTRY_BYTES: usize = 40;
const ATTR_BYTES: usize = 192;

/// A directory entry and its position.
struct Listed {
    name: Vec<u8>,
    entry: Entry,
    position: u64,
}

/// Returns the entries of a directory after that position.
fn entries_after(
    read: &dyn Read,
    dir: Ino,
    after: u64,
) -> impl Iterator<Item = Result<Listed, StoreError>> {
    let mut hash_before = 0;
    let mut rank = 0;
    let number = move |found: Result<(<Entry as Keyed>::Id, Entry), StoreError>| {
        found.map(|((_, hash, name), entry)| {
            rank = if hash == hash_before { rank + 1 } else { 0 };
            hash_before = hash;
            Listed { name, entry, position: hash | RANK_MASK.min(rank) }
        })
    };
    scan(read, &keys::entries_from(dir, after & !RANK_MASK))
        .map(number)
        .skip_while(move |found| found.as_ref().is_ok_and(|listed| listed.position <= after))
}

/// Returns one page of a directory listing.
pub(super) fn read_directory(
    read: &dyn Read,
    dir: Ino,
    after: u64,
    (limit, attrs): (u32, bool),
    mut budget: usize,
) -> Result<Answer, Fail> {
    let directory = get(read, &keys::inode(dir))?.ok_or(Errno::Stale)?;
    if !directory.is_directory() {
        return Err(Errno::NotDirectory.into());
    }
    let most = limit.clamp(1, ENTRIES_MAX) as usize;
    let mut entries = Vec::new();
    let mut end = true;
    for listed in entries_after(read, dir, after) {
        let listed = listed?;
        if entries.len() == most || budget == 0 && !entries.is_empty() {
            end = false;
            break;
        }
        let ino = listed.entry.ino;
        let attr = match attrs {
            true => Some(named(read, ino)?.attr(ino)),
            false => None,
        };
        let bytes = ENTRY_BYTES + listed.name.len() + usize::from(attrs) * ATTR_BYTES;
        budget = budget.saturating_sub(bytes);
        entries.push(DirEntry {
            name: listed.name,
            ino,
            kind: listed.entry.kind,
            next: listed.position,
            attr,
        });
    }
    Ok(Answer::Entries { parent: directory.parent, entries, end })
}
