//! Tests that compaction finds the stripes to rewrite, and that relocation is invisible to clients.

use std::collections::BTreeMap;

use super::super::query::{Looked, Outlook, Scope, find_compaction};
use super::super::records::Old;
use super::super::txn::scan;
use super::super::{history, keys};
use super::*;
use okapifs_protocol::wire::compaction::{Moved, Portion, Relocate};

const MIB: u64 = 1 << 20;

/// The extents of a file.
pub(super) fn extents_of(world: &World, ino: Ino) -> Vec<(Ino, Extent)> {
    let slice = query::map_of(&world.store, ino, 0).unwrap();
    let extents = slice.and_then(|slice| slice.extents).map(|told| told.extents);
    extents.unwrap_or_default().into_iter().map(|extent| (ino, extent)).collect()
}

/// Returns all extents that exist only in snapshots.
pub(super) fn kept(world: &World) -> Vec<(Ino, Extent)> {
    let olds = scan(&world.store, &keys::all::<Old>()).map(Result::unwrap);
    let extents = olds.filter_map(|((key, _), old)| history::extent_of(&key, &old).unwrap());
    extents.map(|(ino, extent)| (ino.past(), extent)).collect()
}

/// Builds a relocation of these extents, as a janitor would. Adjacent extents are merged into one
/// piece whenever `joins` returns true.
pub(super) fn relocation(
    world: &mut World,
    client: usize,
    extents: &[(Ino, Extent)],
    mut joins: impl FnMut() -> bool,
) -> Relocate {
    let mut pieces: Vec<Moved> = Vec::new();
    for &(ino, extent) in extents {
        let end = pieces.last().map_or(0, |last| last.piece.stripe_offset + last.piece.length);
        match pieces.last_mut() {
            Some(Moved { piece, replaces })
                if piece.ino == ino
                    && piece.file_offset + u64::from(piece.length) == extent.offset
                    && joins() =>
            {
                piece.length += extent.length;
                replaces.push(extent);
            }
            _ => {
                let stripe_offset = end.next_multiple_of(limits::BLOCK);
                let (file_offset, length) = (extent.offset, extent.length);
                let piece = StripePiece { ino, file_offset, stripe_offset, length };
                pieces.push(Moved { piece, replaces: vec![extent] });
            }
        }
    }
    let named = |moved: &Moved| {
        let StripePiece { ino, file_offset, stripe_offset, length } = moved.piece;
        piece(ino, file_offset, length.into(), stripe_offset.into())
    };
    let Commit { mut stripe, mut epochs, .. } =
        world.commit(client, &pieces.iter().map(named).collect::<Vec<_>>());
    let root = query::volume_entries(&world.store).unwrap()[0];
    stripe.width = root.stripe_width(3, stripe.length).unwrap();
    stripe.shards.truncate(stripe.width.total());
    epochs.truncate(stripe.width.total());
    Relocate { stripe, epochs, pieces }
}

pub(super) fn relocate(
    world: &mut World,
    client: usize,
    extents: &[(Ino, Extent)],
) -> Result<Reply, Errno> {
    let moves = relocation(world, client, extents, || true);
    world.op(client, Op::Relocate(moves))
}

/// Returns the domain counts for `up` available failure domains, regardless of storage class.
pub(super) fn domains(up: usize) -> BTreeMap<StorageClass, usize> {
    [(StorageClass::NONE, up)].into()
}

/// Returns the first portion to compact, when three servers are up and all data is idle.
pub(super) fn look(world: &World) -> Option<Portion> {
    let quiet = query::op_seq(&world.store).unwrap();
    let volumes = query::volume_entries(&world.store).unwrap();
    let mut outlook = Outlook { volumes, domains: domains(3), quiet, ..Outlook::default() };
    find_compaction(&world.store, &mut outlook, &Scope::default()).unwrap().0.portion
}

/// Compacts until no work is left. Returns the number of portions.
pub(super) fn tidy_up(world: &mut World) -> usize {
    for times in 0..200 {
        let Some(portion) = look(world) else { return times };
        assert!(!portion.extents.is_empty());
        // Split the portion so that no stripe exceeds the maximum length.
        let mut batch: Vec<(Ino, Extent)> = Vec::new();
        let mut bytes = 0;
        for (ino, extent) in portion.extents {
            bytes += u64::from(extent.length).next_multiple_of(BLOCK);
            if bytes > 8 * MIB {
                relocate(world, 1, &std::mem::take(&mut batch)).unwrap();
                bytes = u64::from(extent.length).next_multiple_of(BLOCK);
            }
            batch.push((ino, extent));
        }
        relocate(world, 1, &batch).unwrap();
        world.verify();
    }
    panic!("there is always something to do");
}

