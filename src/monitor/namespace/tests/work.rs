//! Tests that a command reads no more records than its work requires, because other commands wait
//! while it is applied.

use std::cell::{Cell, RefCell};

use super::super::keys;
use super::*;
use crate::namespace::trust::TrustAction;
use crate::store::{Pairs, StoreError};
use okapifs_protocol::types::MonitorGrant;

/// Wraps a state, and counts the pairs that its scans return.
struct Counting<'a> {
    state: &'a dyn Read,
    found: Cell<usize>,
    /// Where each scan began.
    scans: RefCell<Vec<Slice>>,
}

impl<'a> Counting<'a> {
    fn new(state: &'a dyn Read) -> Self {
        Self { state, found: Cell::new(0), scans: RefCell::default() }
    }
}

impl Read for Counting<'_> {
    fn get(&self, key: &[u8]) -> Result<Option<Slice>, StoreError> {
        self.state.get(key)
    }

    fn scan<'a>(&'a self, from: &[u8], to: &[u8]) -> Pairs<'a> {
        self.scans.borrow_mut().push(from.into());
        Box::new(self.state.scan(from, to).inspect(|_| self.found.set(self.found.get() + 1)))
    }
}

impl World {
    /// Applies an action. Returns its outcome, and the numbers of pairs scanned and changed.
    fn count(&mut self, action: Action) -> (Outcome, usize, usize) {
        let counting = Counting::new(&self.store);
        let command =
            Command { term: 1, time: Timestamp::default(), actions: vec![action.clone()] };
        let changed = apply(&counting, &command).unwrap().batch.len();
        let found = counting.found.get();
        (self.act(action), found, changed)
    }

    /// Repeats an action until it is done, and returns the number of steps. Each step may scan at
    /// most twice as many pairs as it changes, plus `besides`.
    fn do_in_steps(&mut self, action: &Action, besides: usize) -> usize {
        for step in 1.. {
            let (outcome, found, changed) = self.count(action.clone());
            assert!(
                found <= 2 * changed + besides,
                "step {step}: {changed} of {found} were changed"
            );
            if outcome != Outcome::Partly {
                return step;
            }
        }
        unreachable!("it has an end")
    }
}

#[test]
fn a_session_that_keeps_many_removed_files_ends_as_fast_as_they_go() {
    let mut world = World::new(1);
    for _ in 0..2_000 {
        let ino = world.inode_number(0);
        world.op(0, nameless(Ino::ROOT, ino, true)).unwrap();
    }
    let close = Action::CloseSession { session: world.session(0), evicted: true };
    // The allowance is for the first step, which releases the grant of each created file.
    let steps = world.do_in_steps(&close, 2_048);
    assert!(steps > 2, "{steps}");
    world.verify();
}

#[test]
fn a_file_in_many_pieces_is_freed_as_fast_as_they_go() {
    let mut world = World::new(1);
    let file = world.file(0, "f");
    for stripe in 0..6 {
        let place = |n: u64| (n * 6 + stripe) * 7919 % 12_007 * 2;
        let pieces = (0..2_000).map(|n| piece(file, place(n) * BLOCK, BLOCK, n * BLOCK));
        world.write(0, &pieces.collect::<Vec<_>>());
    }
    world.op(0, unlink(Ino::ROOT, "f")).unwrap();
    let steps = world.do_in_steps(&Action::Free { ino: file }, 10);
    assert!(steps > 2, "{steps}");
    world.verify();
}

