//! Recovers files without their names, from the hints that stripes carry about their content.
//!
//! Every shard lists the pieces of its stripe, each with an inode, an offset and a length. That
//! list was true when the stripe was written, and says nothing about later changes. Where pieces
//! overlap, the stripe with the higher ID wins. Each mount uses its IDs in ascending order, from
//! ranges of 1,024 that are handed out in ascending order, so this rule is correct for all data
//! written by one mount. If two mounts took turns writing the same bytes, the mount with the
//! earlier range may have written last.
//!
//! The hints do not give names, owners or times. They do not give a file's size if it ended in a
//! hole or was truncated. Nor do they say whether the file still existed: a removed file is found
//! as long as another file has data in the same stripe, or a snapshot shows it.
//!
//! The janitor also rewrites data that only snapshots show. Such data is older than its stripe's ID
//! suggests, so these pieces are [marked](Ino::past) and skipped. Otherwise they would hide newer
//! pieces.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;

use super::output::Output;
use super::stripes::Stripes;
use super::{BLOCK, LOCKED, RescueError, Run};
use okapifs_protocol::types::{Ino, StripeId, StripePiece};

/// Returns each inode's runs in these stripes, disjoint and in ascending order. Where pieces
/// overlap, the newest wins.
pub(super) fn files(
    stripes: impl Iterator<Item = (StripeId, Vec<StripePiece>)>,
) -> BTreeMap<Ino, Vec<Run>> {
    let mut runs: Vec<(Ino, Run)> = Vec::new();
    for (stripe, pieces) in stripes {
        runs.extend(pieces.iter().filter(|piece| !piece.ino.is_past()).map(|piece| {
            let (offset, length) = (piece.file_offset, piece.length);
            (piece.ino, Run { offset, length, stripe, stripe_offset: piece.stripe_offset })
        }));
    }
    runs.sort_unstable_by_key(|(ino, run)| (*ino, run.stripe, run.stripe_offset));
    let files = runs.chunk_by(|(one, _), (next, _)| one == next);
    files.map(|file| (file[0].0, overlay(file.iter().map(|(_, run)| *run)))).collect()
}

/// Writes a file `inode-N` for each inode that has data in any stripe.
pub(super) fn restore(stripes: &Stripes, output: &mut Output<'_>) -> Result<(), RescueError> {
    let files = files(stripes.pieces(|_| true));
    output.begins(files.values().flatten().map(|run| u64::from(run.length)).sum());
    for (ino, newest) in files {
        let name = format!("inode-{ino}");
        if newest.iter().any(|run| stripes.is_locked(run.stripe)) {
            output.lacks_once(format!("some files are {LOCKED}"), &name);
            continue;
        }
        let size = newest.last().map_or(0, Run::end);
        output.file(name.as_ref(), size, newest, &[], None)?;
    }
    output.list_losses(Path::new(""))
}

/// Returns each inode's runs that may stand in for a missing stripe. They come from the readable
/// stripes that the backup does not list. The backup already locates the live data in its own
/// stripes, and all other data in those stripes was overwritten.
pub(super) fn whole_files(
    stripes: &Stripes,
    backed_up: &BTreeSet<StripeId>,
) -> BTreeMap<Ino, Vec<Run>> {
    files(stripes.pieces(|stripe| !backed_up.contains(&stripe) && stripes.has(stripe)))
}

/// Replaces runs whose stripe is missing, or has too few shards, with matching parts of `known`.
/// Data that was rewritten after the backup is in a stripe that the backup does not list, but whose
/// hints identify the file. Parts without a replacement stay unchanged. Also returns the replaced
/// ranges, which are uncertain: they may come from an older stripe that had not yet been deleted.
pub(super) fn found_again(
    runs: Vec<Run>,
    stripes: &Stripes,
    known: &[Run],
) -> (Vec<Run>, Vec<Range<u64>>) {
    let (mut found, mut uncertain) = (Vec::with_capacity(runs.len()), Vec::new());
    for run in runs {
        if stripes.has(run.stripe) {
            found.push(run);
            continue;
        }
        let mut at = run.offset;
        for part in known.iter().filter_map(|known| known.within(run.offset, run.end())) {
            found.extend(run.within(at, part.offset));
            found.push(part);
            uncertain.push(part.offset..part.end());
            at = part.end().next_multiple_of(u64::from(BLOCK));
        }
        found.extend(run.within(at, run.end()));
    }
    (found, uncertain)
}

