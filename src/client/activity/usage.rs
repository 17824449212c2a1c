//! Shortens a mount's answer to `okapifs who` until it fits into a report.

use std::cmp::Reverse;

use okapifs_protocol::types::{LockMode, LockRange};
use okapifs_protocol::wire::activity::{REPORT_BYTES_MAX, Usage, Use, UseKind};
use okapifs_protocol::wire::encode;

/// The rest of a report is its header.
const ROWS_BYTES_MAX: usize = REPORT_BYTES_MAX - 64;
/// This many of the longest waits come before the locks, and the others after them. A crowd of
/// waiters then cannot hide the holder.
const FIRST_WAITS: usize = 20;

pub(super) fn fit(mut uses: Vec<Use>) -> Usage {
    uses.sort_by_key(|row| {
        let (rank, seconds) = match row.kind {
            UseKind::Wait { seconds, .. } => (0, seconds),
            UseKind::Lock { .. } => (1, 0),
            UseKind::Open { writes: true } => (2, 0),
            _ => (3, 0),
        };
        (rank, Reverse(seconds), row.ino, row.process.as_ref().map(|process| process.pid))
    });
    uses.dedup();
    if fitting(&uses) < uses.len() {
        uses.dedup_by(|next, row| merge(row, next));
        let waits = uses.partition_point(|row| matches!(row.kind, UseKind::Wait { .. }));
        let opens = uses.partition_point(|row| !matches!(row.kind, UseKind::Open { .. }));
        uses[waits.min(FIRST_WAITS)..opens].rotate_left(waits.saturating_sub(FIRST_WAITS));
    }
    let omitted = uses.split_off(fitting(&uses)).len() as u64;
    Usage { uses, omitted }
}

/// Returns how many of the first rows fit.
fn fitting(uses: &[Use]) -> usize {
    let mut bytes = 0;
    let is_beyond = |row: &Use| {
        bytes += encode(row).len();
        bytes > ROWS_BYTES_MAX
    };
    uses.iter().position(is_beyond).unwrap_or(uses.len())
}

/// Adds `next` to `row` and returns true, if both are locks of one process on one file.
fn merge(row: &mut Use, next: &Use) -> bool {
    if (row.ino, &row.process) == (next.ino, &next.process)
        && let UseKind::Lock { mode, range, count } = &mut row.kind
        && let UseKind::Lock { mode: next_mode, range: LockRange { start, end }, .. } = next.kind
    {
        *mode = if next_mode == LockMode::Exclusive { next_mode } else { *mode };
        *range = LockRange { start: range.start.min(start), end: range.end.max(end) };
        *count += 1;
        return true;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Ino;
    use okapifs_protocol::wire::activity::{Call, Report};

    #[test]
    fn many_locks_are_merged_and_many_waiters_do_not_hide_them() {
        let row = |kind| Use { ino: Ino(5), process: None, kind };
        let lock = |start, end, count| {
            row(UseKind::Lock { mode: LockMode::Shared, range: LockRange { start, end }, count })
        };
        let wait = |seconds| row(UseKind::Wait { call: Call::Read, seconds });
        assert_eq!(fit(vec![lock(0, 0, 1), lock(2, 2, 1)]).uses.len(), 2);
        let open = row(UseKind::Open { writes: true });
        assert!(!fit((0..1000).map(wait).chain([open.clone()]).collect()).uses.contains(&open));
        let usage = fit((0..1000).flat_map(|n| [lock(n, n, 1), wait(n)]).collect());
        assert!(usage.uses[0] == wait(999) && usage.uses.contains(&lock(0, 999, 1000)));
        assert_eq!(usage.uses.len() as u64 + usage.omitted, 1001);
        assert!(encode(&Report::Usage { inquiry: 1, usage }).len() <= REPORT_BYTES_MAX);
    }
}
