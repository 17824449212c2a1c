//! The entries of a spool, and their format. Later releases must read them.
//!
//! ```text
//! "OKPARKED"  level:4  length of the header:4  Header  Body  CRC32C of header and body:4
//! ```
//!
//! The body is encrypted if the header has wraps. A journal's rows have the formats that
//! `src/mount/formats.table` lists.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bincode::{Decode, Encode};

use super::places::Place;
use crate::journal::Dump;
use crate::session::WrappedKey;
use crate::write::core::replay::Replay;
use okapifs_protocol::codec::checksum::crc32c;
use okapifs_protocol::crypto::volume::parking::{ParkingKey, Wrap};
use okapifs_protocol::types::{ClusterId, Ino, Levels, SessionId};
use okapifs_protocol::wire::{decode_unbounded, encode_unbounded};
use okapifs_runtime::system::lock::RunLock;
use okapifs_runtime::system::{files, node};

const MAGIC: &[u8; 8] = b"OKPARKED";
const LEVEL: u32 = 7;
const PREFIX_BYTES: usize = 16;
/// The inode of the text that lists lost changes of names and attributes.
pub const CHANGES: Ino = Ino(0);

/// The mount that has parked an entry.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Owner {
    pub cluster: ClusterId,
    /// The name in its certificate.
    pub client: String,
    pub node: String,
    pub mountpoint: String,
}

#[derive(Clone, Debug, Encode, Decode)]
pub struct Header {
    pub owner: Owner,
    /// The number of files and names that the entry changes.
    pub files: u64,
    pub(super) journal: Option<Source>,
    pub wraps: Vec<Wrap>,
}

/// The process whose journal an entry holds.
#[derive(Clone, Debug, Encode, Decode)]
pub(super) struct Source {
    pub(super) boot: String,
    pub(super) run_lock: String,
    pub(super) root: Ino,
    pub(super) session: SessionId,
    /// How many more mounts may try to replay it. A journal could crash each of them.
    pub(super) attempts: u8,
}

#[derive(Debug, Encode, Decode)]
pub(super) enum Body {
    File(ParkedFile),
    Journal(Dump),
}

/// The parked bytes of one file.
#[derive(Debug, Encode, Decode)]
pub struct ParkedFile {
    pub ino: Ino,
    /// Its name, if the cluster may not have got that either.
    pub place: Option<Place>,
    /// Why the bytes are not in the file.
    pub reason: String,
    /// Each with its offset. Later pieces hide earlier ones.
    pub pieces: Vec<(u64, Vec<u8>)>,
}

#[derive(Clone, Debug)]
pub struct Entry {
    pub path: PathBuf,
    /// `None` if an earlier release has parked it, or if it is damaged.
    pub header: Option<Header>,
}

impl ParkedFile {
    pub(super) fn new(ino: Ino, place: Option<Place>, reason: String, replay: &Replay) -> Self {
        let pieces = replay.pieces().map(|(offset, bytes)| (offset, bytes.to_vec())).collect();
        Self { ino, place, reason, pieces }
    }

    /// Returns a text with one line for each change.
    pub(super) fn of_changes(changes: &[String], reason: &str) -> Self {
        let pieces = vec![(0, (changes.join("\n") + "\n").into_bytes())];
        Self { ino: CHANGES, place: None, reason: reason.to_owned(), pieces }
    }

    /// Returns the size that the file had, if its end is parked. Only the last block can be short.
    pub fn size(&self) -> Option<u64> {
        let end = self.pieces.iter().map(|(offset, bytes)| offset + bytes.len() as u64).max()?;
        (!end.is_multiple_of(crate::content::BLOCK64)).then_some(end)
    }
}

