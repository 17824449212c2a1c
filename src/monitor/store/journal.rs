//! Repairs a fjall journal whose unsynced tail was torn by a power cut, by truncating it after the
//! last intact batch.
//!
//! fjall writes each batch to its journal before it adds the batch to the memtable. We do not make
//! it wait for the disk, because the Raft log makes commands durable. According to its source
//! (3.1.13, `journal/`, `recovery.rs`, `worker_pool.rs`), fjall then guarantees the following:
//!
//! * a batch consists of Start, items, and End with a checksum over the items; a tail that ends in
//!   the middle of a batch, or in bytes that are not an entry, is truncated after the last complete
//!   batch;
//! * a batch never straddles two memtables, a memtable is written to a table only after the journal
//!   was synced, and a journal is synced before its successor is started.
//!
//! So the recovered data is always a prefix of the written data that reaches at least to the last
//! sync, and only the newest journal can be torn. One case is not covered. The file is preallocated
//! and pages reach the disk in any order, so a page in the *middle* of a batch may be missing
//! (zeros) although the batch's End is present. fjall reports a checksum mismatch and refuses to
//! open the database. Nothing after that point can have been synced, so it is a torn tail like any
//! other, and [`mend`] truncates it. If the cause were instead corruption of synced bytes, the
//! state would be older than the start of the Raft log, and the monitor would refuse to start
//! (`raft::RaftError::StateTooOld`).
//!
//! A sync that failed in an earlier process leaves the same kind of hole, which stays invisible
//! until the pages leave the page cache. Batches written after the hole would be lost with it. So
//! the newest journal is rewritten before fjall appends to it ([`write_again`]).

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use xxhash_rust::xxh3::Xxh3;

use crate::files::again::write_file_again;

const START: u8 = 1;
const ITEM: u8 = 2;
const END: u8 = 3;
const CLEAR: u8 = 4;
const TRAILER: &[u8] = b"FJL\x03";

/// Ensures that the newest journal in `dir` has the same content on disk as reads return. Does
/// nothing if another process has the database open.
pub(super) fn write_again(dir: &Path) -> io::Result<()> {
    let lock = match File::open(dir.join("lock")) {
        // There is no database yet.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        lock => lock?,
    };
    match lock.try_lock() {
        // Opening the database will report the conflict.
        Err(TryLockError::WouldBlock) => Ok(()),
        Err(TryLockError::Error(error)) => Err(error),
        Ok(()) => newest(dir)?.map_or(Ok(()), |path| write_file_again(&path)),
    }
}

/// Truncates the newest journal in `dir` after its last intact batch. Returns the number of bytes
/// removed, or 0 if only preallocated zeros follow that batch.
pub(super) fn mend(dir: &Path) -> io::Result<u64> {
    let Some(path) = newest(dir)? else {
        return Ok(0);
    };
    let bytes = std::fs::read(&path)?;
    let whole = whole_batches(&bytes);
    if bytes[whole..].iter().all(|byte| *byte == 0) {
        return Ok(0);
    }
    let file = OpenOptions::new().write(true).open(&path)?;
    file.set_len(whole as u64)?;
    file.sync_all()?;
    Ok((bytes.len() - whole) as u64)
}

/// Returns the number and path of each journal in `dir`.
pub(super) fn journals(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    super::numbered(dir, "", ".jnl")
}

/// Syncs the journal data that has left fjall's buffer, without taking fjall's journal lock.
pub(super) fn sync(dir: &Path) -> io::Result<()> {
    for (_, path) in journals(dir)? {
        match File::open(path) {
            Ok(file) => file.sync_data()?,
            // fjall has removed this journal, because its changes are now in a table.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

fn newest(dir: &Path) -> io::Result<Option<PathBuf>> {
    Ok(journals(dir)?.into_iter().max().map(|(_, path)| path))
}

/// Returns the total length of the intact batches at the start of `bytes`.
fn whole_batches(bytes: &[u8]) -> usize {
    let mut rest = bytes;
    while let Some(after) = batch(rest) {
        rest = after;
    }
    bytes.len() - rest.len()
}

/// Skips one batch and returns the remaining bytes, or `None` if the batch is not intact.
fn batch(bytes: &[u8]) -> Option<&[u8]> {
    let (tag, rest) = bytes.split_first()?;
    let (count, rest) = rest.split_first_chunk::<4>()?;
    let (_seqno, mut rest) = rest.split_first_chunk::<8>()?;
    if *tag != START {
        return None;
    }
    let mut checksum = Xxh3::new();
    for _ in 0..u32::from_le_bytes(*count) {
        let (item, after) = rest.split_at_checked(item_bytes(rest)?)?;
        checksum.update(item);
        rest = after;
    }
    let (tag, rest) = rest.split_first()?;
    let (expected, rest) = rest.split_first_chunk::<8>()?;
    let rest = rest.strip_prefix(TRAILER)?;
    (*tag == END && u64::from_le_bytes(*expected) == checksum.digest()).then_some(rest)
}

/// Returns the length of the item at the start of `bytes`.
fn item_bytes(bytes: &[u8]) -> Option<usize> {
    const HEAD: usize = 1 + 1 + 1 + 8 + 2 + 4 + 4;
    match *bytes.first()? {
        ITEM => {
            let head = bytes.first_chunk::<HEAD>()?;
            let key = u16::from_le_bytes([head[11], head[12]]);
            let value = u32::from_le_bytes([head[17], head[18], head[19], head[20]]);
            Some(HEAD + usize::from(key) + value as usize)
        }
        CLEAR => Some(9),
        _ => None,
    }
}
