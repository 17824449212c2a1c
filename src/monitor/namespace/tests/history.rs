//! Tests that snapshots are unaffected by later changes, and use no space once they are deleted.

use std::collections::BTreeMap;

use super::super::keys;
use super::super::txn::get;
use super::compaction::{extents_of, kept, look, relocate, relocation, tidy_up};
use super::model::{Run, STEPS};
use super::*;
use crate::namespace::query::Clocks;
use okapifs_protocol::wire::deferred_ops::{DeferredOp, Named};

/// Maps each relocated block to the place where it was first written, which identifies its content.
#[derive(Default)]
struct Contents(BTreeMap<(StripeId, u64), (StripeId, u64)>);

impl Contents {
    fn of(&self, place: (StripeId, u64)) -> (StripeId, u64) {
        self.0.get(&place).copied().unwrap_or(place)
    }

    /// Follows all relocations in the world's log.
    fn after(world: &World) -> Self {
        let mut contents = Self::default();
        world.log.iter().for_each(|command| contents.follow(command));
        contents
    }

    fn follow(&mut self, command: &Command) {
        let Action::Mutate { mutation, .. } = &command.actions[0] else { return };
        let Op::Relocate(relocate) = &mutation.op else { return };
        for moved in &relocate.pieces {
            let mut to = u64::from(moved.piece.stripe_offset) / BLOCK;
            for extent in &moved.replaces {
                for n in 0..u64::from(extent.length).div_ceil(BLOCK) {
                    let from = (extent.stripe, u64::from(extent.stripe_offset) / BLOCK + n);
                    let content = self.of(from);
                    self.0.insert((relocate.stripe.id, to), content);
                    to += 1;
                }
            }
        }
    }
}

/// The state of an inode that is visible to clients.
#[derive(PartialEq, Debug)]
struct Seen {
    attr: Attr,
    target: Option<Answer>,
    xattrs: Vec<(Vec<u8>, Answer)>,
    /// The content of each block, and its number of valid bytes.
    blocks: BTreeMap<u64, ((StripeId, u64), u64)>,
}

type Tree = BTreeMap<String, Seen>;

impl World {
    /// Reads the whole tree, either live or as of a snapshot.
    fn tree(&self, snapshot: Option<SnapshotId>, contents: &Contents) -> Tree {
        let ask = |query: Query| {
            self.ask(&match snapshot {
                Some(snapshot) => Query::AsOf { snapshot, query: Box::new(query) },
                None => query,
            })
        };
        let mut tree = Tree::new();
        let mut open = vec![(String::new(), Ino::ROOT)];
        while let Some((path, ino)) = open.pop() {
            let Ok(Answer::Attr(attr)) = ask(Query::Attr { ino }) else { panic!("{path} is lost") };
            if attr.kind == FileKind::Directory {
                let query = Query::ReadDir { dir: ino, after: 0, limit: 1024, attrs: true };
                let Ok(Answer::Entries { entries, end: true, .. }) = ask(query) else {
                    panic!("{path} cannot be listed")
                };
                assert_eq!(attr.size, entries.len() as u64, "{path}");
                for entry in entries {
                    let name = String::from_utf8(entry.name.clone()).unwrap();
                    let found = ask(Query::Lookup { parent: ino, name: entry.name });
                    assert_eq!(found, Ok(Answer::Attr(entry.attr.unwrap())), "{path}/{name}");
                    open.push((format!("{path}/{name}"), entry.ino));
                }
            }
            let Ok(Answer::Names(names)) = ask(Query::ListXattr { ino }) else { panic!("{path}") };
            let value = |name: Vec<u8>| {
                let value = ask(Query::GetXattr { ino, name: name.clone() }).unwrap();
                (name, value)
            };
            let seen = Seen {
                target: ask(Query::ReadLink { ino }).ok(),
                xattrs: names.into_iter().map(value).collect(),
                blocks: match attr.kind {
                    FileKind::Regular => blocks(ask(map(ino)), contents),
                    _ => BTreeMap::new(),
                },
                attr,
            };
            tree.insert(path, seen);
        }
        tree
    }