#[test]
fn moving_changes_where_bytes_lie_and_nothing_else() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    let (old, _) = world.write(0, &[piece(file, 0, 4 * BLOCK, 0)]);
    world.write(0, &[piece(file, BLOCK, BLOCK, 0)]);
    world.write(0, &[CommitPiece { md5: Some([7; 16]), ..piece(file, 4 * BLOCK, 10, 0) }]);
    let (before, extents) = (world.stat(file), extents_of(&world, file));
    assert_eq!(extents.len(), 4);
    // Another client holds the file's grant, and does not have to release it.
    assert_eq!(relocate(&mut world, 1, &extents), Ok(Reply::Relocated { pieces: 1 }));
    assert_eq!(world.stat(file), before);
    assert_eq!(grants::holder(&world.store, file).unwrap(), Some(world.session(0)));
    let (_, moved) = extents_of(&world, file)[0];
    let births = extents.iter().map(|(_, extent)| extent.birth);
    assert_eq!((moved.length, Some(moved.birth)), (4 * BLOCK as u32 + 10, births.max()));
    assert!(!world.live_stripes().contains(&old) && world.live_stripes().len() == 1);
    world.verify();
}

#[test]
fn a_concurrent_write_wins_over_a_relocation() {
    let mut world = World::new(2);
    let files = ["f", "g", "h"].map(|name| world.file(0, name));
    world.write(0, &files.map(|file| piece(file, 0, 4 * BLOCK, 0)));
    let read: Vec<_> = files.iter().flat_map(|file| extents_of(&world, *file)).collect();
    let (newer, _) = world.write(0, &[piece(files[0], BLOCK, BLOCK, 0)]);
    world.op(0, unlink(Ino::ROOT, "g")).unwrap();
    assert_eq!(relocate(&mut world, 1, &read), Ok(Reply::Relocated { pieces: 1 }));
    assert_eq!(world.map(files[0])[1].2, newer);
    world.verify();
    // No extent is left to move, so the new stripe is discarded.
    assert_eq!(relocate(&mut world, 1, &read), Ok(Reply::Relocated { pieces: 0 }));
    world.verify();
}

#[test]
fn a_relocation_that_changes_too_much_is_refused() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    for n in 0..1_100 {
        world.write(0, &[piece(file, 2 * n * BLOCK, BLOCK, 0)]);
    }
    let extents = extents_of(&world, file);
    assert_eq!(relocate(&mut world, 1, &extents), Err(Errno::TooBig));
    assert!(relocate(&mut world, 1, &extents[..500]).is_ok());
    world.verify();
}

#[test]
fn a_mostly_dead_stripe_is_compacted_and_a_mostly_live_one_is_not() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    let (worn, _) = world.write(0, &[piece(file, 0, 8 * MIB, 0)]);
    let (well, _) = world.write(0, &[piece(file, 8 * MIB, 8 * MIB, 0)]);
    assert_eq!(look(&world), None);
    world.write(0, &[piece(file, MIB, 5 * MIB, 0)]);
    world.write(0, &[piece(file, 9 * MIB, 3 * MIB, 0)]);
    let portion = look(&world).expect("less than half of it is left");
    assert_eq!(portion.stripes.iter().map(|stripe| stripe.id).collect::<Vec<_>>(), [worn]);
    assert_eq!(portion.extents.len(), 2);
    assert_eq!(tidy_up(&mut world), 1);
    assert!(world.live_stripes().contains(&well) && !world.live_stripes().contains(&worn));
}

#[test]
fn narrow_stripes_are_widened_as_far_as_there_are_servers() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    for (n, width) in [(1, 1), (1, 0), (2, 1)].into_iter().enumerate() {
        let mut commit = world.commit(0, &[piece(file, n as u64 * MIB, MIB, 0)]);
        commit.stripe.width = Width { data: width.0, parity: width.1 };
        commit.stripe.shards.truncate(commit.stripe.width.total());
        commit.epochs.truncate(commit.stripe.width.total());
        world.op(0, Op::Commit(commit)).unwrap();
    }
    let widths = |portion: &Portion| -> Vec<String> {
        portion.stripes.iter().map(|stripe| stripe.width.to_string()).collect()
    };
    let volumes = query::volume_entries(&world.store).unwrap();
    let found = |up, only_at_risk| {
        let (volumes, domains) = (volumes.clone(), domains(up));
        let mut outlook = Outlook { volumes, domains, only_at_risk, ..Outlook::default() };
        let Looked { portion, next } =
            find_compaction(&world.store, &mut outlook, &Scope::default()).unwrap().0;
        assert_eq!(portion.is_some(), next.is_some());
        portion.as_ref().map(widths).unwrap_or_default()
    };
    assert_eq!(found(3, true), ["1+0"]);
    assert_eq!(found(3, false), ["1+1", "1+0"]);
    assert_eq!(found(2, false), ["1+0"], "nothing is made narrower");
    assert_eq!(found(1, false), Vec::<String>::new());
    assert_eq!(tidy_up(&mut world), 1);

    let changes = VolumeChanges { data: Some(1), parity: Some(2), ..VolumeChanges::default() };
    world.act(Action::SetVolume { directory: Ino::ROOT, changes });
    assert_eq!(tidy_up(&mut world), 1, "all of it is to be 1+2 now");
    assert_eq!(look(&world), None);
}