impl Entry {
    /// Returns the paths of a spool's entries.
    pub(super) fn paths(dir: &Path) -> io::Result<Vec<PathBuf>> {
        let listing = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            listing => listing?,
        };
        let mut paths = listing.map(|found| Ok(found?.path())).collect::<io::Result<Vec<_>>>()?;
        paths.retain(|path| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let kind = name.split_once('-').map(|(kind, _)| kind);
            path.extension().is_none() && matches!(kind, Some("file" | "journal" | "inode"))
        });
        paths.sort();
        Ok(paths)
    }

    pub(super) fn at(path: PathBuf) -> Self {
        let header = File::open(&path).and_then(|mut file| read_header(&mut file));
        Self { path, header: header.ok().map(|(header, _)| header) }
    }

    /// Returns a spool's entries, except for the journals of mounts that still run.
    pub fn all(dir: &Path) -> io::Result<Vec<Self>> {
        let boot = node()?.boot;
        let entries = Self::paths(dir)?.into_iter().map(Self::at);
        Ok(entries.filter(|entry| !entry.is_in_use(&boot)).collect())
    }

    pub fn name(&self) -> String {
        self.path.file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    pub(super) fn source(&self) -> Option<&Source> {
        self.header.as_ref()?.journal.as_ref()
    }

    pub(super) fn is_in_use(&self, boot: &str) -> bool {
        self.source().is_some_and(|it| it.boot == boot && !RunLock::is_free(it.run_lock.as_ref()))
    }

    /// Returns true if the next mount of its subtree will save it.
    pub fn awaits_replay(&self) -> bool {
        self.source().is_some_and(|source| source.attempts > 0)
    }

    pub fn discard(&self) -> io::Result<()> {
        files::remove_if_exists(&self.path)?;
        files::remove_if_exists(&self.path.with_extension("ranges"))?;
        files::sync_dir(self.path.parent().unwrap_or(&self.path))
    }
}

/// Returns an entry's bytes. The header gets the wraps of `key`.
pub(super) fn encode(mut header: Header, body: &Body, key: Option<WrappedKey>) -> Vec<u8> {
    let mut body = encode_unbounded(body);
    if let Some(WrappedKey { key, wraps }) = key {
        (header.wraps, body) = (wraps, key.encrypt(&body));
    }
    let header = encode_unbounded(&header);
    let numbers = [LEVEL, header.len() as u32].map(u32::to_le_bytes);
    let mut bytes = [MAGIC, numbers.as_flattened(), &header, &body].concat();
    bytes.extend(crc32c(&bytes[PREFIX_BYTES..]).to_le_bytes());
    bytes
}

/// Also returns the offset of the body.
fn read_header(from: &mut impl Read) -> io::Result<(Header, usize)> {
    let mut prefix = [0; PREFIX_BYTES];
    from.read_exact(&mut prefix).map_err(|_| damaged())?;
    let (&[level, length], []) = prefix.strip_prefix(MAGIC).ok_or_else(damaged)?.as_chunks() else {
        return Err(damaged());
    };
    if u32::from_le_bytes(level) > Levels::OURS.newest {
        return Err(io::Error::other("a later release has parked it: upgrade okapifs"));
    }
    let mut header = Vec::new();
    from.take(u32::from_le_bytes(length).into()).read_to_end(&mut header)?;
    let decoded = okapifs_protocol::wire::decode(&header).map_err(|_| damaged())?;
    Ok((decoded, PREFIX_BYTES + header.len()))
}

pub(super) fn decode_body(bytes: &[u8], key: Option<&ParkingKey>) -> io::Result<Body> {
    if !bytes.starts_with(MAGIC) {
        return okapifs_protocol::wire::decode(bytes).map(Body::Journal).map_err(|_| damaged());
    }
    let (header, start) = read_header(&mut &*bytes)?;
    let (checked, sum) = bytes.split_last_chunk().ok_or_else(damaged)?;
    let body = checked.get(start..).ok_or_else(damaged)?;
    if crc32c(&checked[PREFIX_BYTES..]) != u32::from_le_bytes(*sum) {
        return Err(damaged());
    }
    if header.wraps.is_empty() {
        return decode_unbounded(body).map_err(|_| damaged());
    }
    let locked =
        || io::Error::other("it is encrypted, and its cluster gives no key: see `okapifs status`");
    let body = key.ok_or_else(locked)?.decrypt(body).ok_or_else(damaged)?;
    decode_unbounded(&body).map_err(|_| damaged())
}

pub(super) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "it is damaged: copy it elsewhere, and discard it")
}
