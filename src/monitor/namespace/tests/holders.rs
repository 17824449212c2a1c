//! Tests the search for the files and snapshots that keep stripes alive.

use std::collections::BTreeSet;

use super::*;

impl World {
    /// Returns the files and snapshots that hold these stripes, and the number of requests.
    pub(super) fn holders_of(&self, stripes: &[StripeId]) -> (Vec<Ino>, Vec<String>, usize) {
        let stripes = stripes.iter().copied().collect();
        let (mut files, mut names, mut requests) = (Vec::new(), BTreeSet::new(), 0);
        let mut cursor = Some((Ino(0), 0));
        while let Some(from) = cursor {
            let (found, next) = query::holders(&self.store, &stripes, from, 1).unwrap();
            files.extend(found.files);
            names.extend(found.snapshots.into_iter().map(|(_, name)| name));
            (cursor, requests) = (next, requests + 1);
        }
        (files, Vec::from_iter(names), requests)
    }
}

#[test]
fn exactly_the_snapshots_that_keep_a_stripe_alive_are_listed() {
    for (is_removed, is_older) in [(false, true), (true, true), (true, false)] {
        let mut world = World::new(1);
        let ino = world.file(0, "file");
        if is_older {
            world.snapshot(Ino::ROOT, "before");
        }
        let written = CommitPiece { release: is_removed, ..piece(ino, 0, BLOCK, 0) };
        let (stripe, _) = world.write(0, &[written]);
        world.snapshot(Ino::ROOT, "during");
        assert_eq!(world.holders_of(&[stripe]), (vec![ino], vec!["during".to_owned()], 1));

        if is_removed {
            world.op(0, unlink(Ino::ROOT, "file")).unwrap();
        } else {
            world.write(0, &[written]);
        }
        world.snapshot(Ino::ROOT, "after");
        world.sweep();
        let (files, names, _) = world.holders_of(&[stripe]);
        assert!(files.is_empty());
        assert_eq!(names, ["during"]);
        assert!(world.live_stripes().contains(&stripe));
        world.delete_snapshot(Ino::ROOT, "during");
        assert!(!world.live_stripes().contains(&stripe));
    }
}

#[test]
fn all_files_of_packed_stripes_are_listed_and_each_window_is_read_once() {
    let mut world = World::new(1);
    let files = Vec::from_iter((0..40).map(|number| world.file(0, &number.to_string())));
    let stripes = [0, BLOCK].map(|offset| {
        let pieces = (0..).zip(&files).map(|(at, ino)| piece(*ino, offset, BLOCK, at * BLOCK));
        world.write(0, &Vec::from_iter(pieces)).0
    });
    assert_eq!(world.holders_of(&stripes), (files.clone(), vec![], 40));

    let (set, mut paged) = (BTreeSet::from(stripes), Vec::new());
    for _ in 0..30 {
        paged.extend(query::references(&world.store, &set, paged.last().copied(), 3).unwrap());
    }
    let all = stripes.iter().flat_map(|stripe| files.iter().map(|ino| ((*ino, 0), *stripe)));
    assert_eq!(paged, Vec::from_iter(all));
}
