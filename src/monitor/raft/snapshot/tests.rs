//! Tests of the spool file. Complete transfers are tested in `service::tests::consensus`.

use std::fs::OpenOptions;
use std::sync::Arc;

use super::spool::{Checksum, SPOOL, write_pair};
use super::*;
use crate::store::Pair;
use okapifs_runtime::sim::disk::SimDisk;
use okapifs_runtime::system::disk;

fn pairs() -> Vec<Pair> {
    (0..500u32).map(|n| (n.to_be_bytes().into(), vec![n as u8; n as usize * 7].into())).collect()
}

fn encoded() -> Vec<u8> {
    let mut bytes = Vec::new();
    pairs().iter().for_each(|pair| write_pair(&mut bytes, pair));
    bytes
}

#[test]
fn a_snapshot_spooled_in_chunks_of_any_size_reads_back() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(SPOOL);
    for piece in [1, 1000, 1 << 20] {
        let mut spool = Spool::create(disk::at(dir.path())).unwrap();
        let mut checksum = Checksum::new();
        for bytes in encoded().chunks(piece) {
            spool.append(bytes).unwrap();
            checksum.update(bytes);
        }
        assert_eq!(spool.crc(), checksum.value());
        assert_eq!(spool.written(), encoded().len() as u64);
        let read: Result<Vec<Pair>, _> = spool.pairs().unwrap().collect();
        assert_eq!(read.unwrap(), pairs());
        drop(spool);
        assert!(!path.exists());
    }
}

#[test]
fn a_file_that_ends_early_or_is_garbage_is_an_error_and_not_an_end() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(SPOOL);
    let mut spool = Spool::create(disk::at(dir.path())).unwrap();
    spool.append(&encoded()).unwrap();
    let file = OpenOptions::new().write(true).open(&path).unwrap();
    file.set_len(encoded().len() as u64 - 1).unwrap();
    let read: Vec<_> = spool.pairs().unwrap().collect();
    assert_eq!(read.len(), 500);
    assert!(read[498].is_ok() && read[499].is_err());

    let mut spool = Spool::create(disk::at(dir.path())).unwrap();
    spool.append(&[0xff; 64]).unwrap();
    let read: Vec<_> = spool.pairs().unwrap().collect();
    assert!(matches!(read.as_slice(), [Err(_)]));
}

#[test]
fn a_spool_returns_all_pairs_or_an_error_whichever_call_fails() {
    let (disk, bytes) = (SimDisk::new(1 << 30), encoded());
    let transfer = || -> Result<Vec<Pair>, Box<dyn std::error::Error>> {
        let mut spool = Spool::create(Arc::new(disk.clone()))?;
        bytes.chunks(300_000).try_for_each(|chunk| spool.append(chunk))?;
        Ok(spool.pairs()?.collect::<Result<_, _>>()?)
    };
    for call in 0.. {
        disk.fail_call(call);
        assert!(transfer().ok().is_none_or(|read| read == pairs()), "call {call}");
        if !disk.take_failed_call() {
            break;
        }
        assert!(transfer().unwrap() == pairs() && disk.files().is_empty(), "call {call}");
    }
    disk.lose_next_sync();
    assert!(transfer().is_err(), "the writeback has failed");
}