    pub(super) fn snapshot(&mut self, directory: Ino, name: &str) -> SnapshotId {
        let name = name.to_owned();
        assert_eq!(self.act(Action::CreateSnapshot { directory, name }), Outcome::Done);
        let volume = VolumeId::of(directory);
        query::snapshots(&self.store, volume).unwrap().last().unwrap().id
    }

    /// Deletes a snapshot, and frees the data that only it kept.
    pub(super) fn delete_snapshot(&mut self, directory: Ino, name: &str) {
        let name = name.to_owned();
        assert_eq!(self.act(Action::DeleteSnapshot { directory, name }), Outcome::Done);
        self.sweep();
    }

    pub(super) fn sweep(&mut self) {
        for volume in query::to_sweep(&self.store).unwrap() {
            while self.act(Action::Sweep { volume }) == Outcome::Partly {}
        }
        for ino in query::doomed(&self.store, 10_000).unwrap() {
            while self.act(Action::Free { ino }) == Outcome::Partly {}
        }
    }

    /// Returns the numbers of inodes and bytes that exist only in snapshots of the root volume.
    pub(super) fn kept(&self) -> (u64, u64) {
        let usage = query::usage(&self.store, VolumeId::ROOT.past()).unwrap();
        (usage.inodes, usage.bytes)
    }
}

fn map(ino: Ino) -> Query {
    Query::Map { ino, offset: 0, length: u64::MAX, known: None }
}

fn blocks(
    answer: Result<Answer, Errno>,
    contents: &Contents,
) -> BTreeMap<u64, ((StripeId, u64), u64)> {
    let Ok(Answer::Map(slice)) = answer else { panic!("{answer:?}") };
    let mut blocks = BTreeMap::new();
    for extent in slice.extents.unwrap().extents {
        let length = u64::from(extent.length);
        for n in 0..length.div_ceil(BLOCK) {
            let place = (extent.stripe, u64::from(extent.stripe_offset) / BLOCK + n);
            let found = (contents.of(place), BLOCK.min(length - n * BLOCK));
            let before = blocks.insert(extent.offset / BLOCK + n, found);
            assert_eq!(before, None, "two extents at {}", extent.offset);
        }
    }
    blocks
}

#[test]
fn a_snapshot_is_unaffected_by_later_changes_and_removals() {
    let mut world = World::new(2);
    let contents = Contents::default();
    let dir = world.directory(Ino::ROOT, "dir");
    let file = world.create(0, dir, "f", FileKind::Regular);
    world.write(0, &[piece(file, 0, 10 * BLOCK, 0)]);
    let (name, value) = (b"user.a".to_vec(), b"one".to_vec());
    let set = |value: &[u8]| {
        let (name, value, mode) = (name.clone(), value.to_vec(), XattrMode::Set);
        Op::SetXattr { ino: file, name, value, mode, takes_setgid: false }
    };
    world.op(0, set(&value)).unwrap();
    let before = world.tree(None, &contents);
    let snapshot = world.snapshot(Ino::ROOT, "before");
    world.op(0, set(b"two")).unwrap();
    world.write(0, &[piece(file, 3 * BLOCK, 2 * BLOCK, 0)]);
    world.op(0, truncate(file, 7 * BLOCK + 5)).unwrap();
    assert_eq!(world.tree(Some(snapshot), &contents), before);
    assert_eq!(world.kept(), (0, 5 * BLOCK), "only what was overwritten and cut off");
    world.verify();

    world.op(0, rename(dir, "f", Ino::ROOT, "g", RenameMode::Replace)).unwrap();
    world.op(0, Op::Release { ino: file }).unwrap();
    world.op(0, unlink(Ino::ROOT, "g")).unwrap();
    world.op(0, Op::Rmdir { parent: Ino::ROOT, name: b"dir".to_vec() }).unwrap();
    assert_eq!(world.tree(Some(snapshot), &contents), before);
    world.verify();
    assert_eq!(query::usage(&world.store, VolumeId::ROOT).unwrap().bytes, 0);

    world.delete_snapshot(Ino::ROOT, "before");
    let gone = Query::AsOf { snapshot, query: Box::new(Query::Attr { ino: Ino::ROOT }) };
    assert_eq!(world.ask(&gone), Err(Errno::Stale));
    world.verify();
    assert_eq!(world.kept(), (0, 0));
    assert_eq!(world.live_stripes(), []);
}

