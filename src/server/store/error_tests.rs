//! Tests of a store whose disk returns errors while the process keeps running.

use std::collections::BTreeMap;

use super::tests::*;
use super::*;
use okapifs_protocol::codec::shard::build;
use okapifs_protocol::types::Codec;
use okapifs_runtime::fixtures::ident;
use okapifs_runtime::sim::DiskErrors;
use okapifs_runtime::sim::disk::SimDisk;

fn retry_all(store: &Store) {
    while store.retry_next() {}
}

/// Returns the outcome of `work`, or `None` if it made too few disk calls for this one to fail.
fn with_failing_call<T>(disk: &SimDisk, call: u64, work: impl FnOnce() -> T) -> Option<T> {
    disk.fail_call(call);
    let outcome = work();
    disk.take_failed_call().then_some(outcome)
}

/// Starts a store, and starts it again if it fails, as the agent would.
fn start(disk: &SimDisk) -> Store {
    Store::open(Arc::new(disk.clone()), CLUSTER, None).unwrap_or_else(|_| open(disk))
}

/// The work includes a start after a kill, puts that fill a segment, deletions that punch holes and
/// remove a segment, and the rewriting of the cache of heads.
#[test]
fn nothing_acknowledged_is_lost_whichever_call_fails_once() {
    let lengths = [1, 1, LARGE, 1, 1, LARGE, LARGE, LARGE, 1, 250_000, 250_000, 1];
    let images = BTreeMap::from_iter((0..).zip(lengths).map(|(at, it)| (at, image(at, it))));
    let (original, store) = empty_store();
    for stripe in 0..3 {
        store.put(id(stripe), &images[&stripe]).unwrap();
    }
    store.save_heads().unwrap();
    let store = open(&original);
    for stripe in 3..6 {
        store.put(id(stripe), &images[&stripe]).unwrap();
    }
    // The killed process did not sync this name.
    let file = original.create(&files::path_of(id(6)), Access::Cached).unwrap();
    file.write(0, &images[&6]).and_then(|()| file.sync()).unwrap();

    let deleted = [0, 1, 3, 5, 9];
    for call in 0.. {
        let disk = original.copy();
        let work = || {
            let store = start(&disk);
            retry_all(&store);
            let mut kept = Vec::from_iter(0..12);
            kept.retain(|stripe| *stripe < 6 || store.put(id(*stripe), &images[stripe]).is_ok());
            kept.retain(|stripe| !deleted.contains(stripe));
            let gone = store.delete(&deleted.map(id));
            store.try_saving_heads();
            retry_all(&store);
            (store, kept, gone)
        };
        let Some((store, kept, gone)) = with_failing_call(&disk, call, work) else { break };
        let crashed = disk.copy();
        crashed.crash(call);
        for store in [&store, &open(&crashed)] {
            for stripe in &kept {
                let read = store.image(id(*stripe));
                assert!(read.as_ref() == Ok(&images[stripe]), "call {call} loses {stripe}");
            }
            assert!(!gone.iter().any(|id| store.contains(*id)), "call {call} undoes a deletion");
        }
        assert_eq!(store.delete(&deleted.map(id)).len(), deleted.len(), "call {call}");
    }
}

#[test]
fn a_new_store_keeps_its_shards_whichever_call_of_its_start_fails_once() {
    let images = [(1, image(1, 1)), (0xff00, image(0xff00, LARGE))];
    for call in 0.. {
        let disk = SimDisk::new(1 << 30);
        let Some(store) = with_failing_call(&disk, call, || start(&disk)) else { break };
        for (stripe, image) in &images {
            assert!(store.put(id(*stripe), image).is_ok(), "call {call}");
        }
        disk.crash(call);
        for dir in [PACKS, "shards", "shards/ff"] {
            assert!(disk.list(dir).is_ok_and(|items| !items.is_empty()), "call {call}: {dir}");
        }
    }
}

#[test]
fn a_failed_repair_leaves_a_copy() {
    for call in 0.. {
        let (disk, store) = empty_store();
        put_all(&store, [1], LARGE);
        disk.flip(PLACES[1].1, LARGE / 2, 0);
        disk.break_dir(PACKS, libc::EIO);
        let repair = || store.put(id(1), &image(1, LARGE));
        let Some(repaired) = with_failing_call(&disk, call, repair) else { break };
        assert!(open(&disk).remains(id(1)).is_ok(), "call {call}: {repaired:?}");
    }
}

