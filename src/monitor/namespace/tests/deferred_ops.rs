//! Tests of directory delegations and deferred operations.

use super::*;
use okapifs_protocol::wire::deferred_ops::{DEFERRED_OPS_MAX, DeferredOp, Named};

const TIME: Timestamp = Timestamp { seconds: 5_000, nanos: 7 };

impl World {
    pub(super) fn new_inode(&mut self, parent: Ino, name: &str, kind: FileKind) -> Create {
        let Op::Create(new) = create(parent, name, self.inode_number(0), kind) else { panic!() };
        Create { open: true, ..new }
    }
}

/// Returns a world with two clients, the first of which has the delegation of the directory `d`.
fn with_delegation() -> (World, Ino) {
    let mut world = World::new(2);
    let mkdir = world.new_inode(Ino::ROOT, "d", FileKind::Directory);
    let Ok(Reply::HeldDirectory(dir)) = world.op(0, Op::Create(mkdir)) else {
        panic!("not delegated")
    };
    (world, dir.ino)
}

fn making(all: &[&Create]) -> Op {
    Op::Steps(
        all.iter().map(|new| DeferredOp::Make { create: (*new).clone(), time: TIME }).collect(),
    )
}

#[test]
fn only_the_holder_changes_a_delegated_directory() {
    let (mut world, dir) = with_delegation();
    let sub = world.new_inode(dir, "sub", FileKind::Directory);
    let file = world.new_inode(sub.ino, "f", FileKind::Regular);
    let outside = world.new_inode(Ino::ROOT, "f", FileKind::Regular);
    assert_eq!(world.op(1, making(&[&sub])), Err(Errno::Stale));
    assert_eq!(world.op(0, making(&[&sub, &outside])), Err(Errno::Stale));
    assert_eq!(world.stat(dir).size, 0, "all or none");
    assert_eq!(world.op(0, making(&[&sub, &file])), Ok(Reply::Done));
    assert_eq!([dir, sub.ino, file.ino].map(|ino| world.stat(ino).mtime), [TIME; 3]);

    let number = world.inode_number(1);
    for op in [
        create(dir, "other", number, FileKind::Regular),
        Op::Rmdir { parent: Ino::ROOT, name: b"d".to_vec() },
        rename(Ino::ROOT, "d", Ino::ROOT, "e", RenameMode::Replace),
        unlink(dir, "missing"),
    ] {
        assert_eq!(world.propose(1, op, &[]), Outcome::Held(vec![dir]));
    }
    world.verify();
}

#[test]
fn numbers_of_an_evicted_session_stay_as_long_as_its_replies() {
    let (mut world, dir) = with_delegation();
    let [early, late] = ["early", "late"].map(|name| {
        let create = world.new_inode(dir, name, FileKind::Regular);
        Op::Redo(DeferredOp::Make { create, time: TIME })
    });
    let session = world.session(0);
    assert_eq!(world.act(Action::CloseSession { session, evicted: true }), Outcome::Done);
    world.clients[0] = world.open_session();
    assert_eq!(world.op(0, early.clone()), Ok(Reply::Done));
    world.verify();
    assert_eq!(world.act(Action::ForgetSession { session }), Outcome::Done);
    assert_eq!(world.op(0, early), Ok(Reply::Done), "it is there");
    assert_eq!(world.op(0, late), Err(Errno::Invalid));
    assert_eq!(world.stat(dir).size, 1);
    world.verify();
}

/// Returns a world in which the first client has the delegation of a directory that the second
/// created and filled.
fn with_old_directory(names: &[&str]) -> (World, Vec<Named>) {
    let mut world = World::new(2);
    let parent = world.create(1, Ino::ROOT, "d", FileKind::Directory);
    let make = |name: &&str| {
        let ino = world.create(1, parent, name, FileKind::Regular);
        world.op(1, Op::Release { ino }).unwrap();
        Named { parent, name: (*name).into(), ino }
    };
    let entries = names.iter().map(make).collect();
    assert_eq!(world.op(0, Op::Hold { dir: parent }), Ok(Reply::Held { parent: Ino::ROOT }));
    (world, entries)
}