#[test]
fn cloning_from_a_snapshot_restores_a_file_without_copying() {
    let mut world = World::new(2);
    let contents = Contents::default();
    let file = world.create(0, Ino::ROOT, "f", FileKind::Regular);
    world.write(0, &[piece(file, 0, 10 * BLOCK, 0)]);
    let had = blocks(world.ask(&map(file)), &contents);
    let snapshot = world.snapshot(Ino::ROOT, "before");
    world.write(0, &[piece(file, 3 * BLOCK, 2 * BLOCK, 0)]);
    world.op(0, truncate(file, 7 * BLOCK)).unwrap();
    let other = world.create(0, Ino::ROOT, "other", FileKind::Regular);
    let stripes = world.live_stripes();
    let clone = |to, snapshot| {
        let length = 10 * BLOCK;
        let mtime = Timestamp::default();
        let range = CloneRange { from: file, from_offset: 0, to, to_offset: 0, length, mtime };
        Op::CloneAsOf { snapshot, range }
    };
    for to in [file, other] {
        assert_eq!(world.op(1, clone(to, snapshot)), Err(Errno::Stale), "another holds it");
        world.op(0, clone(to, snapshot)).unwrap();
        assert_eq!(blocks(world.ask(&map(to)), &contents), had);
        world.verify();
    }
    assert_eq!(world.live_stripes(), stripes[..1], "what had come in between is gone");
    world.delete_snapshot(Ino::ROOT, "before");
    assert_eq!(blocks(world.ask(&map(other)), &contents), had);
    assert_eq!(world.op(0, clone(other, snapshot)), Err(Errno::Stale));
    world.verify();
}

#[test]
fn a_volume_below_is_an_empty_directory_in_the_past_of_the_one_around_it() {
    let mut world = World::new(1);
    let contents = Contents::default();
    let dir = world.directory(Ino::ROOT, "v");
    let changes = VolumeChanges::default();
    assert_eq!(world.act(Action::CreateVolume { directory: dir, changes }), Outcome::Done);
    world.directory(dir, "inside");
    let around = world.snapshot(Ino::ROOT, "around");
    let inside = world.snapshot(dir, "inside");
    world.op(0, Op::Rmdir { parent: dir, name: b"inside".to_vec() }).unwrap();
    let paths = |snapshot| world.tree(Some(snapshot), &contents).into_keys().collect::<Vec<_>>();
    assert_eq!(paths(around), ["", "/v"]);
    let query = Query::ReadDir { dir, after: 0, limit: 9, attrs: true };
    let told = world.ask(&Query::AsOf { snapshot: inside, query: Box::new(query) });
    let Ok(Answer::Entries { entries, .. }) = told else { panic!("{told:?}") };
    assert_eq!(entries[0].name, b"inside");
    world.verify();

    // Removing a volume does not implicitly delete its named snapshots.
    let rmdir = || Op::Rmdir { parent: Ino::ROOT, name: b"v".to_vec() };
    assert_eq!(world.op(0, rmdir()), Err(Errno::Busy));
    world.delete_snapshot(dir, "inside");
    world.op(0, rmdir()).unwrap();
    let paths = |snapshot| world.tree(Some(snapshot), &contents).into_keys().collect::<Vec<_>>();
    assert_eq!(paths(around), ["", "/v"]);
    world.verify();
    world.delete_snapshot(Ino::ROOT, "around");
    world.verify();
}