#[test]
fn the_remains_of_a_failed_put_can_be_deleted_without_a_restart() {
    for (length, _) in PLACES {
        for step in 0..6 {
            let (disk, store) = empty_store();
            disk.fail_after(step);
            let put = store.put(id(1), &image(1, length));
            disk.outlive();
            assert_eq!(store.delete(&[id(1)]), [id(1)], "step {step}: {put:?}");
            assert_eq!(open(&disk).count(), 0);
        }
    }
}

#[test]
fn a_shard_stays_in_the_inventory_until_its_deletion_succeeds() {
    for (length, _) in PLACES {
        let (disk, store) = empty_store();
        store.put(id(1), &image(1, length)).unwrap();
        disk.fail_after(0);
        assert_eq!(store.delete(&[id(1)]), []);
        disk.outlive();
        assert_eq!(store.inventory(id(0), 9).0, [(id(1), ShardHash::default())]);
        assert_eq!(store.delete(&[id(1)]), [id(1)]);
        assert_eq!(store.inventory(id(0), 9).0, []);
    }
}

#[test]
fn a_probe_sees_past_the_page_cache_and_marks_nothing_on_a_dead_disk() {
    for errors in [DiskErrors::All, DiskErrors::Medium, DiskErrors::Reads] {
        for (count, length) in [(0, 0), (3, SMALL), (3, LARGE)] {
            let (disk, store) = empty_store();
            put_all(&store, 0..count, length);
            let files = disk.files();
            disk.set_errors(Some(errors));
            assert_eq!(store.probe(count == 0), DiskState::Dead, "{errors:?}, {length}");
            disk.set_errors(None);
            assert_eq!(store.probe(true), DiskState::Working);
            assert_eq!((store.take_lost(), disk.files()), (vec![], files));
        }
    }
}

/// A dead btrfs becomes read-only, and its cached metadata still lets a server start.
#[test]
fn a_read_only_disk_on_which_the_scan_could_read_no_shard_is_dead() {
    let (disk, store) = empty_store();
    put_all(&store, [1], SMALL);
    disk.break_inode(PLACES[0].1, libc::EIO);
    let store = open(&disk);
    disk.break_dir("", libc::EROFS);
    assert_eq!(store.probe(true), DiskState::Dead);
    disk.mend();
    disk.break_dir("", libc::EROFS);
    retry_all(&store);
    assert_eq!(store.probe(true), DiskState::Working);
}

#[test]
fn shortages_and_bit_rot_do_not_count_against_a_disk() {
    let (disk, store) = empty_store();
    disk.break_dir("", libc::EROFS);
    assert_eq!(store.probe(true), DiskState::Working);
    put_all(&store, [1], LARGE);
    disk.flip(PLACES[1].1, 20, 0);
    store.image(id(1)).unwrap_err();
    assert_eq!(store.probe(true), DiskState::Working);
    for errno in [libc::ENOSPC, libc::EDQUOT, libc::ENOMEM, libc::EMFILE, libc::ENFILE] {
        ["", "shards/00"].iter().for_each(|dir| disk.break_dir(dir, errno));
        assert_eq!(store.probe(true), DiskState::Working);
    }
}

#[test]
fn a_failing_disk_has_its_shards_marked_until_the_disk_itself_reads_them() {
    let (disk, store) = empty_store();
    put_all(&store, 0..4, SMALL);
    disk.break_inode(PLACES[0].1, libc::EIO);
    assert_eq!(store.probe(false), DiskState::Failing);
    let marked = Vec::from_iter(store.known_damage());
    disk.mend();
    disk.set_errors(Some(DiskErrors::Medium));
    retry_all(&store);
    assert_eq!(listed(&store).len() + marked.len(), 4, "the page cache proves nothing");
    disk.set_errors(None);
    retry_all(&store);
    assert_eq!(store.take_regained(), [], "the loss is reported first");
    assert_eq!((store.take_lost().len(), store.take_regained()), (marked.len(), marked));
}

#[test]
fn deleting_a_rebuilt_shard_removes_its_copy_in_quarantine() {
    for restarts in [false, true] {
        let (disk, store) = empty_store();
        put_all(&store, [1], LARGE);
        disk.break_sector(&files::path_of(id(1)), 0);
        let store = open(&disk);
        disk.mend();
        put_all(&store, [1], LARGE);
        let store = if restarts { open(&disk) } else { store };
        retry_all(&store);
        assert!(disk.files().contains(&files::quarantined_path_of(id(1))));
        assert_eq!(store.delete(&[id(1)]), [id(1)]);
        assert_eq!(open(&disk).count(), 0);
    }
}

