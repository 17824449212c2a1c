//! Tests of each [`Rule`]: the rest of an old log behaves as it did in the release that wrote it.
//!
//! The rules that start a kind of record are tested in `courtesy`, `subtrees` and `trust`.
//! `Rule::WholeBackups` changes no command, and the tests of `recover` cover it.

use std::fmt::Debug;

use super::*;
use crate::namespace::keys::{self, IdKind, Keyed};
use crate::namespace::records::{Guard, Holding, Record};
use crate::namespace::txn::get;
use crate::namespace::{recovery, stripes};
use okapifs_protocol::wire::deferred_ops::{DeferredOp, Named};
use okapifs_protocol::wire::recovery::Following;
use okapifs_protocol::wire::servers::Description;

/// Checks what `probe` returns in a world with two clients, without the rule and with it.
#[track_caller]
fn compare<T: PartialEq + Debug>(rule: Rule, expected: [T; 2], probe: impl Fn(&mut World) -> T) {
    let programs = [before(rule), Program::this().held_at(rule.since())];
    assert_eq!(programs.map(|program| probe(&mut World::of(program, 2))), expected);
}

/// Returns true if the state has a record whose key begins like this.
fn has_record(world: &World, prefix: &[u8]) -> bool {
    world.pairs().iter().any(|(key, _)| key.starts_with(prefix))
}

fn evict(world: &mut World, client: usize) {
    world.done(Action::CloseSession { session: world.session(client), evicted: true });
}

#[test]
fn kept_inode_numbers() {
    compare(Rule::KeptInodeNumbers, [false, true], |world| {
        let first = world.inode_number(0);
        evict(world, 0);
        let ranges = stripes::ranges_of(&world.store, world.session(0), IdKind::Inodes);
        ranges.unwrap().iter().any(|(start, _)| *start == first.0)
    });
}

#[test]
fn held_non_directories() {
    compare(Rule::HeldNonDirectories, [[false; 2], [true; 2]], |world| {
        let file = world.file(0, "f");
        [Op::Rmdir { parent: Ino::ROOT, name: "f".into() }, unlink(file, "below")]
            .map(|op| world.propose(1, op, &[]) == Outcome::Held(vec![file]))
    });
}

#[test]
fn lent_class() {
    compare(Rule::LentClass, [StorageClass::NONE, StorageClass::LENT], |world| {
        let server = world.register("lent-laptop", "laptop");
        get(&world.store, &keys::server(server)).unwrap().unwrap().class
    });
}

#[test]
fn strict_redo() {
    compare(Rule::StrictRedo, [Ok(Reply::Done), Err(Errno::NotFound)], |world| {
        let ino = world.create(0, Ino::ROOT, "f", FileKind::Fifo);
        let entry = Named { parent: Ino::ROOT, name: "f".into(), ino };
        let (dv, time) = (world.stat(ino).dv, world.now());
        world.op(1, unlink(Ino::ROOT, "f")).unwrap();
        world.op(0, Op::Redo(DeferredOp::Remove { entry, dv, pin: None, time }))
    });
}

#[test]
fn lasting_grants() {
    compare(Rule::LastingGrants, [false, true], |world| {
        let ino = world.file(0, "f");
        let birth = |world: &World| get(&world.store, &keys::grant(ino)).unwrap().unwrap().birth;
        let first = birth(world);
        world.op(0, Op::Acquire { ino }).unwrap();
        birth(world) == first
    });
}

#[test]
fn gates() {
    compare(Rule::Gates, [false, true], |world| {
        let private = world.directory(Ino::ROOT, "private");
        world.create(0, private, "f", FileKind::Fifo);
        world.snapshot(Ino::ROOT, "s");
        world.op(0, unlink(private, "f")).unwrap();
        has_record(world, Guard::TAG.as_bytes())
    });
}

#[test]
fn holdings() {
    compare(Rule::Holdings, [false, true], |world| {
        world.file_of("f", 8);
        world.snapshot(Ino::ROOT, "s");
        world.op(0, unlink(Ino::ROOT, "f")).unwrap();
        has_record(world, Holding::TAG.as_bytes())
    });
}