#[test]
fn a_volume_takes_its_history_along_unless_files_could_be_had_back() {
    let mut world = World::new(1);
    let dir = world.directory(Ino::ROOT, "v");
    let changes = VolumeChanges::default();
    assert_eq!(world.act(Action::CreateVolume { directory: dir, changes }), Outcome::Done);
    assert_eq!(world.act(Action::SetHistory { directory: dir, days: 1 }), Outcome::Done);
    let file = world.create(0, dir, "f", FileKind::Regular);
    world.write(0, &[piece(file, 0, BLOCK, 0)]);
    world.op(0, Op::Release { ino: file }).unwrap();
    world.idle_s += 20;
    world.op(0, unlink(dir, "f")).unwrap();
    let rmdir = || Op::Rmdir { parent: Ino::ROOT, name: b"v".to_vec() };
    assert_eq!(world.op(0, rmdir()), Err(Errno::Busy));
    world.verify();

    assert_eq!(world.act(Action::SetHistory { directory: dir, days: 0 }), Outcome::Done);
    let now = Timestamp::default();
    for (volume, name) in
        query::superfluous(&world.store, &Clocks::settled(now.seconds), |_| false).unwrap()
    {
        world.delete_snapshot(volume.directory(), &name);
    }
    assert_eq!(world.act(Action::SetHistory { directory: dir, days: 1 }), Outcome::Done);
    world.idle_s += 20;
    world.create(0, dir, "short", FileKind::Regular);
    world.op(0, unlink(dir, "short")).unwrap();
    world.op(0, rmdir()).unwrap();
    world.verify();
    world.sweep();
    world.verify();
    assert!(query::all_snapshots(&world.store).unwrap().is_empty());
}

#[test]
fn a_volume_with_a_history_gets_a_snapshot_before_a_change() {
    let mut world = World::new(1);
    let contents = Contents::default();
    assert_eq!(world.act(Action::SetHistory { directory: Ino::ROOT, days: 1 }), Outcome::Done);
    world.directory(Ino::ROOT, "dir");
    world.idle_s += 20;
    let before = world.tree(None, &contents);
    world.op(0, Op::Rmdir { parent: Ino::ROOT, name: b"dir".to_vec() }).unwrap();
    let snapshots = |world: &World| query::snapshots(&world.store, VolumeId::ROOT).unwrap();
    let last = snapshots(&world).pop().unwrap();
    assert!(last.name.starts_with("1970-01-01_") && last.name.ends_with('Z'), "{}", last.name);
    assert_eq!(world.tree(Some(last.id), &contents), before);
    world.verify();
}

#[test]
fn a_directory_idle_for_sixty_days_is_kept_for_thirty_after_removal() {
    const DAY: i64 = 24 * 3600;
    let (mut world, contents) = (World::new(1), Contents::default());
    assert_eq!(world.act(Action::SetHistory { directory: Ino::ROOT, days: 30 }), Outcome::Done);
    world.directory(Ino::ROOT, "dir");
    let before = world.tree(None, &contents);
    let is_shown_after = |world: &mut World, days: i64| {
        world.idle_s += days * DAY;
        for (_, name) in
            query::superfluous(&world.store, &Clocks::settled(world.now().seconds), |_| false)
                .unwrap()
        {
            world.delete_snapshot(Ino::ROOT, &name);
        }
        let snapshots = query::snapshots(&world.store, VolumeId::ROOT).unwrap();
        snapshots.iter().any(|snapshot| world.tree(Some(snapshot.id), &contents) == before)
    };
    assert!(!is_shown_after(&mut world, 60), "an idle volume makes none");
    world.op(0, Op::Rmdir { parent: Ino::ROOT, name: b"dir".to_vec() }).unwrap();
    for day in 1..30 {
        assert!(is_shown_after(&mut world, 1), "day {day}");
        world.directory(Ino::ROOT, &format!("day {day}"));
    }
    assert!(!is_shown_after(&mut world, 2));
}

