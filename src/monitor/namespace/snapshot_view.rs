//! A read-only view of the state as a snapshot shows it.
//!
//! [`Past`] implements [`Read`], so every query works on it. Names, inodes, attributes and extents
//! come from a snapshot of one volume, and all other records come from the present. For each key,
//! the view returns the current record if it is old enough, and otherwise one of the kept versions.
//!
//! Each volume has its own history. A nested volume has no entries here: a mount lists it through
//! that volume's snapshot at the same position, if there is one. Everything above the volume
//! appears as it is now.

use super::keys::{self, Keyed};
use super::merge::Merged;
use super::records::{Entry, Inode, Piece, Record, Xattr};
use super::snapshots::stands;
use super::txn::{parse, scan};
use crate::store::{Pair, Pairs, Read, Slice, StoreError, prefix_end};
use okapifs_protocol::types::{Ino, OpSeq, VolumeId};
use okapifs_protocol::wire::queries::SnapshotId;

/// The state as one snapshot shows it.
pub struct Past<'a> {
    read: &'a dyn Read,
    volume: VolumeId,
    at: OpSeq,
}

impl<'a> Past<'a> {
    /// Creates the view of a snapshot, which must not be deleted.
    pub fn new(read: &'a dyn Read, SnapshotId { volume, op }: SnapshotId) -> Self {
        Self { read, volume, at: op }
    }

    /// Returns the kept records with `from <= key < to` that existed at the snapshot.
    fn kept(
        &self,
        from: &[u8],
        to: &[u8],
    ) -> impl DoubleEndedIterator<Item = Result<Pair, StoreError>> + use<'a> {
        let at = self.at;
        scan(self.read, &keys::olds(from, to)).filter_map(move |found| match found {
            Ok(((key, birth), old)) => {
                (birth <= at && at < old.died).then(|| Ok((key, Slice::new(&old.value))))
            }
            Err(error) => Some(Err(error)),
        })
    }

    /// Returns all records in the range that existed at the snapshot.
    fn stood(&self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        let at = self.at;
        let present = self.read.scan(from, to).filter_map(move |found| match found {
            Ok(pair) => match birth(&pair) {
                Ok(birth) => (birth <= at).then_some(Ok(pair)),
                Err(error) => Some(Err(error)),
            },
            failed => Some(failed),
        });
        Box::new(Merged::new(present, self.kept(from, to)))
    }

    fn value(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        let pair = self.read.get(key)?.map(|value| (Slice::new(key), value));
        if let Some(pair) = pair
            && birth(&pair)? <= self.at
        {
            return Ok(Some(pair.1));
        }
        let is_it = |found: &Result<Pair, StoreError>| {
            found.as_ref().map_or(true, |(found, _)| found.as_slice() == key)
        };
        let kept = self.kept(key, &prefix_end(key)).find(is_it).transpose()?;
        Ok(kept.map(|(_, value)| value))
    }

    fn inode(&self, ino: Ino) -> Result<Option<Inode>, StoreError> {
        let key = keys::inode(ino);
        if let Some(value) = self.value(key.bytes())? {
            return Inode::from_bytes(&value).map(Some);
        }
        // This volume's snapshots do not show the history of other volumes.
        let present = self.read.get(key.bytes())?;
        let inode = present.map(|value| Inode::from_bytes(&value)).transpose()?;
        Ok(inode.filter(|inode| inode.volume.present() != self.volume))
    }

    /// Returns true if the view shows this directory's entries or this file's content.
    fn is_inside(&self, ino: Ino) -> Result<bool, StoreError> {
        Ok(self.inode(ino)?.is_some_and(|inode| inode.volume == self.volume))
    }
}

impl Read for Past<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        match family(key) {
            None => self.read.get(key),
            Some(Family::Inodes(ino)) => {
                let Some(mut inode) = self.inode(ino)? else { return Ok(None) };
                if inode.volume != self.volume
                    && inode.is_directory()
                    && !stands(self.read, SnapshotId { volume: inode.volume, op: self.at })?
                {
                    (inode.size, inode.nlink) = (0, 2);
                }
                Ok(Some(inode.to_bytes()))
            }
            Some(Family::Names(ino) | Family::Extents(ino)) if !self.is_inside(ino)? => Ok(None),
            Some(_) => self.value(key),
        }
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        match family(from) {
            None => self.read.scan(from, to),
            Some(Family::Names(ino) | Family::Extents(ino)) => match self.is_inside(ino) {
                Ok(true) => self.stood(from, to),
                Ok(false) => Box::new(std::iter::empty()),
                Err(error) => Box::new(std::iter::once(Err(error))),
            },
            Some(_) => self.stood(from, to),
        }
    }
}

/// The key families that snapshots preserve.
enum Family {
    Names(Ino),
    Inodes(Ino),
    Extents(Ino),
    Xattrs,
}

fn family(key: &[u8]) -> Option<Family> {
    let number = |tag: &str| {
        let rest = key.strip_prefix(tag.as_bytes())?;
        rest.first_chunk().map(|first| Ino(u64::from_be_bytes(*first)))
    };
    number(Entry::TAG)
        .map(Family::Names)
        .or_else(|| number(Inode::TAG).map(Family::Inodes))
        .or_else(|| number(Piece::TAG).map(Family::Extents))
        .or_else(|| number(Xattr::TAG).map(|_| Family::Xattrs))
}

/// Returns the birth of a record from one of those families.
fn birth(pair: &Pair) -> Result<OpSeq, StoreError> {
    let is = |tag: &str| pair.0.starts_with(tag.as_bytes());
    if is(Entry::TAG) {
        parse::<Entry>(pair).map(|(_, entry)| entry.birth)
    } else if is(Inode::TAG) {
        parse::<Inode>(pair).map(|(_, inode)| inode.birth)
    } else if is(Xattr::TAG) {
        parse::<Xattr>(pair).map(|(_, xattr)| xattr.birth)
    } else {
        parse::<Piece>(pair).map(|(_, piece)| piece.birth)
    }
}
