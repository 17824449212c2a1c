//! Selects the records that go into metadata backups, and reads them from a backup.
//!
//! From level 4 on, a backup holds every record that `okapifs recover` needs. Backups are kept on
//! storage servers, so they must contain no secrets: ticket signing keys, tokens and the
//! certificate authority's key stay on the monitors. A machine's record has only hashes of tokens,
//! with which no machine can join.
//!
//! Below level 4, a backup holds only what `okapifs rescue` needs: the directory tree, the
//! attributes, and the extent map of each file.

use std::collections::BTreeSet;

use super::extents::overlapping;
use super::keys::{self, Keyed};
use super::records::{
    Authority, Counter, Courtesy, Encryption, Entry, Inode, Piece, Record, Server, SlotReply,
    Token, TokenTerms, Xattr,
};
use super::txn::{get, scan};
use crate::monitor::store::{Batch, Pair, Pairs, Read, Slice, StoreError, prefix_end};
use crate::types::level::RECOVERY_LEVEL;
use crate::types::{Extent, Ino, OpSeq, StripeId, TicketKey};
use crate::wire::mutations::check_name;

/// The key families that no backup holds. Stored replies and courtesy records are no secret, but
/// they change constantly, and no session survives a recovery.
const LEFT_OUT: [&str; 5] =
    [Authority::TAG, Token::TAG, TokenTerms::TAG, Courtesy::TAG, SlotReply::TAG];

/// The key families that are backed up below level 4, in key order.
const FILES_ONLY: [&str; 5] = [Entry::TAG, Inode::TAG, Piece::TAG, Encryption::TAG, Xattr::TAG];

/// Names and values of extended attributes.
pub(crate) type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// Returns true if the record with that key is backed up at that level.
pub(crate) fn is_backed_up(key: &[u8], level: u32) -> bool {
    let is_among = |tags: &[&str]| tags.iter().any(|tag| key.starts_with(tag.as_bytes()));
    if level >= RECOVERY_LEVEL { !is_among(&LEFT_OUT) } else { is_among(&FILES_ONLY) }
}

/// Returns true if backups hold the same records at both levels.
pub(crate) fn is_same_at(one: u32, other: u32) -> bool {
    (one >= RECOVERY_LEVEL) == (other >= RECOVERY_LEVEL)
}

/// Returns a record as a backup holds it.
pub(crate) fn without_secrets(key: &[u8], value: &Slice) -> Result<Slice, StoreError> {
    if !key.starts_with(Server::TAG.as_bytes()) {
        return Ok(value.clone());
    }
    Ok(Server { key: TicketKey([0; 32]), ..Server::from_bytes(value)? }.to_bytes())
}

/// Returns the cluster's level after a batch, or `None` if the batch does not set it.
pub(crate) fn level_after(batch: &Batch) -> Result<Option<u32>, StoreError> {
    let counter = batch.get(keys::feature_level().bytes()).and_then(Option::as_ref);
    let counter = counter.map(|counter| Counter::from_bytes(counter)).transpose()?;
    Ok(counter.map(|counter| u32::try_from(counter.value).unwrap_or(u32::MAX)))
}

/// Returns the `OpSeq` of the state after a batch, or `None` if the batch does not change it.
///
/// # Errors
///
/// Fails if the batch is not a valid namespace batch.
pub(crate) fn state_after(batch: &Batch) -> Result<Option<OpSeq>, StoreError> {
    let counter = batch.get(keys::op_seq().bytes()).and_then(Option::as_ref);
    Ok(counter
        .map(|counter| Counter::from_bytes(counter))
        .transpose()?
        .map(|counter| OpSeq(counter.value)))
}

/// Returns a batch that only advances the state to that `OpSeq`.
#[cfg(test)]
pub(crate) fn batch_of(state: OpSeq) -> Batch {
    let counter = Counter { value: state.0 }.to_bytes();
    Batch::from([(keys::op_seq().stored(), Some(counter))])
}

/// Returns a batch that advances the state to that `OpSeq` and sets the level.
#[cfg(test)]
pub(crate) fn batch_of_level(state: OpSeq, level: u32) -> Batch {
    let mut batch = batch_of(state);
    batch.insert(keys::feature_level().stored(), Some(Counter { value: level.into() }.to_bytes()));
    batch
}