#[test]
fn thinning_spares_recent_snapshots_and_those_that_are_read() {
    let mut world = World::new(1);
    assert_eq!(world.act(Action::SetHistory { directory: Ino::ROOT, days: 30 }), Outcome::Done);
    let file = world.create(0, Ino::ROOT, "f", FileKind::Regular);
    world.write(0, &[piece(file, 0, 4 * BLOCK, 0)]);
    for size in (0..4).rev() {
        world.idle_s += 20;
        world.op(0, truncate(file, size * BLOCK)).unwrap();
    }
    let names = |world: &World| -> Vec<String> {
        let snapshots = query::snapshots(&world.store, VolumeId::ROOT).unwrap();
        snapshots.into_iter().map(|snapshot| snapshot.name).collect()
    };
    let all = names(&world);
    let gone = |seconds, is_read: bool| -> Vec<String> {
        let gone =
            query::superfluous(&world.store, &Clocks::settled(seconds), |_| is_read).unwrap();
        gone.into_iter().map(|(_, name)| name).collect()
    };
    let now = world.now().seconds;
    assert_eq!(gone(now, false), all[..0]);
    let later = now + 2 * 24 * 3600;
    assert_eq!(gone(later, false), all[1..], "one of that day is kept");
    assert_eq!(gone(later, true), all[..0]);
}

