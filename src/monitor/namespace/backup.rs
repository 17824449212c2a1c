//! Selects the records that go into metadata backups, and reads them from a backup.
//!
//! A backup holds every record that `okapifs recover` needs. Backups are kept on
//! storage servers, so they must contain no secrets: ticket signing keys, tokens and the
//! certificate authority's key stay on the monitors. A machine's record has only hashes of tokens,
//! with which no machine can join.
//!
//! A backup from before `Rule::WholeBackups` holds only what `okapifs rescue` needs: the directory tree, the
//! attributes, and the extent map of each file.

use std::collections::BTreeSet;

use super::extents::overlapping;
use super::keys::{self, IdKind, Keyed};
use super::records::{
    Authority, Counter, Courtesy, Inode, Piece, Record, Server, SlotReply, Token, TokenTerms,
};
use super::stripes::open_range;
use super::txn::{exists, get, scan};
use crate::store::{Batch, Pair, Read, Slice, StoreError, prefix_end};
use okapifs_protocol::types::{Extent, Ino, OpSeq, StripeId, TicketKey};
use okapifs_protocol::wire::mutations::check_name;

/// The key families that no backup holds. Stored replies and courtesy records are no secret, but
/// they change constantly, and no session survives a recovery.
const LEFT_OUT: [&str; 5] =
    [Authority::TAG, Token::TAG, TokenTerms::TAG, Courtesy::TAG, SlotReply::TAG];

/// Names and values of extended attributes.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

/// Returns true if the record with that key is backed up.
pub(crate) fn is_backed_up(key: &[u8]) -> bool {
    !LEFT_OUT.iter().any(|tag| key.starts_with(tag.as_bytes()))
}

/// Returns a record as a backup holds it.
pub(crate) fn without_secrets(key: &[u8], value: &Slice) -> Result<Slice, StoreError> {
    if !key.starts_with(Server::TAG.as_bytes()) {
        return Ok(value.clone());
    }
    Ok(Server { key: TicketKey([0; 32]), ..Server::from_bytes(value)? }.to_bytes())
}

/// Returns true if a batch sets the cluster's level.
pub(crate) fn sets_level(batch: &Batch) -> bool {
    batch.contains_key(keys::feature_level().bytes())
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
) -> impl Iterator<Item = Result<Pair, StoreError>> + use<'a> {
    let pairs = read.scan(from, &prefix_end(b""));
    pairs.filter(|pair| pair.as_ref().map_or(true, |(key, _)| is_backed_up(key))).map(|pair| {
        pair.and_then(|(key, value)| without_secrets(&key, &value).map(|value| (key, value)))
    })
}

/// Returns the number of bytes covered by the extents of all files.
pub fn stored_bytes(read: &dyn Read) -> Result<u64, StoreError> {
    scan(read, &keys::all::<Inode>()).map(|found| found.map(|(_, inode)| inode.stored)).sum()
}

/// Reads an inode.
pub fn inode(read: &dyn Read, ino: Ino) -> Result<Option<Inode>, StoreError> {
    get(read, &keys::inode(ino))
}

/// Returns the names in a directory, with their inode numbers.
pub fn names(read: &dyn Read, dir: Ino) -> Result<Vec<(Ino, Vec<u8>)>, StoreError> {
    let found = scan(read, &keys::entries(dir));
    found.map(|found| found.map(|((_, _, name), entry)| (entry.ino, name))).collect()
}

/// Returns true if the monitors would accept this file name. A backup is an untrusted file that may
/// have been modified.
pub fn is_name(name: &[u8]) -> bool {
    check_name(name).is_ok()
}

/// Returns the stripes that files refer to.
pub fn stripes(read: &dyn Read) -> Result<BTreeSet<StripeId>, StoreError> {
    scan(read, &keys::all::<Piece>()).map(|found| found.map(|(_, piece)| piece.stripe)).collect()
}

/// Returns true if the backup is older than any commit of this stripe, because its ID is still unused.
pub fn precedes(read: &dyn Read, id: StripeId) -> Result<bool, StoreError> {
    let next = get(read, &keys::next_id(IdKind::Stripes))?;
    let is_open = next.is_some_and(|next| id.0 >= next.value) || open_range(read, id)?.is_some();
    Ok(is_open && !exists(read, &keys::stripe(id))?)
}

/// Returns the names and values of an inode's extended attributes.
pub fn xattrs(read: &dyn Read, ino: Ino) -> Result<Xattrs, StoreError> {
    let found = scan(read, &keys::xattrs(ino));
    found.map(|found| found.map(|((_, name), xattr)| (name, xattr.value))).collect()
}

/// Returns the extents of a file in ascending order.
pub fn extents(
    read: &dyn Read,
    ino: Ino,
) -> Result<impl Iterator<Item = Result<Extent, StoreError>>, StoreError> {
    overlapping(read, ino, 0, u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::Store;
    use crate::store::memory::MemoryStore;

    #[test]
    fn a_backup_holds_every_record_but_no_secret() {
        let families = keys::TAGS.iter().copied().chain(["meta/"]);
        let left_out = families.filter(|tag| !is_backed_up(tag.as_bytes()));
        // Before you add a family of keys, decide whether it may be stored on servers.
        assert_eq!(keys::TAGS.len(), 58);
        assert_eq!(Vec::from_iter(left_out), ["E/ca", "E/terms/", "E/token/", "KC/", "Q/"]);
    }

    #[test]
    fn pairs_that_are_backed_up_are_found_from_any_key_on() {
        let store = MemoryStore::new();
        let keys = ["D/1", "D/2", "E/ca", "I/1", "KC/1", "P/1", "Q/1", "X/1"];
        let batch = keys.map(|key| (key.into(), Some([].into())));
        store.write(&batch.into()).unwrap();
        let from = |key: &str| -> Vec<String> {
            let found = pairs_from(&store, key.as_bytes()).map(|pair| pair.unwrap().0);
            found.map(|key| String::from_utf8(key.to_vec()).unwrap()).collect()
        };
        assert_eq!(from(""), ["D/1", "D/2", "I/1", "P/1", "X/1"]);
        assert_eq!(from("D/2"), ["D/2", "I/1", "P/1", "X/1"]);
        assert_eq!(from("M/"), ["P/1", "X/1"]);
        assert!(from("X/2").is_empty());
    }
}
