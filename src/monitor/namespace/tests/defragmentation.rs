//! Tests that the janitor's search finds fragmented files and small stripes, and that its work
//! ends.

use super::super::query::{ChangedStripes, Outlook, Scope, find_compaction};
use super::compaction::{domains, relocation};
use super::*;
use okapifs_protocol::wire::compaction::Portion;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;
const WINDOW: u64 = 16 * MIB;

impl World {
    /// Returns the start of a pass, when this many servers are up and all data is idle.
    pub(super) fn outlook(&self, up: usize) -> Outlook {
        let quiet = query::op_seq(&self.store).unwrap();
        let volumes = query::volume_entries(&self.store).unwrap();
        Outlook { volumes, domains: domains(up), quiet, ..Outlook::default() }
    }

    /// Runs passes until one finds nothing. Returns the number of portions.
    fn settle(&mut self, up: usize, scope: &Scope) -> usize {
        let mut portions = 0;
        for _ in 0..10 {
            let (mut outlook, before) = (self.outlook(up), portions);
            for searches in 0.. {
                assert!(searches < 100, "the pass does not end");
                let looked = find_compaction(&self.store, &mut outlook, scope).unwrap().0;
                if let Some(portion) = looked.portion {
                    self.rewrite(up, portion);
                    portions += 1;
                }
                let Some(next) = looked.next else { break };
                outlook.from = next;
            }
            if portions == before {
                self.verify();
                return portions;
            }
        }
        panic!("the janitor never finishes");
    }

    fn settle_all(&mut self) -> usize {
        self.settle(3, &Scope::default())
    }

    /// Rewrites a portion in file order. Unlike the janitor, this does not keep clones shared.
    fn rewrite(&mut self, up: usize, mut portion: Portion) {
        portion.extents.sort_by_key(|(ino, extent)| (*ino, extent.offset));
        let mut rest = &portion.extents[..];
        while !rest.is_empty() {
            let mut bytes = 0;
            let fits = |(_, extent): &&(Ino, Extent)| {
                bytes += extent.length;
                bytes <= limits::STRIPE_BYTES_MAX
            };
            let load;
            (load, rest) = rest.split_at(rest.iter().take_while(fits).count());
            let mut moves = relocation(self, 1, load, || true);
            self.narrow(up, &mut moves.stripe, &mut moves.epochs);
            self.op(1, Op::Relocate(moves)).unwrap();
        }
    }

    /// Gives a stripe the width that the root volume gets from this many servers.
    fn narrow(&self, up: usize, stripe: &mut StripeRecord, epochs: &mut Vec<Epoch>) {
        let root = query::volume_entries(&self.store).unwrap()[0];
        stripe.width = root.stripe_width(up, stripe.length).unwrap();
        stripe.shards.truncate(stripe.width.total());
        epochs.truncate(stripe.width.total());
    }

    /// Writes one stripe with these ranges of files, each given as file, offset and length.
    pub(super) fn store(&mut self, ranges: impl IntoIterator<Item = (Ino, u64, u64)>) {
        let mut end = 0;
        let place = |(ino, offset, length)| {
            end += length;
            piece(ino, offset, length, end - length)
        };
        let mut commit = self.commit(0, &Vec::from_iter(ranges.into_iter().map(place)));
        self.narrow(3, &mut commit.stripe, &mut commit.epochs);
        self.op(0, Op::Commit(commit)).unwrap();
    }

    /// Creates a file of 1 MiB, and overwrites every fourth block, after a snapshot if one is
    /// named.
    fn image(&mut self, snapshot: Option<&str>) -> Ino {
        let image = self.file(0, "image");
        self.store([(image, 0, MIB)]);
        if let Some(name) = snapshot {
            self.snapshot(Ino::ROOT, name);
        }
        self.store((0..64).map(|number| (image, 4 * number * BLOCK, BLOCK)));
        image
    }

    fn clone_range(&mut self, (from, from_offset): (Ino, u64), to: (Ino, u64), length: u64) {
        let ((to, to_offset), mtime) = (to, Timestamp::default());
        let range = CloneRange { from, from_offset, to, to_offset, length, mtime };
        self.op(0, Op::Clone(range)).unwrap();
    }