fn removing(world: &World, entry: &Named, pin: Option<u64>) -> DeferredOp {
    DeferredOp::Remove { entry: entry.clone(), dv: world.stat(entry.ino).dv, pin, time: TIME }
}

fn renaming(entry: &Named, new_name: &str) -> DeferredOp {
    DeferredOp::Rename { entry: entry.clone(), new_name: new_name.into(), time: TIME }
}

#[test]
fn a_delegated_directory_guards_files_whose_only_name_is_in_it() {
    let (mut world, files) = with_old_directory(&["a", "b"]);
    let (dir, only, linked) = (files[0].parent, files[0].ino, files[1].ino);
    world.op(0, Op::Link { ino: linked, parent: Ino::ROOT, name: b"b".to_vec() }).unwrap();
    assert_eq!(world.op(1, Op::Hold { dir }), Err(Errno::Busy));
    let link = Op::Link { ino: only, parent: Ino::ROOT, name: b"a".to_vec() };
    for op in [Op::Acquire { ino: only }, link] {
        assert_eq!(world.propose(1, op, &[]), Outcome::Held(vec![dir]));
    }
    let touched = |ino| grants::touched_by_query(&world.store, &Query::Attr { ino }).unwrap();
    assert_eq!([only, linked].map(touched), [vec![only, dir], vec![linked]]);
    let changed = grants::changed_by_op(&world.store, &Op::Acquire { ino: only });
    assert_eq!(changed.unwrap(), [only], "nobody has to forget the directory");
}

#[test]
fn a_deferred_removal_keeps_a_file_that_is_open() {
    let (mut world, files) = with_old_directory(&["a", "b", "c", "d"]);
    let [a, b, c, d] = &files[..] else { panic!() };
    let theirs = Op::Steps(vec![removing(&world, a, None)]);
    assert_eq!(world.op(1, theirs.clone()), Err(Errno::Stale));
    let other = world.session(1);
    assert_eq!(world.propose(0, theirs, &[other]), Outcome::Mutated(Ok(Reply::Done)));
    let ops = vec![removing(&world, b, Some(2)), removing(&world, c, None), renaming(d, "a")];
    assert_eq!(world.op(0, Op::Steps(ops)), Ok(Reply::Done));
    let links = |file: &Named| {
        world.ask(&Query::Attr { ino: file.ino }).map(|_| world.stat(file.ino).nlink)
    };
    assert_eq!([a, b, c, d].map(links), [Ok(0), Ok(0), Err(Errno::Stale), Ok(1)]);
    assert_eq!([d.ino, d.parent].map(|ino| world.stat(ino).ctime), [TIME; 2]);
    world.verify();
}

#[test]
fn steps_that_free_much_leave_it_to_later_commands() {
    let names: Vec<String> = (0..DEFERRED_OPS_MAX).map(|number| number.to_string()).collect();
    let (mut world, files) = with_old_directory(&Vec::from_iter(names.iter().map(String::as_str)));
    for file in &files {
        world.op(0, Op::Acquire { ino: file.ino }).unwrap();
        (0..6).for_each(|block| drop(world.write(0, &[piece(file.ino, block * BLOCK, BLOCK, 0)])));
    }
    let ops = files.iter().map(|file| removing(&world, file, None)).collect();
    // `World::act` checks that no command changes too many records.
    assert_eq!(world.op(0, Op::Steps(ops)), Ok(Reply::Done));
    world.verify();
    for file in files {
        assert_eq!(world.act(Action::Free { ino: file.ino }), Outcome::Done);
    }
    assert_eq!(world.live_stripes(), []);
}

