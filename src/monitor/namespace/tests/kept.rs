//! Tests the sums of a tree's history, which `okapifs du` shows.

use std::collections::BTreeMap;

use super::super::keys;
use super::super::records::Inode;
use super::super::txn::scan;
use super::*;
use okapifs_protocol::types::VolumeId;
use okapifs_protocol::wire::survey::{Cursor, Row, Step, Survey};

/// Returns the bytes of history that count towards each directory of a tree in the root volume.
pub(super) fn history_under(read: &dyn Read, top: Ino) -> BTreeMap<Ino, u64> {
    let (mut sums, mut next) = (BTreeMap::new(), Some(Cursor::default()));
    while let Some(cursor) = next {
        let step = Step { survey: Survey::Kept { top, volume: VolumeId::ROOT }, cursor };
        let page = query::survey_within(read, &step, None).unwrap().unwrap();
        for row in page.rows {
            let Row::Sum { dir, total, .. } = row else { panic!("{row:?}") };
            *sums.entry(dir).or_default() += total.history_bytes;
        }
        next = page.next;
    }
    sums
}

/// Checks that each directory gets the same sums alone as in a scan of the whole volume.
pub(super) fn compare_with_scan(read: &dyn Read) {
    let all = history_under(read, Ino::ROOT);
    let inodes = scan(read, &keys::all::<Inode>()).map(Result::unwrap);
    for (top, _) in inodes.filter(|(_, inode)| inode.is_directory() && inode.nlink > 0) {
        let mut expected = all.clone();
        expected.retain(|dir, _| query::lies_in(read, *dir, Some(top)).unwrap());
        assert_eq!(history_under(read, top), expected, "directory {top}");
    }
}

impl World {
    fn closed_file(&mut self, dir: Ino, name: &str, blocks: u64) {
        let ino = self.create(0, dir, name, FileKind::Regular);
        self.write(0, &[CommitPiece { release: true, ..piece(ino, 0, blocks * BLOCK, 0) }]);
    }
}

#[test]
fn history_stays_above_a_removed_directory_and_follows_a_moved_one() {
    let mut world = World::new(1);
    let top = world.directory(Ino::ROOT, "top");
    let [removed, moved] = ["removed", "moved"].map(|name| world.directory(top, name));
    world.closed_file(removed, "file", 1);
    world.closed_file(moved, "file", 2);
    world.snapshot(Ino::ROOT, "old");
    for op in [
        unlink(removed, "file"),
        unlink(moved, "file"),
        Op::Rmdir { parent: top, name: "removed".into() },
        rename(top, "moved", Ino::ROOT, "moved", RenameMode::Replace),
    ] {
        world.op(0, op).unwrap();
    }
    assert_eq!(history_under(&world.store, top), [(top, BLOCK)].into());
    assert_eq!(history_under(&world.store, moved), [(moved, 2 * BLOCK)].into());
    compare_with_scan(&world.store);
}

#[test]
fn a_tree_with_more_sums_than_a_page_holds_is_counted_once() {
    let mut world = World::new(1);
    let top = world.directory(Ino::ROOT, "top");
    let dirs = Vec::from_iter((0..1100).map(|number| world.directory(top, &number.to_string())));
    dirs.iter().for_each(|dir| world.closed_file(*dir, "file", 1));
    world.snapshot(Ino::ROOT, "old");
    for dir in &dirs {
        world.op(0, unlink(*dir, "file")).unwrap();
    }
    let expected = BTreeMap::from_iter(dirs.into_iter().map(|dir| (dir, BLOCK)));
    assert_eq!(history_under(&world.store, top), expected);
}