    /// Returns how many ranges of stripes a reader of the whole file needs.
    fn runs(&self, ino: Ino) -> usize {
        let map = self.map(ino);
        map.chunk_by(|&(offset, length, stripe, at), next| {
            (offset + u64::from(length), stripe, at + length) == (next.0, next.2, next.3)
        })
        .count()
    }

    /// Writes a file in stripes of this length, as a slow writer does.
    fn recording(&mut self, stripes: u64, length: u64) -> Ino {
        let file = self.file(0, "recording");
        (0..stripes).for_each(|number| self.store([(file, number * length, length)]));
        file
    }

    pub(super) fn set_width(&mut self, data: u8, parity: u8) {
        let changes =
            VolumeChanges { data: Some(data), parity: Some(parity), ..Default::default() };
        self.act(Action::SetVolume { directory: Ino::ROOT, changes });
    }
}

#[test]
fn a_sparse_file_does_not_hide_the_stripes_behind_it() {
    let mut world = World::new(2);
    let sparse = world.file(0, "sparse");
    // The file spans more windows than one search examines.
    for stripe in 0..34 {
        world.store((0..65).map(|number| (sparse, (65 * stripe + number) * WINDOW, BLOCK)));
    }
    let image = world.image(None);
    let looked = find_compaction(&world.store, &mut world.outlook(3), &Scope::default()).unwrap().0;
    assert!(looked.portion.is_none() && looked.next.is_some());
    assert_eq!((world.settle_all(), world.map(image).len()), (1, 1));
}

#[test]
fn a_sparse_file_does_not_hide_other_windows_of_its_stripe() {
    let mut world = World::new(2);
    let (sparse, image) = (world.file(0, "sparse"), world.file(0, "image"));
    world.store([(image, 0, 256 * KIB)]);
    let holes = (0..6 * 32).map(|number| (sparse, number * WINDOW / 32, BLOCK));
    world.store(holes.chain((0..16).map(|number| (image, 4 * number * BLOCK, BLOCK))));
    assert_eq!((world.settle_all(), world.map(image).len()), (1, 1));
}

#[test]
fn an_image_with_history_is_gathered_once_and_merged_when_the_history_ends() {
    let mut world = World::new(2);
    let image = world.image(Some("s"));
    // The second portion moves the snapshot's blocks out of the worn stripe.
    assert_eq!(world.settle_all(), 2);
    assert_eq!((world.runs(image), world.map(image).len()), (1, 128));
    world.delete_snapshot(Ino::ROOT, "s");
    assert_eq!((world.settle_all(), world.map(image).len()), (1, 1));
}

#[test]
fn a_dense_window_ends_with_at_most_16_runs_a_mib() {
    for (overwrites, runs) in [(126, 256), (127, 3)] {
        let mut world = World::new(2);
        let (image, other) = (world.file(0, "image"), world.file(0, "other"));
        // The last extent reaches far into the next window.
        for (offset, length) in [(0, 8 * MIB), (8 * MIB, 7 * MIB), (15 * MIB, 8 * MIB)] {
            world.store([(image, offset, length)]);
        }
        world.snapshot(Ino::ROOT, "s");
        // The overwrites share their stripes with long writes, so no stripe has only short parts.
        let blocks =
            Vec::from_iter((0..overwrites).map(|at| (image, (20 * at + 9) * BLOCK, BLOCK)));
        for (number, blocks) in (0..).zip(blocks.chunks(16)) {
            world.store(blocks.iter().copied().chain([(other, number * 4 * MIB, 4 * MIB)]));
        }
        world.settle_all();
        assert!(world.runs(image) <= runs, "{} runs", world.runs(image));
    }
}

#[test]
fn files_are_not_gathered_while_space_is_short() {
    let mut world = World::new(2);
    let image = world.image(Some("s"));
    let cramped = Scope { cramped: [VolumeId::ROOT].into(), ..Scope::default() };
    assert_eq!(world.settle(3, &cramped), 0);
    world.store([(image, 0, 768 * KIB)]);
    world.delete_snapshot(Ino::ROOT, "s");
    assert_eq!(world.settle(3, &cramped), 1, "worn stripes are still emptied");
}

