//! Reads the files in an entry, for `okapifs parked`.
//!
//! Releases before level 7 parked a file as `inode-INO-N`, with each byte at its offset, and listed
//! its ranges in `inode-INO-N.ranges`. They parked a damaged journal as a bare [`Dump`].

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use super::entry::{Body, Entry, ParkedFile, damaged, decode_body};
use super::places::Places;
use crate::deferred_ops::delegations::Unsaved;
use crate::file::pages::Pages;
use crate::journal::{Dump, Journal};
use crate::{Fs, reconnect};
use okapifs_protocol::crypto::volume::parking::ParkingKey;
use okapifs_protocol::types::{DataVersion, Ino};
use okapifs_runtime::system::panics;

const UNREPLAYED: &str = "its mount ended while the cluster could not be reached";

impl Entry {
    /// Asks the entry's cluster for its key, if it is encrypted.
    pub async fn key(&self, fs: &Fs) -> Option<ParkingKey> {
        fs.session.unwrap_parking_key(&self.header.as_ref()?.wraps).await
    }

    pub fn files(&self, key: Option<&ParkingKey>) -> io::Result<Vec<ParkedFile>> {
        let old_file = self.name().strip_prefix("inode-").map(str::to_owned);
        let body = match old_file {
            Some(numbers) => Body::File(read_old_file(&self.path, &numbers)?),
            None => decode_body(&fs::read(&self.path)?, key)?,
        };
        match body {
            Body::File(file) => Ok(vec![file]),
            Body::Journal(dump) => panics::contain(|| files_in(&dump)).ok_or_else(damaged)?,
        }
    }
}

fn files_in(dump: &Dump) -> io::Result<Vec<ParkedFile>> {
    let journal = Journal::create();
    journal.load_parked(dump);
    if !journal.is_complete() {
        return Err(io::Error::other(
            "it does not fit into memory: lift `ulimit -v` and `ulimit -f`",
        ));
    }
    let ops = Vec::from_iter(journal.all::<Unsaved>().into_iter().map(|(_, op)| op));
    let (places, mut files) = (Places::of(&ops), Vec::<ParkedFile>::new());
    let written = journal.unsaved_data().into_iter().map(|(ino, _, replay)| (ino, replay));
    let patches = |ino| (ino, Pages::open(ino, &journal, DataVersion::default()).to_park(|_| true));
    let mut all = Vec::from_iter(written.chain(Pages::recorded(&journal).map(patches)));
    all.retain(|(_, replay)| !replay.is_empty());
    all.sort_by_key(|(ino, _)| *ino);
    for (ino, replay) in all {
        let file = ParkedFile::new(ino, places.find(ino), UNREPLAYED.to_owned(), &replay);
        match files.last_mut().filter(|last| last.ino == ino) {
            Some(last) => last.pieces.extend(file.pieces),
            None => files.push(file),
        }
    }
    let changes = Vec::from_iter(ops.iter().map(|op| reconnect::described(&op.step)));
    files.extend((!changes.is_empty()).then(|| ParkedFile::of_changes(&changes, UNREPLAYED)));
    Ok(files)
}

fn read_old_file(path: &Path, numbers: &str) -> io::Result<ParkedFile> {
    let ino = numbers.split('-').next().and_then(|ino| ino.parse().ok()).ok_or_else(damaged)?;
    let (file, mut pieces) = (File::open(path)?, Vec::new());
    for line in fs::read_to_string(path.with_extension("ranges")).map_err(|_| damaged())?.lines() {
        let range = line.split_once(' ').and_then(|(offset, length)| {
            let (offset, length) = (offset.parse::<u64>().ok()?, length.parse::<u64>().ok()?);
            (offset.checked_add(length)? <= file.metadata().ok()?.len()).then_some((offset, length))
        });
        let (offset, length) = range.ok_or_else(damaged)?;
        let mut bytes = vec![0; length as usize];
        file.read_exact_at(&mut bytes, offset)?;
        pieces.push((offset, bytes));
    }
    let reason = "an earlier release has parked it".to_owned();
    Ok(ParkedFile { ino: Ino(ino), place: None, reason, pieces })
}

#[cfg(test)]
mod tests {
    use super::super::entry::{Header, Owner, encode};
    use super::*;
    use okapifs_protocol::types::ClusterId;
    use okapifs_protocol::wire::formats::{check, formats};

    fn files(dir: &Path) -> io::Result<Vec<ParkedFile>> {
        let [entry] = &Entry::all(dir).unwrap()[..] else { panic!("not one entry") };
        entry.files(None)
    }

    #[test]
    fn formats_of_entries_are_those_of_the_release() {
        check("client/parked/formats.table", &formats![Header, Body]);
    }

    #[test]
    fn a_file_of_an_earlier_release_is_read_and_discarded() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("inode-70-0"), b"ab\0\0cd").unwrap();
        fs::write(dir.path().join("inode-70-0.ranges"), "0 2\n4 2\n").unwrap();
        let file = files(dir.path()).unwrap().remove(0);
        assert_eq!((file.ino, file.pieces), (Ino(70), vec![(0, b"ab".into()), (4, b"cd".into())]));
        Entry::all(dir.path()).unwrap()[0].discard().unwrap();
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn any_damage_is_noticed() {
        let (dir, text) = (tempfile::tempdir().unwrap(), String::new);
        let owner =
            Owner { cluster: ClusterId(1), client: text(), node: text(), mountpoint: text() };
        let header = Header { owner, files: 1, journal: None, wraps: Vec::new() };
        let bytes = encode(header, &Body::File(ParkedFile::of_changes(&[text()], "")), None);
        let read = |bytes: &[u8]| {
            fs::write(dir.path().join("file-0-0"), bytes).unwrap();
            files(dir.path())
        };
        assert_eq!(read(&bytes).unwrap()[0].pieces, [(0, b"\n".into())]);
        for at in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[at] ^= 0x40;
            assert!(read(&flipped).is_err() && read(&bytes[..at]).is_err(), "byte {at}");
        }
    }
}