/// Lays each run over the earlier ones, and returns the visible parts, disjoint and in ascending
/// order. A run that ends within a block hides the rest of that block, because the file ended
/// there.
fn overlay(runs: impl Iterator<Item = Run>) -> Vec<Run> {
    let mut laid: BTreeMap<u64, Run> = BTreeMap::new();
    for run in runs {
        let (from, to) = (run.offset, run.end().next_multiple_of(u64::from(BLOCK)));
        let before = laid.range(..from).next_back().map(|(_, run)| *run);
        let covered: Vec<Run> =
            before.into_iter().chain(laid.range(from..to).map(|(_, run)| *run)).collect();
        for old in covered {
            laid.remove(&old.offset);
            let left = [old.within(0, from), old.within(to, u64::MAX)];
            laid.extend(left.into_iter().flatten().map(|part| (part.offset, part)));
        }
        laid.insert(from, run);
    }
    laid.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(offset: u64, length: u32, stripe: u64, stripe_offset: u32) -> Run {
        Run { offset, length, stripe: StripeId(stripe), stripe_offset }
    }

    #[test]
    fn the_newest_stripe_is_on_top() {
        let old = run(0, 40_960, 1, 8192);
        assert_eq!(overlay([old].into_iter()), [old]);
        let middle = run(8192, 4096, 2, 0);
        let laid = overlay([old, middle].into_iter());
        assert_eq!(laid, [run(0, 8192, 1, 8192), middle, run(12_288, 28_672, 1, 20_480)]);
        let all = run(0, 40_960, 3, 0);
        assert_eq!(overlay([old, middle, all].into_iter()), [all]);
        // This run covers part of the first run and all of the second.
        let across = run(4096, 8192, 3, 0);
        let laid = overlay([old, middle, across].into_iter());
        assert_eq!(laid, [run(0, 4096, 1, 8192), across, run(12_288, 28_672, 1, 20_480)]);
    }

    #[test]
    fn data_relocated_since_the_backup_is_found() {
        let servers = super::super::tests::Servers::new();
        servers.put(super::super::tests::CLUSTER, 7, &[(11, &[1; 8192])]);
        let told = super::super::tests::Told::default();
        let stripes = Stripes::scan(&servers.dirs(), None, &told).unwrap();
        let known = &whole_files(&stripes, &BTreeSet::new())[&Ino(11)];
        let (there, gone) = (run(0, 4096, 7, 0), run(4096, 8192, 3, 0));
        let (found, uncertain) = found_again(vec![there, gone], &stripes, known);
        assert_eq!(found, [there, run(4096, 4096, 7, 4096), run(8192, 4096, 3, 4096)]);
        assert_eq!(uncertain, vec![4096..8192]);
    }

    #[test]
    fn a_single_shard_that_is_left_hides_nothing() {
        let servers = super::super::tests::Servers::new();
        for stripe in [7, 5] {
            servers.put(super::super::tests::CLUSTER, stripe, &[(11, &[1; 3 << 20])]);
        }
        // The data was moved from stripe 7 to stripe 5, whose ID comes from an earlier range.
        servers.remove(7, 0);
        servers.remove(7, 2);
        let told = super::super::tests::Told::default();
        let stripes = Stripes::scan(&servers.dirs(), None, &told).unwrap();
        let known = &whole_files(&stripes, &BTreeSet::new())[&Ino(11)];
        let (found, _) = found_again(vec![run(0, 3 << 20, 7, 0)], &stripes, known);
        assert_eq!(found, [run(0, 3 << 20, 5, 0)]);
        // But if the backup lists stripe 5 too, other data in it is still live, and this piece was
        // overwritten.
        assert_eq!(whole_files(&stripes, &BTreeSet::from([StripeId(5)])).get(&Ino(11)), None);
    }

    #[test]
    fn the_heads_of_backed_up_stripes_are_not_read() {
        let reads = || -> u64 {
            let counts = std::fs::read_to_string("/proc/thread-self/io").unwrap();
            counts.lines().find_map(|line| line.strip_prefix("syscr: ")?.parse().ok()).unwrap()
        };
        let servers = super::super::tests::Servers::new();
        let backed_up = BTreeSet::from_iter((1..=4).map(StripeId));
        for stripe in &backed_up {
            servers.put(super::super::tests::CLUSTER, stripe.0, &[(11, &[1; 8192])]);
        }
        let told = super::super::tests::Told::default();
        let stripes = Stripes::scan(&servers.dirs(), None, &told).unwrap();
        // Reading the counter adds to the count, so measure that overhead first.
        let (first, second) = (reads(), reads());
        assert!(whole_files(&stripes, &backed_up).is_empty());
        assert!(reads() - second < second - first + backed_up.len() as u64);
    }

    #[test]
    fn a_run_that_ends_within_a_block_covers_the_whole_block() {
        let laid = overlay([run(0, 100, 1, 0), run(0, 50, 2, 0)].into_iter());
        assert_eq!(laid, [run(0, 50, 2, 0)]);
        let laid = overlay([run(0, 100, 1, 0), run(4096, 5, 2, 0)].into_iter());
        assert_eq!(laid, [run(0, 100, 1, 0), run(4096, 5, 2, 0)]);
    }
}