#[test]
fn neither_gathering_nor_merging_lowers_parity() {
    let mut world = World::new(2);
    world.set_width(1, 2);
    let image = world.image(None);
    let recording = world.recording(16, MIB / 2);
    assert_eq!(world.settle(2, &Scope::default()), 0);
    world.settle_all();
    assert!(world.runs(image) == 1 && world.runs(recording) <= 2);
}

/// Returns a world with a worn 1+2 stripe.
fn with_worn_stripe() -> World {
    let mut world = World::new(2);
    world.set_width(1, 2);
    let file = world.recording(1, MIB);
    world.op(0, truncate(file, 100 * KIB)).unwrap();
    world
}

#[test]
fn a_worn_stripe_keeps_its_parity_unless_the_volume_has_less() {
    let mut world = with_worn_stripe();
    let scope = Scope::default();
    assert_eq!(world.settle(2, &scope), 0);
    assert_eq!(world.settle(2, &world.below_floor(&[MIB; 2])), 0);
    world.set_width(1, 1);
    assert_eq!(world.settle(2, &scope), 1);
}

#[test]
fn a_worn_stripe_is_emptied_although_a_server_is_nearly_full() {
    let mut world = with_worn_stripe();
    assert_eq!(world.settle(2, &world.below_floor(&[MIB; 3])), 1);
}

#[test]
fn an_image_that_lacks_parity_anyway_is_gathered() {
    let mut world = World::new(2);
    world.set_width(1, 1);
    let image = world.image(None);
    world.set_width(1, 2);
    assert_eq!((world.settle(2, &Scope::default()), world.runs(image)), (1, 1));
}

#[test]
fn a_block_that_is_cloned_within_its_window_is_left_alone() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    world.store([(file, 0, 2 * BLOCK)]);
    for number in 1..40 {
        world.clone_range((file, 0), (file, 2 * number * BLOCK), 2 * BLOCK);
    }
    assert_eq!(world.settle_all(), 0);
}

#[test]
fn the_stripes_of_a_slow_writer_are_merged() {
    for length in [400 * KIB, 2 * MIB - BLOCK] {
        let mut world = World::new(2);
        world.recording(100, length);
        world.settle_all();
        let stripes = world.live_stripes().len() as u64;
        assert!(100 * length / stripes >= 2 * MIB, "{stripes} stripes");
    }
}

#[test]
fn small_stripes_are_not_merged_into_narrower_ones() {
    let mut world = World::new(2);
    world.recording(16, 400 * KIB);
    assert_eq!(world.settle(2, &Scope::default()), 0);
}

#[test]
fn small_stripes_with_many_clones_are_not_rewritten_forever() {
    let mut world = World::new(2);
    let recording = world.recording(16, MIB);
    for number in 0..9 {
        let copy = world.file(0, &number.to_string());
        world.clone_range((recording, 0), (copy, 0), 16 * MIB);
    }
    assert_eq!(world.settle_all(), 0);
}

#[test]
fn a_search_among_changed_stripes_skips_the_others() {
    let mut world = World::new(2);
    let old = world.file(0, "old");
    world.store([(old, 0, 4 * MIB)]);
    world.op(0, truncate(old, MIB)).unwrap();
    world.lease_stripes(0, StripeId(0));
    let unchanged = world.log.len();
    // A log whose blocks hide among the long extents of another file.
    let (log, other) = (world.file(0, "log"), world.file(0, "other"));
    for number in 0..16 {
        world.store([(log, number * BLOCK, BLOCK), (other, number * 4 * MIB, 4 * MIB)]);
    }
    let (twin, mut changed) = (MemoryStore::new(), ChangedStripes::default());
    for (number, command) in world.log.iter().enumerate() {
        let Applied { batch, .. } = apply(&twin, command).unwrap();
        twin.write(&batch).unwrap();
        if number >= unchanged {
            changed.note(&batch).unwrap();
        }
    }
    let worn = world.map(old);
    assert_eq!(world.settle(3, &Scope { changed: Some(changed), ..Scope::default() }), 1);
    assert_eq!((world.runs(log), world.map(old)), (1, worn));
}
