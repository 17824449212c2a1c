//! The small file next to the segments that stores the vote and the position where the log begins.
//!
//! ```text
//! vote    magic 8 | version u32 | CRC32C of the rest u32 | encoded Saved
//! ```
//!
//! The file is written under a temporary name, synced and renamed, so there is always one complete
//! version.

use std::io;

use bincode::{Decode, Encode};
use crc_fast::{CrcAlgorithm, checksum};

use super::{LogError, Position};
use crate::files::Files;
use okapifs_protocol::wire;
pub(crate) use okapifs_protocol::wire::peers::Vote;

/// The name of the vote file.
pub(super) const NAME: &str = "vote";
const NEW: &str = "vote.new";
const MAGIC: &[u8; 8] = b"OKAPIVOT";
const VERSION: u32 = 1;

#[derive(Encode, Decode)]
struct Saved {
    vote: Option<Vote>,
    /// The last purged entry.
    purged: Option<Position>,
}

/// Durably saves the vote and the purge position.
pub(super) fn save(files: &Files, vote: Option<Vote>, purged: Option<Position>) -> io::Result<()> {
    let rest = wire::encode(&Saved { vote, purged });
    let crc = u32::try_from(checksum(CrcAlgorithm::Crc32Iscsi, &rest)).expect("32 bits");
    let bytes = [MAGIC.as_slice(), &VERSION.to_le_bytes(), &crc.to_le_bytes(), &rest].concat();
    if files.list()?.iter().any(|name| name == NEW) {
        files.truncate(NEW, 0)?;
    }
    files.write_at(NEW, 0, &bytes)?;
    files.sync(NEW)?;
    files.rename(NEW, NAME)?;
    files.sync_dir()
}

/// Reads the saved vote and purge position.
pub(super) fn load(files: &Files) -> Result<(Option<Vote>, Option<Position>), LogError> {
    let bytes = match files.read(NAME) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok((None, None)),
        other => other?,
    };
    let saved = parse(&bytes)
        .ok_or_else(|| LogError::Damaged(format!("the file `{NAME}` is not what was written")))?;
    Ok((saved.vote, saved.purged))
}

fn parse(bytes: &[u8]) -> Option<Saved> {
    let rest = bytes.strip_prefix(MAGIC)?;
    let rest = rest.strip_prefix(&VERSION.to_le_bytes())?;
    let (crc, rest) = rest.split_first_chunk::<4>()?;
    let whole = u64::from(u32::from_le_bytes(*crc)) == checksum(CrcAlgorithm::Crc32Iscsi, rest);
    whole.then(|| wire::decode(rest).ok()).flatten()
}