#[test]
fn names_are_refused_that_cannot_be_told_apart() {
    let mut world = World::new(1);
    world.snapshot(Ino::ROOT, "one");
    for (directory, name) in [
        (Ino::ROOT, "one"),
        (Ino::ROOT, "2026"),
        (Ino::ROOT, "a/b"),
        (Ino::ROOT, ""),
        (Ino(9), "x"),
    ] {
        let name = name.to_owned();
        let outcome = world.act(Action::CreateSnapshot { directory, name });
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
}

/// Creates a volume inside the root volume, and a file in it.
pub(super) fn file_in_volume(world: &mut World) -> (Ino, Ino) {
    let dir = world.directory(Ino::ROOT, "v");
    let changes = VolumeChanges::default();
    assert_eq!(world.act(Action::CreateVolume { directory: dir, changes }), Outcome::Done);
    (dir, world.create(0, dir, "f", FileKind::Regular))
}

/// Writes a file as one 8 MiB stripe, overwrites all but one block, takes a snapshot, and then
/// truncates and removes the file. Returns the volume's directory and that stripe.
fn kept_block(world: &mut World) -> (Ino, StripeId) {
    let (dir, file) = file_in_volume(world);
    let (worn, _) = world.write(0, &[piece(file, 0, 8 << 20, 0)]);
    world.write(0, &[piece(file, BLOCK, (8 << 20) - BLOCK, 0)]);
    world.snapshot(dir, "s");
    world.op(0, truncate(file, 0)).unwrap();
    world.op(0, unlink(dir, "f")).unwrap();
    (dir, worn)
}

#[test]
fn one_block_that_a_snapshot_shows_holds_no_large_stripe() {
    let mut world = World::new(2);
    let (dir, worn) = kept_block(&mut world);
    let snapshot = query::snapshots(&world.store, VolumeId::of(dir)).unwrap().pop().unwrap().id;
    let before = world.tree(Some(snapshot), &Contents::default());
    let usage = |world: &World| query::usage(&world.store, VolumeId::of(dir)).unwrap();
    let stripes = usage(&world).stripes;
    assert!(world.live_stripes().contains(&worn));
    assert_eq!(tidy_up(&mut world), 1);
    assert!(!world.live_stripes().contains(&worn));
    assert_eq!(usage(&world).stripes, stripes, "there is another in the same volume");
    let contents = Contents::after(&world);
    assert_eq!(world.tree(Some(snapshot), &contents), before);

    world.delete_snapshot(dir, "s");
    world.verify();
    assert_eq!(world.live_stripes(), []);
}

#[test]
fn a_removed_file_that_a_snapshot_shows_is_moved_within_its_volume() {
    let mut world = World::new(2);
    let (dir, file) = file_in_volume(&mut world);
    let (worn, _) = world.write(0, &[piece(file, 0, 8 << 20, 0)]);
    world.op(0, truncate(file, BLOCK)).unwrap();
    let snapshot = world.snapshot(dir, "s");
    let before = world.tree(Some(snapshot), &Contents::default());
    world.op(0, unlink(dir, "f")).unwrap();
    assert_eq!(kept(&world), [], "its map stays as it is");
    assert_eq!(tidy_up(&mut world), 1);
    assert!(!world.live_stripes().contains(&worn));
    let volumes = [VolumeId::of(dir), VolumeId::of(dir).past(), VolumeId::ROOT];
    let stripes = volumes.map(|volume| query::usage(&world.store, volume).unwrap().stripes);
    assert_eq!(stripes, [1, 0, 0]);
    assert_eq!(world.tree(Some(snapshot), &Contents::after(&world)), before);
}

#[test]
fn a_snapshot_may_be_deleted_while_its_data_is_being_relocated() {
    for is_swept in [false, true] {
        let mut world = World::new(2);
        let (directory, _) = kept_block(&mut world);
        let read = look(&world).expect("a worn stripe").extents;
        assert_eq!(read.len(), 1);
        let name = "s".to_owned();
        assert_eq!(world.act(Action::DeleteSnapshot { directory, name }), Outcome::Done);
        if is_swept {
            world.sweep();
        }
        let moved = u32::from(!is_swept);
        assert_eq!(relocate(&mut world, 1, &read), Ok(Reply::Relocated { pieces: moved }));
        world.verify();
        // The extent is no longer where the janitor read it.
        assert_eq!(relocate(&mut world, 1, &read), Ok(Reply::Relocated { pieces: 0 }));
        world.sweep();
        world.verify();
        assert_eq!(world.live_stripes(), []);
    }
}

#[test]
fn all_versions_of_a_block_are_moved_and_stay_apart() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    let mut shown = Vec::new();
    for name in ["a", "b", "c"] {
        world.write(0, &[piece(file, 0, 2 * BLOCK, 0)]);
        let tree = world.tree(None, &Contents::default());
        shown.push((world.snapshot(Ino::ROOT, name), tree));
    }
    let live = extents_of(&world, file);
    world.write(0, &[piece(file, BLOCK, BLOCK, 0)]);
    // Part of the extent that was read as live now belongs only to a snapshot. None of the extent
    // is moved until it is read again.
    assert_eq!(relocate(&mut world, 1, &live), Ok(Reply::Relocated { pieces: 0 }));
    let all = [extents_of(&world, file), kept(&world)].concat();
    assert_eq!(all.len(), 5);
    let before = world.kept();
    assert!(relocate(&mut world, 1, &all).is_ok());
    assert_eq!((world.live_stripes().len(), world.kept()), (1, before));
    world.verify();
    let contents = Contents::after(&world);
    for (snapshot, tree) in shown {
        assert_eq!(world.tree(Some(snapshot), &contents), tree);
    }
}

/// A cluster of a release without snapshots has no snapshot data. A piece that claims to be such
/// data must have the same effect as in that release: the new stripe dies in the root volume, like
/// a stripe whose files were removed.
#[test]
fn a_live_extent_is_not_relocated_as_snapshot_data() {
    let mut world = World::new(2);
    let (_, file) = file_in_volume(&mut world);
    world.write(0, &[piece(file, 0, BLOCK, 0)]);
    let claimed: Vec<_> =
        extents_of(&world, file).into_iter().map(|(ino, extent)| (ino.past(), extent)).collect();
    let moves = relocation(&mut world, 1, &claimed, || true);
    let id = moves.stripe.id;
    assert_eq!(world.op(1, Op::Relocate(moves)), Ok(Reply::Relocated { pieces: 0 }));
    let stripe = get(&world.store, &keys::stripe(id)).unwrap().unwrap();
    assert_eq!((stripe.is_live(), stripe.volume), (false, VolumeId::ROOT));
    world.verify();
}