#[test]
fn a_removal_does_not_scan_for_the_extents_that_it_has_just_kept() {
    let mut world = World::new(1);
    let file = world.file(0, "f");
    world.write(0, &[piece(file, 0, BLOCK, 0)]);
    let snapshot = Action::CreateSnapshot { directory: Ino::ROOT, name: "before".into() };
    assert_eq!(world.act(snapshot), Outcome::Done);
    let before = world.store.snapshot();
    world.op(0, unlink(Ino::ROOT, "f")).unwrap();
    assert_eq!(world.live_stripes().len(), 1, "it is kept");

    let counting = Counting::new(&*before);
    apply(&counting, world.log.last().unwrap()).unwrap();
    let scans = counting.scans.into_inner();
    let others = Vec::from_iter(scans.iter().filter(|from| !from.starts_with(b"N")));
    // Apart from the snapshots, it looks only for volumes with users' quotas, which are in memory,
    // and for the versions of the inode.
    let [quotas, versions] = others[..] else { panic!("{scans:?}") };
    assert!(quotas[..] == *b"UC/" && versions.starts_with(b"H/I/"), "{scans:?}");
}

#[test]
fn a_name_is_found_among_many_that_are_taken() {
    const MACHINES: u16 = 200;
    let mut world = World::new(0);
    let mut join = |number: u16| {
        let (high, low) = (number.to_be_bytes()[0], number.to_be_bytes()[1]);
        let hash = TokenHash(std::array::from_fn(|i| if i == 0 { high } else { low }));
        let (role, policy) = (TokenRole::Client, ClientPolicy::default());
        let grant = TokenGrant { role, name: None, policy, monitor: MonitorGrant::Never };
        world.act(Action::Trust(TrustAction::AddToken { hash, lifetime_s: 3600, grant }));
        let (name, keys) = ("localhost".to_owned(), vec![KeyHash([low; 32])]);
        let (_, found, _) = world.count(Action::Trust(TrustAction::Redeem { hash, name, keys }));
        found
    };
    let first = join(0);
    let last = (1..MACHINES).map(&mut join).last().unwrap();
    assert_eq!(last, first, "each member is looked at, however many are called so before");
}

/// Returns a world with an image, every other block of which was overwritten after a snapshot.
fn with_worn_image(overwrites: u64) -> (World, Ino) {
    let mut world = World::new(1);
    let image = world.file(0, "image");
    for first in (0..2 * overwrites).step_by(200) {
        world.write(0, &[piece(image, first * BLOCK, 200 * BLOCK, 0)]);
    }
    world.snapshot(Ino::ROOT, "old");
    for number in 0..overwrites {
        world.write(0, &[piece(image, 2 * number * BLOCK, BLOCK, 0)]);
    }
    (world, image)
}

#[test]
fn the_check_of_a_worn_image_is_linear_and_finds_a_wrong_reference() {
    let reads = |world: &World| {
        let counting = Counting::new(&world.store);
        assert_eq!(check_in_portions(&counting, 5000), Vec::<String>::new());
        counting.found.get()
    };
    let ((small, _), (large, image)) = (with_worn_image(100), with_worn_image(1000));
    assert!(reads(&large) < 15 * reads(&small), "{} and {}", reads(&small), reads(&large));

    let (offset, _, stripe, _) = large.map(image)[1501];
    let key = keys::piece(image, offset);
    large.store.write(&[(key.bytes().into(), None)].into()).unwrap();
    let expected = format!("stripe {stripe} has (parts, bytes)");
    let problems = check_in_portions(&large.store, 5000);
    assert!(problems.iter().any(|problem| problem.starts_with(&expected)), "{problems:?}");
}

#[test]
fn du_of_a_small_directory_does_not_read_the_history_of_other_files() {
    let [small, large] = [10, 100].map(|overwrites| {
        let (mut world, _) = with_worn_image(overwrites);
        let dir = world.directory(Ino::ROOT, "small");
        let block = piece(world.create(0, dir, "file", FileKind::Regular), 0, BLOCK, 0);
        world.write(0, &[block]);
        world.snapshot(Ino::ROOT, "new");
        world.write(0, &[block]);
        let counting = Counting::new(&world.store);
        assert_eq!(kept::history_under(&counting, dir), [(dir, BLOCK)].into());
        counting.found.get()
    });
    assert_eq!(small, large);
}