#[test]
fn separate_snapshots() {
    compare(Rule::SeparateSnapshots, [0, 1], |world| {
        world.done(Action::SetHistory { directory: Ino::ROOT, days: 30 });
        world.file(0, "f");
        world.idle_s += 3600;
        let earlier = world.automatic().len();
        world.snapshot(Ino::ROOT, "named");
        world.op(0, unlink(Ino::ROOT, "f")).unwrap();
        world.automatic().len() - earlier
    });
}

#[test]
fn unshelving() {
    compare(Rule::Unshelving, [2, 1], |world| {
        let ino = world.file(0, "f");
        world.snapshot(Ino::ROOT, "before");
        let (stripe, _) =
            world.write(0, &[CommitPiece { release: true, ..piece(ino, 0, BLOCK, 0) }]);
        world.snapshot(Ino::ROOT, "during");
        world.op(0, unlink(Ino::ROOT, "f")).unwrap();
        world.sweep();
        world.holders_of(&[stripe]).1.len()
    });
}

#[test]
fn new_master_key() {
    compare(Rule::NewMasterKey, [false, true], |world| {
        for is_saved in [false, true] {
            world.done(Action::SetMasterKey { fingerprint: 1, is_saved });
        }
        world.act(Action::SetMasterKey { fingerprint: 2, is_saved: false }) == Outcome::Done
    });
}

#[test]
fn partial_cuts() {
    compare(Rule::PartialCuts, [None, Some(Err(Errno::Io))], |world| {
        let file = super::content::fragmented(world, "f", 2_500);
        assert_eq!(world.propose(0, truncate(file, 0), &[]), Outcome::Partly);
        let (session, seq) = (world.session(0), SlotSeq(world.clients[0].seq + 1));
        let asker = query::session(&world.store, session).unwrap().unwrap();
        let replies = query::old_replies(&world.store, session, &asker, &[(Slot(3), seq)]);
        replies.unwrap().unwrap().remove(0)
    });
}

#[test]
fn withheld_orders() {
    compare(Rule::WithheldOrders, [false, true], |world| {
        let (server, recovery) = (world.servers[0], recovery::tests::sample());
        let following =
            Following { recovery: recovery.signed.notice.id, latest: OpSeq(1), spares: true };
        world
            .store
            .write(&[(keys::recovery().stored(), Some(recovery.to_bytes()))].into())
            .unwrap();
        let description = Description { following: Some(following), ..Description::default() };
        world.act(Action::DescribeServer { server, description });
        query::spared_below(&world.store, server).unwrap() > StripeId(0)
    });
}

#[test]
fn wide_delegations() {
    compare(Rule::WideDelegations, [false, true], |world| {
        let changes =
            VolumeChanges { files_max: Some(Limit::AtMost(99)), ..VolumeChanges::default() };
        world.act(Action::SetVolume { directory: Ino::ROOT, changes });
        let mkdir = world.new_inode(Ino::ROOT, "d", FileKind::Directory);
        matches!(world.op(0, Op::Create(mkdir)), Ok(Reply::HeldUnderQuota(_)))
    });
}

#[test]
fn lasting_drains() {
    compare(Rule::LastingDrains, [ServerDuty::Maintenance, ServerDuty::Drain], |world| {
        for duty in [ServerDuty::Drain, ServerDuty::Maintenance] {
            let changes = ServerChanges { duty: Some(duty), ..ServerChanges::default() };
            world.done(Action::SetServer { name: "one".to_owned(), changes });
        }
        get(&world.store, &keys::server(world.servers[0])).unwrap().unwrap().duty
    });
}

#[test]
fn a_migration_passes_members_that_are_too_old_and_refuses_them_afterwards() {
    let mut world = World::of(before(Rule::KeptInodeNumbers), 1);
    let (old, newest) = (world.program.clone(), Levels::OURS.newest);
    assert!(matches!(world.act(Action::RaiseFeatureLevel(newest)), Outcome::Refused(_)));
    world.migrate();
    assert_eq!(query::level(&world.store).unwrap(), newest);
    world.register("one", "one");
    world.program = old;
    let outcome = world.register_with("two", "two", world.witnessed("two"));
    assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    world.verify();
}