/// Runs random operations and relocations while snapshots are created and deleted in any order, and
/// checks that each snapshot keeps its contents. Returns the number of moved pieces that existed
/// only in snapshots.
fn run(seed: u64) -> usize {
    // Some runs start counting snapshot space halfway, as after a migration.
    let is_old = seed % 5 == 4;
    let mut run = Run::new(if is_old { before(Rule::Holdings) } else { Program::this() }, seed);
    let mut contents = Contents::default();
    let mut standing: Vec<(String, SnapshotId, Tree)> = Vec::new();
    let mut random = seed;
    for step in 0..STEPS {
        if is_old && step == STEPS / 2 {
            run.world.migrate();
        }
        let done = run.world.log.len();
        run.step();
        if step % 8 == 5 {
            run.relocate(0);
        }
        run.world.log[done..].iter().for_each(|command| contents.follow(command));
        random =
            random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        if (random >> 33).is_multiple_of(12) {
            let name = format!("s{step}");
            let tree = run.world.tree(None, &contents);
            let snapshot = run.world.snapshot(Ino::ROOT, &name);
            standing.push((name, snapshot, tree));
        }
        if (random >> 40).is_multiple_of(16) && !standing.is_empty() {
            let (name, ..) = standing.remove((random >> 50) as usize % standing.len());
            run.world.act(Action::DeleteSnapshot { directory: Ino::ROOT, name });
        }
        if (random >> 45).is_multiple_of(8) {
            run.world.sweep();
        }
        if step % 10 == 9 {
            run.world.verify();
            for (name, snapshot, tree) in &standing {
                assert_eq!(run.world.tree(Some(*snapshot), &contents), *tree, "{name}");
            }
        }
    }
    run.world.sweep();
    kept::compare_with_scan(&run.world.store);
    for (name, ..) in standing {
        run.world.act(Action::DeleteSnapshot { directory: Ino::ROOT, name });
    }
    run.world.sweep();
    run.world.verify();
    run.compare();
    assert_eq!(run.world.kept(), (0, 0));
    run.kept_moved
}

#[test]
fn snapshots_keep_their_contents_under_random_operations() {
    let mut moved = 0;
    for seed in 0..25 {
        match std::panic::catch_unwind(|| run(seed)) {
            Ok(of_seed) => moved += of_seed,
            Err(panic) => {
                let text = panic.downcast_ref::<String>().cloned();
                panic!("seed {seed}: {}", text.unwrap_or_default());
            }
        }
    }
    assert!(moved > 100, "{moved}");
}

#[test]
fn a_snapshot_keeps_a_file_that_one_batch_renames_and_removes() {
    let mut world = World::new(1);
    let ino = world.file(0, "old");
    // The file gets too many extended attributes to be freed at once.
    for number in 0..70 {
        let (name, value) = (format!("user.{number}").into_bytes(), b"kept".to_vec());
        let set = Op::SetXattr { ino, name, value, mode: XattrMode::Set, takes_setgid: false };
        world.op(0, set).unwrap();
    }
    let contents = Contents::default();
    let (was, snapshot) = (world.tree(None, &contents), world.snapshot(Ino::ROOT, "s"));
    let (entry, time) =
        (|name: &str| Named { parent: Ino::ROOT, name: name.into(), ino }, world.now());
    let rename = DeferredOp::Rename { entry: entry("old"), new_name: b"new".to_vec(), time };
    let remove = DeferredOp::Remove { entry: entry("new"), dv: DataVersion(0), pin: None, time };
    world.op(0, Op::Hold { dir: Ino::ROOT }).unwrap();
    assert_eq!(world.op(0, Op::Steps(vec![rename, remove])), Ok(Reply::Done));
    world.sweep();
    assert_eq!(world.tree(Some(snapshot), &contents), was);
    world.verify();
    world.delete_snapshot(Ino::ROOT, "s");
    assert_eq!(world.kept(), (0, 0));
    world.verify();
}