#[test]
fn a_deleted_shard_does_not_return_to_the_quarantine_after_a_power_cut() {
    let (disk, store) = empty_store();
    put_all(&store, [1], LARGE);
    // An earlier scan has moved the file, but could not sync the directories.
    disk.rename(&files::path_of(id(1)), &files::quarantined_path_of(id(1))).unwrap();
    let store = open(&disk);
    assert_eq!((listed(&store), store.delete(&[id(1)])), (vec![1], vec![id(1)]));
    for seed in 0..8 {
        let crashed = disk.copy();
        crashed.crash(seed);
        assert_eq!(open(&crashed).count(), 0, "seed {seed}");
    }
}

#[test]
fn retries_find_all_shards_that_the_scan_could_not_read() {
    let spoilers: [fn(&SimDisk); 6] = [
        |disk| disk.break_dir(PACKS, libc::EIO),
        |disk| disk.break_inode(PLACES[0].1, libc::EIO),
        |disk| disk.break_sector(PLACES[0].1, 4096),
        |disk| ["shards", "shards/00"].iter().for_each(|dir| disk.break_dir(dir, libc::EIO)),
        |disk| disk.break_inode(PLACES[1].1, libc::EIO),
        |disk| disk.break_sector(PLACES[1].1, 0),
    ];
    for spoil in spoilers {
        let (disk, store) = empty_store();
        put_all(&store, [1, 2], LARGE);
        put_all(&store, [3, 4], SMALL);
        spoil(&disk);
        let store = open(&disk);
        retry_all(&store);
        disk.mend();
        // These are rebuilt here before the retry succeeds.
        put_all(&store, [2], LARGE);
        put_all(&store, [4], SMALL);
        retry_all(&store);
        store.take_lost();
        assert_eq!((listed(&store), store.take_regained().len()), (vec![1, 2, 3, 4], 1));
        assert_eq!(store.delete(&[id(2), id(4)]).len(), 2);
        assert_eq!(listed(&open(&disk)), [1, 3]);
    }
}

#[test]
fn an_image_inside_a_shard_with_an_unreadable_header_harms_no_shard() {
    let (disk, store) = empty_store();
    put_all(&store, [1], SMALL);
    put_all(&store, [2], LARGE);
    let data = Bytes::from([1, 2, 3].map(|stripe| image(stripe, 1)).concat());
    let outer = build(ident(CLUSTER, 9, 1, 1), Codec::ReedSolomon, &data, &[])[1].bytes();
    store.put(id(9), &outer).unwrap();
    disk.break_sector(PLACES[0].1, 4096 + image(1, SMALL).len());
    open(&disk).delete(&[id(3)]);
    disk.mend();
    let store = open(&disk);
    assert_whole(&store, id(1), &image(1, SMALL));
    assert_whole(&store, id(2), &image(2, LARGE));
    assert_whole(&store, id(9), &outer);
}

#[test]
fn free_space_is_limited_by_free_inodes() {
    let (disk, store) = empty_store();
    let free = |sharers| store.usage(sharers).unwrap().free_bytes();
    disk.limit_inodes(Some(66));
    assert_eq!([free(1), free(2)], [8 << 20, 4 << 20]);
    put_all(&store, [1], LARGE);
    assert_eq!(free(1), store.amount().1);
    put_all(&store, [2, 3], LARGE);
    assert_eq!(free(1), 0);
}

#[test]
fn a_filesystem_counts_as_full_only_while_it_refuses_the_test_file() {
    let (disk, store) = empty_store();
    let is_full = || store.usage(1).unwrap().free_bytes() == 0;
    ["", "shards/00"].iter().for_each(|dir| disk.break_dir(dir, libc::EDQUOT));
    assert_eq!(store.put(id(1), &image(1, LARGE)), Err(Refusal::Full));
    assert!(!is_full(), "a single refusal must not drop history");
    store.set_identity(store.identity()).unwrap_err();
    assert_eq!(store.activity().writes, 1, "a refusal shows that the disk is not slow");
    for _ in 0..2 {
        assert_eq!((store.probe(true), is_full()), (DiskState::Working, true));
    }
    disk.mend();
    assert_eq!((store.probe(true), is_full()), (DiskState::Working, false));
}