#[test]
fn a_step_that_is_done_again_harms_nothing_of_others() {
    let (mut world, files) =
        with_old_directory(&["written", "open", "replaced", "old", "blocked", "free"]);
    let [written, open, replaced, old, blocked, free] = &files[..] else { panic!() };
    let removals =
        [written, open, replaced, old].map(|file| Op::Redo(removing(&world, file, None)));
    let (dir, session) = (old.parent, world.session(0));
    assert_eq!(world.act(Action::CloseSession { session, evicted: true }), Outcome::Done);
    world.clients[0] = world.open_session();

    world.op(1, Op::Acquire { ino: written.ino }).unwrap();
    let [of_written, of_open, of_replaced, of_old] = removals;
    assert_eq!(world.propose(0, of_written.clone(), &[]), Outcome::Held(vec![written.ino]));
    world.write(1, &[piece(written.ino, 0, 1, 0)]);
    world.op(1, Op::Release { ino: written.ino }).unwrap();
    world.op(1, unlink(dir, "replaced")).unwrap();
    world.idle_s += TIME.seconds;
    world.create(1, dir, "replaced", FileKind::Fifo);
    assert_eq!(world.op(0, of_written), Err(Errno::Busy));
    let other = world.session(1);
    assert_eq!(world.propose(0, of_open, &[other]), Outcome::Mutated(Err(Errno::Busy)));
    assert_eq!(world.op(0, Op::Redo(renaming(blocked, "replaced"))), Err(Errno::Exists));
    assert_eq!(world.op(0, of_replaced), Err(Errno::NotFound));
    for op in [of_old, Op::Redo(renaming(free, "new"))] {
        assert_eq!(
            [(); 2].map(|()| world.op(0, op.clone())),
            [Ok(Reply::Done), Err(Errno::NotFound)]
        );
    }
    let is_there =
        |name: &str| world.ask(&Query::Lookup { parent: dir, name: name.into() }).is_ok();
    assert_eq!(["written", "open", "replaced", "blocked", "new"].map(is_there), [true; 5]);
    assert_eq!(world.stat(dir).size, 5);
    assert!(world.stat(dir).ctime > TIME && world.stat(free.ino).ctime == TIME);
    world.verify();
}

#[test]
fn a_replay_loses_if_another_session_has_made_the_same_change() {
    let (mut world, files) = with_old_directory(&["claimed", "removed"]);
    let [claimed, removed] = &files[..] else { panic!() };
    let ops = [renaming(claimed, "claimed.taken"), removing(&world, removed, None)];
    let session = world.session(0);
    assert_eq!(world.act(Action::CloseSession { session, evicted: true }), Outcome::Done);
    world.clients[0] = world.open_session();
    for op in ops {
        assert_eq!(world.op(1, Op::Redo(op.clone())), Ok(Reply::Done));
        assert_eq!(world.op(0, Op::Redo(op)), Err(Errno::NotFound));
    }
    world.verify();
}

#[test]
fn reserved_inodes_count_against_the_file_quota_until_they_are_used_or_returned() {
    let (mut world, dir) = with_delegation();
    let changes = VolumeChanges { files_max: Some(Limit::AtMost(66)), ..VolumeChanges::default() };
    world.act(Action::SetVolume { directory: Ino::ROOT, changes });
    assert_eq!(world.op(0, Op::ReserveInodes { dir }), Ok(Reply::InodesReserved(4)));
    assert_eq!(world.op(0, Op::ReserveInodes { dir }), Ok(Reply::InodesReserved(0)));
    let fill = |world: &mut World| {
        let is_created = |_: &u64| {
            let ino = world.inode_number(1);
            world.op(1, create(Ino::ROOT, &ino.to_string(), ino, FileKind::Fifo)).is_ok()
        };
        (0..100).take_while(is_created).count()
    };
    assert_eq!(fill(&mut world), 60);
    let file = world.new_inode(dir, "f", FileKind::Regular);
    world.op(0, making(&[&file])).unwrap();
    assert_eq!(fill(&mut world), 0);
    world.verify();
    world.op(0, Op::ReturnInodes).unwrap();
    assert_eq!(fill(&mut world), 3);
}

#[test]
fn leaving_the_last_name_of_a_file_in_a_delegated_directory_recalls_it() {
    let (mut world, dir) = with_delegation();
    let ino = world.create(0, Ino::ROOT, "f", FileKind::Fifo);
    world.op(0, Op::Link { ino, parent: dir, name: b"link".to_vec() }).unwrap();
    assert_eq!(world.propose(1, unlink(Ino::ROOT, "f"), &[]), Outcome::Held(vec![dir]));
}
