//! Held directories, and what their holders send behind.

use super::*;

const TIME: Timestamp = Timestamp { seconds: 5_000, nanos: 7 };

impl World {
    fn new_inode(&mut self, parent: Ino, name: &str, kind: FileKind) -> Create {
        let Op::Create(new) = create(parent, name, self.inode_number(0), kind) else { panic!() };
        Create { open: true, ..new }
    }
}

/// Two clients, of which the first holds the directory `d`.
fn holding() -> (World, Ino) {
    let mut world = World::new(2);
    world.act(Action::RaiseFeatureLevel(3));
    let mkdir = world.new_inode(Ino::ROOT, "d", FileKind::Directory);
    let Ok(Reply::HeldDirectory(dir)) = world.op(0, Op::Create(mkdir)) else { panic!("not held") };
    (world, dir.ino)
}

fn making(all: &[&Create]) -> Op {
    Op::Steps(all.iter().map(|new| Step::Make { create: (*new).clone(), time: TIME }).collect())
}

#[test]
fn only_the_holder_changes_a_held_directory() {
    let (mut world, dir) = holding();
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
fn nothing_is_held_where_files_are_counted() {
    let (mut world, _) = holding();
    let changes = VolumeChanges { files_max: Some(Limit::AtMost(100)), ..VolumeChanges::default() };
    assert_eq!(world.act(Action::SetVolume { directory: Ino::ROOT, changes }), Outcome::Done);
    let mkdir = world.new_inode(Ino::ROOT, "e", FileKind::Directory);
    let made = attr(world.op(0, Op::Create(mkdir)));
    assert_eq!(caps::holder(&world.store, made.ino).unwrap(), None);
}

#[test]
fn numbers_of_an_evicted_session_stay_as_long_as_its_replies() {
    let (mut world, dir) = holding();
    let [early, late] = ["early", "late"].map(|name| {
        let create = world.new_inode(dir, name, FileKind::Regular);
        Op::Remake { create, time: TIME }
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

#[test]
fn below_their_level_a_held_file_is_refused_for_a_directory_as_ever() {
    let mut world = World::new(2);
    let file = world.file(0, "f");
    let rmdir = Op::Rmdir { parent: Ino::ROOT, name: b"f".to_vec() };
    for op in [rmdir, unlink(file, "below")] {
        assert_eq!(world.op(1, op), Err(Errno::NotDirectory));
    }
}