/// Returns the backed-up pairs in ascending order, starting at that key.
pub(crate) fn pairs_from<'a>(
    read: &'a dyn Read,
    from: &[u8],
    level: u32,
) -> impl Iterator<Item = Result<Pair, StoreError>> + use<'a> {
    let tags: &[&str] = if level >= RECOVERY_LEVEL { &[""] } else { &FILES_ONLY };
    let span = |tag: &&str| (tag.as_bytes().max(from).to_vec(), prefix_end(tag.as_bytes()));
    let spans = Vec::from_iter(tags.iter().map(span));
    let pairs = spans.into_iter().flat_map(|(from, to)| -> Pairs<'a> { read.scan(&from, &to) });
    pairs.filter(move |pair| pair.as_ref().map_or(true, |(key, _)| is_backed_up(key, level))).map(
        |pair| {
            pair.and_then(|(key, value)| without_secrets(&key, &value).map(|value| (key, value)))
        },
    )
}

/// Returns the number of bytes covered by the extents of all files.
pub(crate) fn stored_bytes(read: &dyn Read) -> Result<u64, StoreError> {
    scan(read, &keys::all::<Inode>()).map(|found| found.map(|(_, inode)| inode.stored)).sum()
}

/// Reads an inode.
pub(crate) fn inode(read: &dyn Read, ino: Ino) -> Result<Option<Inode>, StoreError> {
    get(read, &keys::inode(ino))
}

/// Returns the names in a directory, with their inode numbers.
pub(crate) fn names(read: &dyn Read, dir: Ino) -> Result<Vec<(Ino, Vec<u8>)>, StoreError> {
    let found = scan(read, &keys::entries(dir));
    found.map(|found| found.map(|((_, _, name), entry)| (entry.ino, name))).collect()
}

/// Returns true if the monitors would accept this file name. A backup is an untrusted file that may
/// have been modified.
pub(crate) fn is_name(name: &[u8]) -> bool {
    check_name(name).is_ok()
}

/// Returns the stripes that files refer to.
pub(crate) fn stripes(read: &dyn Read) -> Result<BTreeSet<StripeId>, StoreError> {
    scan(read, &keys::all::<Piece>()).map(|found| found.map(|(_, piece)| piece.stripe)).collect()
}

/// Returns the names and values of an inode's extended attributes.
pub(crate) fn xattrs(read: &dyn Read, ino: Ino) -> Result<Xattrs, StoreError> {
    let found = scan(read, &keys::xattrs(ino));
    found.map(|found| found.map(|((_, name), xattr)| (name, xattr.value))).collect()
}

/// Returns the extents of a file in ascending order.
pub(crate) fn extents(
    read: &dyn Read,
    ino: Ino,
) -> Result<impl Iterator<Item = Result<Extent, StoreError>>, StoreError> {
    overlapping(read, ino, 0, u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::monitor::store::Store;
    use crate::monitor::store::memory::MemoryStore;

    #[test]
    fn a_backup_holds_every_record_but_no_secret() {
        let families = keys::TAGS.iter().copied().chain(["meta/"]);
        let left_out = families.filter(|tag| !is_backed_up(tag.as_bytes(), RECOVERY_LEVEL));
        // Before you add a family of keys, decide whether it may be stored on servers.
        assert_eq!(keys::TAGS.len(), 54);
        assert_eq!(Vec::from_iter(left_out), ["E/ca", "E/terms/", "E/token/", "KC/", "Q/"]);
    }

    #[test]
    fn pairs_that_are_backed_up_are_found_from_any_key_on() {
        let store = MemoryStore::new();
        let keys = ["C/1", "D/1", "D/2", "E/ca", "I/1", "LP/1", "P/1", "X/1", "Y/1"];
        let batch = keys.map(|key| (key.into(), Some([].into())));
        store.write(&batch.into()).unwrap();
        let from = |key: &str| -> Vec<String> {
            let found = pairs_from(&store, key.as_bytes(), 3).map(|pair| pair.unwrap().0);
            found.map(|key| String::from_utf8(key.to_vec()).unwrap()).collect()
        };
        assert_eq!(from(""), ["D/1", "D/2", "I/1", "P/1", "X/1"]);
        assert_eq!(from("D/2"), ["D/2", "I/1", "P/1", "X/1"]);
        assert_eq!(from("M/"), ["P/1", "X/1"]);
        assert!(from("X/2").is_empty());
    }
}
