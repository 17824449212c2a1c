//! Tests that no plaintext enters an encrypted volume.

use super::*;

fn with_key() -> World {
    let mut world = World::new(1);
    for is_saved in [false, true] {
        assert!(matches!(world.act(Action::Encrypt(VolumeId::ROOT)), Outcome::Refused(_)));
        assert_eq!(world.act(Action::SetMasterKey { fingerprint: 1, is_saved }), Outcome::Done);
    }
    let other = Action::SetMasterKey { fingerprint: 2, is_saved: true };
    assert!(matches!(world.act(other), Outcome::Refused(_)));
    world
}

impl World {
    /// Writes the first block of a file, sealed with the root volume's key that was created at
    /// `birth`, or as plaintext if that is `None`.
    fn write_sealed(&mut self, ino: Ino, birth: Option<OpSeq>) -> Result<(), Errno> {
        let mut commit = self.commit(0, &[piece(ino, 0, BLOCK, 0)]);
        if let Some(birth) = birth {
            let key = KeyId { volume: VolumeId::ROOT, birth };
            commit.stripe.codec = Codec::Sealed(Seal { key, salt: [0; 16] });
            commit.stripe.length = sealed::payload_bytes(limits::BLOCK);
        }
        self.op(0, Op::Commit(commit)).map(drop)
    }

    fn newest_and_old(&self) -> (OpSeq, u64) {
        let is = query::encryption(&self.store, VolumeId::ROOT).unwrap().unwrap();
        (is.newest, is.old_stripes)
    }
}

#[test]
fn stripes_are_sealed_with_a_key_of_their_volume_and_old_ones_are_counted() {
    let mut world = with_key();
    assert_eq!(world.act(Action::Encrypt(VolumeId::ROOT)), Outcome::Done);
    let ([a, b], (first, _)) = (["a", "b"].map(|name| world.file(0, name)), world.newest_and_old());
    assert_eq!(world.write_sealed(a, None), Err(Errno::Stale));
    assert_eq!(world.write_sealed(a, Some(OpSeq(first.0 + 1))), Err(Errno::Stale));
    world.write_sealed(a, Some(first)).unwrap();
    world.act(Action::NewKey(VolumeId::ROOT));
    world.write_sealed(b, Some(first)).unwrap();
    let (second, old) = world.newest_and_old();
    assert_eq!(old, 2);
    [a, b].into_iter().for_each(|ino| world.write_sealed(ino, Some(second)).unwrap());
    assert_eq!(world.newest_and_old(), (second, 0));

    let directory = world.directory(Ino::ROOT, "within");
    world.act(Action::CreateVolume { directory, changes: VolumeChanges::default() });
    let within = world.create(0, directory, "f", FileKind::Regular);
    for birth in [None, Some(second)] {
        assert_eq!(world.write_sealed(within, birth), Err(Errno::Stale), "it has a key of its own");
    }
    world.verify();
}

#[test]
fn a_volume_with_files_stays_plain() {
    let mut world = with_key();
    let file = world.file(0, "f");
    assert!(matches!(world.act(Action::Encrypt(VolumeId::ROOT)), Outcome::Refused(_)));
    assert_eq!(world.write_sealed(file, Some(OpSeq(1))), Err(Errno::Stale));
}

#[test]
fn names_are_of_the_kind_that_their_volume_has() {
    let mut world = with_key();
    let (directory, sealing) = (world.directory(Ino::ROOT, "v"), Sealing::ContentsAndNames);
    world.act(Action::CreateEncrypted { directory, changes: VolumeChanges::default(), sealing });
    let longest = format!("={}", "A".repeat(363));
    let mut make = |dir, name: &str| {
        let ino = world.inode_number(0);
        world.op(0, create(dir, name, ino, FileKind::Regular)).map(drop)
    };
    assert_eq!(make(directory, "plain"), Err(Errno::Stale));
    assert_eq!(make(Ino::ROOT, &longest), Err(Errno::NameTooLong));
    assert_eq!(make(directory, &longest), Ok(()));
    world.verify();
}

#[test]
fn the_master_key_is_replaced_only_when_no_file_depends_on_it() {
    let mut world = with_key();
    let set = |world: &mut World, fingerprint, is_saved| {
        world.act(Action::SetMasterKey { fingerprint, is_saved }) == Outcome::Done
    };
    let (directory, sealing) = (world.directory(Ino::ROOT, "v"), Sealing::ContentsAndNames);
    world.act(Action::CreateEncrypted { directory, changes: VolumeChanges::default(), sealing });
    assert!(!set(&mut world, 2, false));
    world.op(0, Op::Rmdir { parent: Ino::ROOT, name: "v".into() }).unwrap();
    assert!(set(&mut world, 2, false) && !set(&mut world, 1, true));
    assert!(!query::master(&world.store).unwrap().unwrap().is_saved);

    let mut world = with_key();
    world.act(Action::Encrypt(VolumeId::ROOT));
    let (before, _) = world.newest_and_old();
    assert!(set(&mut world, 2, false) && world.newest_and_old().0 > before);
    world.file(0, "f");
    assert!(!set(&mut world, 3, false));
}
