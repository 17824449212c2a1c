//! The on-disk format of a segment file.
//!
//! ```text
//! segment   magic 8 | version u32 | CRC32C of the rest of the header u32 | index of the first entry u64
//!           then records, each begun on a multiple of 8, then zeros as far as the file was laid out ahead
//! record    length of the body u32 | CRC32C of all that follows u32
//!           | index u64 | term u64 | durable u64 | kind u8 | body | zeros up to a multiple of 8
//! ```
//!
//! Integers are little-endian. All entries below the index `durable` were durable when the record
//! was written. A record of kind [`COMMITTED`] is not an entry: it marks the entry that it names as
//! committed.

use bytes::Bytes;
use crc_fast::crc32_iscsi as crc;

use super::LogError;
use crate::files::Files;
use okapifs_protocol::codec::fields::{u32_at, u64_at};
pub(crate) use okapifs_protocol::types::Position;

const MAGIC: &[u8; 8] = b"OKAPILOG";
const VERSION: u32 = 1;

/// The size of a segment's header, in bytes.
pub(super) const SEGMENT_HEAD: usize = 24;
const HEAD: usize = 33;
const DURABLE_AT: usize = 24;
const ALIGN: usize = 8;
/// The maximum size of a body, in bytes. Commands have a far lower limit (one frame's header).
const BODY_MAX: usize = 64 << 20;

const ENTRY: u8 = 0;
const COMMITTED: u8 = 1;

/// A log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Record {
    /// The entry's term and index.
    pub(crate) position: Position,
    /// The entry's encoded payload.
    pub(crate) body: Bytes,
}

/// Encodes the header of a segment that starts at the index `first`.
pub(super) fn segment_head(first: u64) -> Vec<u8> {
    let rest = first.to_le_bytes();
    [&MAGIC[..], &VERSION.to_le_bytes(), &crc(&rest).to_le_bytes(), &rest].concat()
}

/// The result of parsing a segment's header.
pub(super) enum SegmentHead {
    /// A valid header, with the index of the segment's first entry.
    First(u64),
    /// The segment has an unknown format version.
    Version(u32),
    /// The bytes are not a valid header.
    Bad,
}

/// Reads the header of a segment.
pub(super) fn parse_segment_head(bytes: &[u8]) -> SegmentHead {
    let Some((head, _)) = bytes.split_first_chunk::<SEGMENT_HEAD>() else {
        return SegmentHead::Bad;
    };
    let version = u32_at(head, 8);
    if &head[..8] != MAGIC {
        SegmentHead::Bad
    } else if version != VERSION {
        SegmentHead::Version(version)
    } else if u32_at(head, 12) == crc(&head[16..]) {
        SegmentHead::First(u64_at(head, 16))
    } else {
        SegmentHead::Bad
    }
}

/// Appends an entry to `out`, and returns its offset and length within `out`.
pub(super) fn write_entry(out: &mut Vec<u8>, record: &Record, durable: u64) -> (usize, usize) {
    write(out, record.position, durable, ENTRY, &record.body)
}

/// Appends a commit marker to `out`, which covers all entries up to `committed`.
pub(super) fn write_committed(out: &mut Vec<u8>, committed: Position, durable: u64) {
    write(out, committed, durable, COMMITTED, &[]);
}

fn write(
    out: &mut Vec<u8>,
    position: Position,
    durable: u64,
    kind: u8,
    body: &[u8],
) -> (usize, usize) {
    let start = out.len();
    let length = u32::try_from(body.len()).expect("an entry is bounded by its proposer");
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    for number in [position.index, position.term, durable] {
        out.extend_from_slice(&number.to_le_bytes());
    }
    out.push(kind);
    out.extend_from_slice(body);
    let crc = crc(&out[start + 8..]);
    out[start + 4..start + 8].copy_from_slice(&crc.to_le_bytes());
    let end = out.len();
    out.resize(end.next_multiple_of(ALIGN), 0);
    (start, end - start)
}

/// A record found in a segment.
pub(super) struct Found<'a> {
    /// The entry's position or, for a commit marker, the last committed position.
    pub(super) position: Position,
    /// The entry's body, or `None` for a commit marker.
    pub(super) body: Option<&'a [u8]>,
    /// The record's length in bytes, including padding.
    pub(super) bytes: usize,
    /// The record's length in bytes, without padding.
    pub(super) span: usize,
}

/// Parses the record at the start of `bytes`. Returns `None` if it is incomplete or damaged.
pub(super) fn parse(bytes: &[u8]) -> Option<Found<'_>> {
    let head = bytes.first_chunk::<HEAD>()?;
    let length = u32_at(head, 0) as usize;
    if length > BODY_MAX {
        return None;
    }
    let span = HEAD + length;
    let checked = bytes.get(8..span)?;
    if crc(checked) != u32_at(head, 4) {
        return None;
    }
    let body = match head[HEAD - 1] {
        ENTRY => Some(&bytes[HEAD..span]),
        COMMITTED => None,
        _ => return None,
    };
    Some(Found {
        position: Position { index: u64_at(head, 8), term: u64_at(head, 16) },
        body,
        bytes: span.next_multiple_of(ALIGN),
        span,
    })
}

/// Searches the bytes after an unreadable record for a record which proves that entry `index` was
/// durable, and returns that record's index. If there is one, the log is corrupt, not just torn.
pub(super) fn witness(bytes: &[u8], index: u64) -> Option<u64> {
    (0..bytes.len())
        .step_by(ALIGN)
        .filter(|at| {
            // Do the cheap test first, because this loop covers everything after a torn record.
            let rest = &bytes[*at..];
            rest.len() >= HEAD && u64_at(rest, DURABLE_AT) > index
        })
        .find_map(|at| parse(&bytes[at..]).map(|found| found.position.index))
}

/// The location of an entry's record on disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Span {
    /// The entry's term and index.
    pub(super) position: Position,
    pub(super) segment: String,
    /// The record's byte offset in the segment.
    pub(super) offset: u64,
    /// The record's length in bytes.
    pub(super) length: usize,
}

/// Reads an entry back.
pub(super) fn read(files: &Files, span: &Span) -> Result<Record, LogError> {
    let bytes = files.read_at(&span.segment, span.offset, span.length)?;
    match parse(&bytes) {
        Some(Found { position, body: Some(_), .. }) if position == span.position => {
            Ok(Record { position, body: bytes.slice(HEAD..) })
        }
        _ => Err(LogError::Damaged(format!(
            "entry {} in {} does not match its checksum",
            span.position.index, span.segment
        ))),
    }
}
