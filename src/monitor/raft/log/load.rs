//! Loads the log when a monitor starts.
//!
//! Segments are read in order. Only the newest can have an unsynced tail, because a segment is
//! started only after the previous one is durable. Only bytes after the last sync may be truncated,
//! and the pure function [`scan`] decides where. The newest segment is read only once it is certain
//! to be durable ([`again`](crate::files::again)).

use std::collections::VecDeque;

use super::index::{Index, Segment};
use super::record::{self, Position, SegmentHead};
use super::{LogError, segment_name, spare, vote};
use crate::files::{Files, again};
use okapifs_runtime::sometimes;

/// The result of scanning a segment.
struct Scanned {
    segment: Segment,
    committed: Option<Position>,
    /// True if anything other than preallocated zeros follows the last intact record.
    torn: bool,
}

/// Reads the log, and truncates any torn tail that a power cut has left.
pub(super) fn load(files: &Files, cache_bytes: usize) -> Result<Index, LogError> {
    spare::forget(files)?;
    let (vote, purged) = vote::load(files)?;
    let mut segments: VecDeque<Segment> = VecDeque::new();
    let mut committed = None;
    let firsts = live_segments(files, purged)?;
    for (at, first) in firsts.iter().enumerate() {
        let newest = at + 1 == firsts.len();
        let name = segment_name(*first);
        if newest {
            again::write_again(files, &name, true)?;
        }
        let Some(found) = scan(&name, *first, &files.read(&name)?, newest)? else {
            files.remove(&name)?;
            files.sync_dir()?;
            break;
        };
        if let Some(before) = segments.back()
            && before.next() != *first
        {
            return Err(LogError::Damaged(format!(
                "entries {} to {} are missing before {name}",
                before.next(),
                first - 1
            )));
        }
        if found.torn {
            sometimes!("a torn log entry is dropped");
            log::warn!(
                "{name}: cut off an unacknowledged end behind entry {}",
                found.segment.next().saturating_sub(1)
            );
            files.truncate(&name, found.segment.bytes)?;
            files.sync(&name)?;
        }
        committed = found.committed.or(committed);
        segments.push_back(found.segment);
    }
    check_beginning(&segments, purged)?;
    files.sync_dir()?;
    let mut index = Index::new(segments, vote, purged, committed, cache_bytes);
    if let Some(purged) = purged {
        remove_purged(files, &mut index, purged)?;
    }
    Ok(index)
}

/// Removes the segments that hold only purged entries, and returns the first indexes of the others
/// in ascending order. (A purge is durable before its segments are removed, and the removals may
/// reach the disk in any order.)
fn live_segments(files: &Files, purged: Option<Position>) -> Result<Vec<u64>, LogError> {
    let mut firsts: Vec<u64> =
        files.list()?.iter().filter_map(|name| name.strip_suffix(".log")?.parse().ok()).collect();
    firsts.sort_unstable();
    let begins = purged.map_or(0, |purged| purged.index + 1);
    let gone = firsts.iter().skip(1).filter(|next| **next <= begins).count();
    for first in firsts.drain(..gone) {
        files.remove(&segment_name(first))?;
    }
    Ok(firsts)
}

/// Reads one segment; `None` when it was begun but never used.
fn scan(name: &str, first: u64, bytes: &[u8], newest: bool) -> Result<Option<Scanned>, LogError> {
    match record::parse_segment_head(bytes) {
        SegmentHead::First(found) if found == first => {}
        SegmentHead::Version(version) => {
            return Err(LogError::Damaged(format!(
                "{name} has version {version}, which this okapifs does not know (is it older than the data?)"
            )));
        }
        // The segment is unused, because a header is synced before any entry is written.
        _ if newest && record::witness(bytes, 0).is_none() => return Ok(None),
        _ => return Err(LogError::Damaged(format!("{name} has no valid header"))),
    }
    let mut segment = Segment::new(first);
    let mut committed = None;
    let mut at = record::SEGMENT_HEAD;
    while let Some(found) = record::parse(&bytes[at..]) {
        if found.body.is_none() {
            committed = Some(found.position);
        } else if found.position.index == segment.next() {
            segment.push(found.position, at as u64, found.span);
        } else {
            return Err(LogError::Damaged(format!(
                "{name} has entry {} where {} was expected",
                found.position.index,
                segment.next()
            )));
        }
        // The last record's padding may be missing.
        at = bytes.len().min(at + found.bytes);
    }
    segment.bytes = (at as u64).next_multiple_of(8);
    let torn = bytes[at..].iter().any(|byte| *byte != 0);
    let expected = segment.next();
    if torn && let Some(later) = record::witness(&bytes[at..], expected) {
        return Err(LogError::Damaged(format!(
            "entry {expected} in {name} at byte {at} is unreadable, but entry {later} behind it shows that it was acknowledged"
        )));
    }
    if torn && !newest {
        return Err(LogError::Damaged(format!(
            "entry {expected} in {name} at byte {at} is unreadable, and newer segments follow"
        )));
    }
    Ok(Some(Scanned { segment, committed, torn }))
}

fn check_beginning(segments: &VecDeque<Segment>, purged: Option<Position>) -> Result<(), LogError> {
    let begins = purged.map_or(0, |purged| purged.index + 1);
    match segments.front() {
        Some(oldest) if oldest.first > begins => {
            Err(LogError::Damaged(format!("entries {begins} to {} are missing", oldest.first - 1)))
        }
        _ => Ok(()),
    }
}

/// Removes the segments that an interrupted purge has left.
fn remove_purged(files: &Files, index: &mut Index, purged: Position) -> Result<(), LogError> {
    for first in index.purge(purged) {
        files.remove(&segment_name(first))?;
    }
    Ok(())
}