#[test]
fn a_stripe_on_the_wrong_class_is_moved_if_that_is_equally_safe() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    world.write(0, &[piece(file, 0, MIB, 0)]);
    let ssd: StorageClass = "ssd".parse().unwrap();
    let mut volumes = query::volume_entries(&world.store).unwrap();
    volumes[0].class = ssd;
    let servers = query::servers(&world.store).unwrap();
    let found = |up, of_class: usize| {
        let (volumes, domains) = (volumes.clone(), [(ssd, up)].into());
        let class = |at| if at < of_class { ssd } else { StorageClass::NONE };
        let classes = servers.iter().enumerate().map(|(at, (id, _))| (*id, class(at))).collect();
        let mut outlook = Outlook { volumes, classes, domains, ..Outlook::default() };
        find_compaction(&world.store, &mut outlook, &Scope::default()).unwrap().0.portion.is_some()
    };
    assert!(found(3, 2));
    assert!(found(2, 2), "narrower, but no less safe");
    assert!(!found(1, 2), "one copy is not enough");
    assert!(!found(3, servers.len()), "it is where it should be");
}

#[test]
fn small_stripes_are_written_as_one_when_there_are_enough() {
    let mut world = World::new(2);
    let write = |world: &mut World, n: u64| {
        let file = world.file(0, &format!("f{n}"));
        let mut commit = world.commit(0, &[piece(file, 0, BLOCK, 0)]);
        commit.stripe.width.data = 1;
        commit.stripe.shards.truncate(2);
        commit.epochs.truncate(2);
        world.op(0, Op::Commit(commit)).unwrap();
    };
    (0..15).for_each(|n| write(&mut world, n));
    assert_eq!(look(&world), None);
    (15..40).for_each(|n| write(&mut world, n));
    assert_eq!(tidy_up(&mut world), 1);
    assert_eq!(world.live_stripes().len(), 1);
}

#[test]
fn a_fragmented_file_is_compacted_once_writes_to_it_stop() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    let blocks = 40 * MIB / BLOCK;
    for n in 0..5 {
        world.write(0, &[piece(file, n * 8 * MIB, 8 * MIB, 0)]);
    }
    // Overwrite each block once, in scattered order, with 2,000 blocks per stripe.
    for first in (0..blocks).step_by(2_000) {
        let numbers = first..blocks.min(first + 2_000);
        let place = |n: u64| piece(file, n * 7919 % blocks * BLOCK, BLOCK, (n - first) * BLOCK);
        world.write(0, &numbers.map(place).collect::<Vec<_>>());
    }
    let young = OpSeq(query::op_seq(&world.store).unwrap().0 - 1);
    let volumes = query::volume_entries(&world.store).unwrap();
    let mut outlook = Outlook { volumes, domains: domains(3), quiet: young, ..Outlook::default() };
    assert_eq!(
        find_compaction(&world.store, &mut outlook, &Scope::default()).unwrap().0.portion,
        None,
        "somebody writes"
    );

    let times = tidy_up(&mut world);
    assert!(times <= 4, "{times}: a window is 16 MiB, and what was gathered is left alone");
    assert!(extents_of(&world, file).len() <= 8);
    assert_eq!(world.stat(file).stored, 40 * MIB);
}

#[test]
fn the_rest_of_a_last_block_is_no_wear() {
    let mut world = World::new(2);
    let files: Vec<Ino> = (0..100).map(|name| world.file(0, &name.to_string())).collect();
    world.write(
        0,
        &Vec::from_iter((0..).zip(&files).map(|(at, ino)| piece(*ino, 0, 10, at * BLOCK))),
    );
    let sparse = world.file(0, "sparse");
    world.write(0, &Vec::from_iter((0..100).map(|at| piece(sparse, at * BLOCK, 10, at * BLOCK))));
    assert_eq!(tidy_up(&mut world), 0, "they would be as long again, and be moved for ever");
    for ino in &files[..60] {
        world.op(0, truncate(*ino, 0)).unwrap();
    }
    assert_eq!(tidy_up(&mut world), 1);
}
