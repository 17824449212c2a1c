//! The file in which a destination remembers what it is a copy of (*format*).
//!
//! ```text
//! "OKAPIMIR"   the magic number
//! version      one byte: 2 if there are exclusions, which older programs must not ignore, or else 1
//! Stored       encoded like a message
//! exclusions   only in version 2: a list of paths, encoded in the same way
//! CRC32C       of everything before it, little-endian
//! ```

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use bincode::{Decode, Encode};
use crc_fast::{CrcAlgorithm, checksum};

use super::doubts::{Doubt, Doubts};
use super::exclusions::Exclusions;
use okapifs_protocol::types::{ClusterId, Ino, OpSeq};
use okapifs_protocol::wire::{decode_unbounded, encode_unbounded};
use okapifs_runtime::random::{Random, SystemRandom};

const MAGIC: &[u8] = b"OKAPIMIR";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct State {
    pub(super) id: u32,
    pub(super) origin: Origin,
    /// The name of the snapshot.
    pub(super) base: String,
    /// The times of the first snapshot and of the last one that was copied completely.
    pub(super) created: i64,
    pub(super) copied: Option<i64>,
    pub(super) doubts: Doubts,
    /// Where each numbered entry of the holding directory belongs.
    pub(super) moves: Vec<PathBuf>,
    /// The subtrees of the base that count as absent.
    pub(super) excluded: Exclusions,
}

/// Identifies a source directory at one moment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub(super) struct Origin {
    pub(super) cluster: ClusterId,
    pub(super) top: Ino,
    pub(super) op: OpSeq,
}

/// A [`State`] with its paths as bytes.
#[derive(Debug, Encode, Decode)]
struct Stored {
    id: u32,
    origin: Origin,
    base: String,
    created: i64,
    copied: Option<i64>,
    doubts: Vec<(Vec<u8>, Doubt)>,
    moves: Vec<Vec<u8>>,
}

impl Origin {
    pub(super) fn is_same_directory(self, other: Self) -> bool {
        (self.cluster, self.top) == (other.cluster, other.top)
    }

    /// Returns true if `later` is the same directory, and has not gone back in time since.
    pub(super) fn leads_to(self, later: Self) -> bool {
        self.is_same_directory(later)
            && self.op <= later.op
            && self.op.incarnation() == later.op.incarnation()
    }
}

impl State {
    pub(super) fn new(origin: Origin, created: i64) -> Self {
        let (id, (base, copied, doubts, moves)) = (SystemRandom.u128() as u32, Default::default());
        Self { id, origin, base, created, copied, doubts, moves, excluded: Exclusions::default() }
    }

    pub(super) fn draw_new_id(&mut self) {
        self.id = SystemRandom.u128() as u32;
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let bytes = |path: &Path| path.as_os_str().as_bytes().to_vec();
        let Self { id, origin, created, copied, .. } = *self;
        let doubts = self.doubts.0.iter().map(|(path, doubt)| (bytes(path), *doubt)).collect();
        let moves = self.moves.iter().map(|path| bytes(path)).collect();
        let stored = Stored { id, origin, base: self.base.clone(), created, copied, doubts, moves };
        let excluded = Vec::from_iter(self.excluded.0.iter().map(|path| bytes(path)));
        let mut file = match excluded.is_empty() {
            true => [MAGIC, &[1], &encode_unbounded(&stored)].concat(),
            false => [MAGIC, &[2], &encode_unbounded(&(stored, excluded))].concat(),
        };
        file.extend(crc(&file));
        file
    }

    /// Returns `None` if the file is damaged, or has another version.
    pub(super) fn from_bytes(file: &[u8]) -> Option<Self> {
        let (checked, _) =
            file.split_last_chunk().filter(|(checked, sum)| crc(checked) == **sum)?;
        let (stored, excluded): (Stored, Vec<Vec<u8>>) = match checked.strip_prefix(MAGIC)? {
            [1, rest @ ..] => (decode_unbounded(rest).ok()?, Vec::new()),
            [2, rest @ ..] => decode_unbounded(rest).ok()?,
            _ => return None,
        };
        let Stored { id, origin, base, created, copied, doubts, moves } = stored;
        let path = |bytes: Vec<u8>| PathBuf::from(OsString::from_vec(bytes));
        let doubts = Doubts(doubts.into_iter().map(|(at, doubt)| (path(at), doubt)).collect());
        let moves = moves.into_iter().map(path).collect();
        let excluded = Exclusions(excluded.into_iter().map(path).collect());
        Some(Self { id, origin, base, created, copied, doubts, moves, excluded })
    }
}

fn crc(bytes: &[u8]) -> [u8; 4] {
    (checksum(CrcAlgorithm::Crc32Iscsi, bytes) as u32).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mirror::doubts::Check;
    use okapifs_protocol::wire::formats::{check, formats};

    #[test]
    fn formats_of_a_mirrors_state_are_those_of_their_level() {
        check("tools/mirror/formats.table", &formats![Stored]);
    }

    #[test]
    fn a_state_is_read_back_unless_any_byte_has_changed() {
        let origin = Origin { cluster: ClusterId(7), top: Ino(8), op: OpSeq(9) };
        let mut state = State::new(origin, 10);
        state.moves.push(OsString::from_vec(b"a/\xff".to_vec()).into());
        state.doubts.add_tree(&state.moves[0], Check::Content);
        assert_eq!(State::from_bytes(&state.to_bytes()).as_ref(), Some(&state));
        state.excluded.0.insert("b".into());
        let file = state.to_bytes();
        assert_eq!(State::from_bytes(&file), Some(state));
        for at in 0..file.len() {
            let mut damaged = file.clone();
            damaged[at] ^= 1;
            assert_eq!([&damaged, &file[..at]].map(State::from_bytes), [None, None]);
        }
    }

    #[test]
    fn a_recovered_source_does_not_continue_its_mirror() {
        let at = |op| Origin { cluster: ClusterId(7), top: Ino(8), op: OpSeq(op) };
        let recovered = okapifs_protocol::types::Incarnation(1).first_number().unwrap();
        assert_eq!([10, 8, recovered].map(|op| at(9).leads_to(at(op))), [true, false, false]);
    }
}
