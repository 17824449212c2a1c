//! Tests of a store that is still scanning, of its cache of heads, and of read errors in a scan.

use std::sync::Arc;

use super::super::tests::*;
use super::*;
use crate::store::Identity;
use okapifs_protocol::types::ServerId;
use okapifs_protocol::wire::shards::{Refusal, Verdict};
use okapifs_runtime::disk::READ_ATTEMPTS;
use okapifs_runtime::sim::disk::SimDisk;

/// More shards than the sample has, in several pieces of the cache.
const SHARDS: u64 = 20;

/// Returns the disk of a registered server with large shards, which are all in its cache.
fn cached_disk() -> SimDisk {
    let (disk, store) = empty_store();
    store.set_identity(Identity { server: Some(ServerId(1)), ..store.identity() }).unwrap();
    put_all(&store, 0..SHARDS, LARGE);
    store.save_heads().unwrap();
    disk
}

fn start(disk: &SimDisk) -> (Store, Option<Scan>) {
    Store::start(Arc::new(disk.clone()), CLUSTER, Default::default()).unwrap()
}

/// Runs the scan until it has reached a stage.
fn reach(stage: ScanStage, store: &Store, scan: Option<Scan>) -> Scan {
    let mut scan = scan.expect("a registered server scans in the background");
    while scan.position().0 < stage {
        scan = scan.step(store).unwrap().expect("the scan has that stage");
    }
    scan
}

/// Opens the store, and counts the large shards that were opened for that.
fn open_counting(disk: &SimDisk) -> (Store, u64) {
    let (store, scan) = start(disk);
    let scan = reach(ScanStage::Cache, &store, scan);
    let before = disk.opens();
    scan.finish(&store).unwrap();
    (store, disk.opens() - before)
}

fn path(stripe: u64) -> String {
    files::path_of(id(stripe))
}

fn all() -> Vec<u64> {
    (0..SHARDS).collect()
}

#[test]
fn a_scanning_store_serves_reads_and_changes_nothing() {
    let disk = cached_disk();
    put_all(&open(&disk), [30], SMALL);
    disk.flip(&path(3), 50, 1);
    disk.remove(heads::PATH).unwrap();
    let before = disk.opens();
    let (store, mut scan) = start(&disk);
    assert_eq!(disk.opens() - before, 2, "only the identity and the note of a failure");
    assert_eq!(store.get(id(30), 0, 1), Err(Refusal::NoLeader), "it may be in a later pack");
    scan = scan.unwrap().step(&store).unwrap();
    while let Some(rest) = scan {
        assert!(store.get(id(19), 0, 1).is_ok() && store.get(id(30), 0, 1).is_ok());
        assert_eq!(store.get(id(99), 0, 1), Err(Refusal::Disk));
        assert_eq!(store.verify(id(99), true), Verdict::Unknown);
        assert_eq!(store.put(id(99), &Bytes::new()), Err(Refusal::NoLeader));
        assert_eq!((store.delete(&[id(1), id(99)]), store.take_lost()), (vec![], vec![]));
        scan = rest.step(&store).unwrap();
    }
    assert_eq!(store.take_lost(), [id(3)]);
    assert_eq!(store.get(id(99), 0, 1), Err(Refusal::NotFound));
    assert_eq!(store.latest_stripe(), Some(id(30).stripe));
}

#[test]
fn a_start_with_a_cache_opens_only_the_sample_and_the_unsaved_shards() {
    let disk = cached_disk();
    let (store, opened) = open_counting(&disk);
    assert_eq!((opened, listed(&store)), (sample_shards() as u64, all()));
    put_all(&store, [30, 0x1234], LARGE);
    assert_eq!(store.delete(&[id(0)]), [id(0)]);
    let expected = (store.list(ShardId::default(), 99), store.usage(1).unwrap());
    disk.crash(1);
    let (store, opened) = open_counting(&disk);
    assert_eq!(opened, sample_shards() as u64 + 2);
    assert_eq!((store.list(ShardId::default(), 99), store.usage(1).unwrap()), expected);
}

#[test]
fn only_the_directory_says_which_shards_exist() {
    let disk = cached_disk();
    disk.remove(&path(4)).unwrap();
    disk.remove(&path(5)).unwrap();
    let other = image_of(5, 2 * LARGE, 99);
    disk.create(&path(5), Access::Cached).unwrap().write(0, &other).unwrap();
    let (store, opened) = open_counting(&disk);
    assert_eq!(opened, sample_shards() as u64 + 1);
    assert_eq!(store.verify(id(4), false), Verdict::Missing);
    assert_eq!(store.verify(id(5), false), Verdict::Present { hash: hash_of(&other) });
}

#[test]
fn a_difference_in_the_sample_discards_the_whole_cache() {
    let disk = cached_disk();
    // Too few shards are intact to fill the sample.
    let intact = sample_shards() as u64 - 1;
    for stripe in intact..SHARDS {
        disk.open(&path(stripe), Access::Cached).unwrap().set_length(8192).unwrap();
    }
    let store = open(&disk);
    assert_eq!(listed(&store), Vec::from_iter(0..intact));
    assert_eq!(store.take_lost(), Vec::from_iter((intact..SHARDS).map(id)));
    assert!(!disk.files().contains(&heads::PATH.to_owned()));
}

#[test]
fn a_damaged_cache_costs_only_time() {
    let intact = cached_disk();
    let length = intact.open(heads::PATH, Access::Cached).unwrap().length().unwrap() as usize;
    let spoilers: [&dyn Fn(&SimDisk); 7] = [
        &|disk| disk.flip(heads::PATH, 0, 0),
        &|disk| disk.flip(heads::PATH, 11, 7),
        &|disk| disk.flip(heads::PATH, length / 2, 3),
        &|disk| disk.break_sector(heads::PATH, length - 1),
        &|disk| disk.break_inode(heads::PATH, libc::EUCLEAN),
        &|disk| disk.open(heads::PATH, Access::Cached).unwrap().set_length(100).unwrap(),
        &|disk| disk.open(heads::PATH, Access::Cached).unwrap().set_length(0).unwrap(),
    ];
    let expected = open(&intact).list(ShardId::default(), 99);
    for spoil in spoilers {
        let disk = intact.copy();
        spoil(&disk);
        assert_eq!(open(&disk).list(ShardId::default(), 99), expected);
    }
    let foreign = heads::Reader::open(&intact, ClusterId(7)).unwrap().read().unwrap_err();
    assert!(foreign.to_string().contains("another cluster"), "{foreign}");
}

#[test]
fn packed_shards_are_never_cached() {
    let (disk, store) = empty_store();
    put_all(&store, [1], SMALL);
    put_all(&store, [2], LARGE);
    store.save_heads().unwrap();
    let cached = heads::Reader::open(&disk, CLUSTER).unwrap().read().unwrap();
    assert_eq!(Vec::from_iter(cached.iter().map(|(id, _)| *id)), [id(2)]);
}

#[test]
fn a_crash_at_any_step_of_a_save_leaves_a_usable_cache() {
    let intact = cached_disk();
    for step in 0.. {
        let disk = intact.copy();
        let store = open(&disk);
        put_all(&store, [30], LARGE);
        disk.fail_after(step);
        let saved = store.save_heads();
        disk.crash(step);
        let (store, opened) = open_counting(&disk);
        assert!(opened <= sample_shards() as u64 + u64::from(saved.is_err()), "step {step}");
        assert_eq!(store.count() as u64, SHARDS + 1);
        if saved.is_ok() {
            break;
        }
    }
}

#[test]
fn a_stop_during_the_scan_keeps_the_cache_and_the_heads_read_so_far() {
    let disk = cached_disk();
    let (store, scan) = start(&disk);
    let scan = reach(ScanStage::Cache, &store, scan).step(&store).unwrap();
    store.index.write().unsaved.shards += 1;
    store.save_heads().unwrap();
    drop(scan);
    assert_eq!(
        open_counting(&disk).1,
        sample_shards() as u64,
        "a partly loaded cache is not saved"
    );

    disk.remove(heads::PATH).unwrap();
    let (store, scan) = start(&disk);
    drop(reach(ScanStage::Heads, &store, scan));
    for stripe in 0..SHARDS - 3 {
        let place = store.index.read().get_any(id(stripe)).unwrap().place;
        assert!(large::read_head(&store, id(stripe), place).unwrap());
    }
    store.save_heads().unwrap();
    assert_eq!(open_counting(&disk).1, sample_shards() as u64 + 3);
}

#[test]
fn damage_is_due_at_once_and_is_remembered_across_starts() {
    let disk = cached_disk();
    let store = open(&disk);
    put_all(&store, [30], LARGE);
    assert!(!store.are_heads_due());
    disk.flip(&path(2), LARGE / 2, 1);
    assert!(matches!(store.verify(id(2), true), Verdict::Damaged { .. }));
    disk.fill(true);
    store.save_heads().unwrap_err();
    assert!(store.are_heads_due(), "a failed save is repeated");
    disk.fill(false);
    store.save_heads().unwrap();
    assert!(!store.are_heads_due());
    let store = open(&disk);
    assert!(!listed(&store).contains(&2) && store.take_lost() == [id(2)]);
    assert_eq!((store.known_damage(), store.damaged()), (BTreeSet::from([id(2)]), 0));
    put_all(&store, [2], LARGE);
    assert!(store.are_heads_due(), "a stale mark would have the shard rebuilt again");
}

#[test]
fn marks_on_shards_that_are_intact_again_are_removed() {
    let (disk, store) = empty_store();
    let stripes = 0..super::super::KNOWN_DAMAGE_MAX as u64 + 2;
    put_all(&store, stripes.clone(), LARGE);
    for stripe in stripes.clone() {
        disk.flip(&path(stripe), LARGE / 2, 1);
        assert!(matches!(store.verify(id(stripe), true), Verdict::Damaged { .. }));
        disk.flip(&path(stripe), LARGE / 2, 1);
    }
    store.save_heads().unwrap();
    let store = open(&disk);
    assert_eq!((listed(&store), store.take_lost()), (stripes.collect(), vec![]));
}

#[test]
fn a_deleted_cache_is_written_again() {
    let disk = cached_disk();
    let store = open(&disk);
    disk.remove(heads::PATH).unwrap();
    store.save_heads().unwrap();
    assert_eq!(open_counting(&disk).1, sample_shards() as u64);
}

#[test]
fn damage_that_a_read_finds_during_the_scan_is_reported_at_its_end() {
    let disk = cached_disk();
    disk.flip(&path(2), LARGE / 2, 1);
    let (store, scan) = start(&disk);
    assert_eq!(store.image(id(2)), Err(Refusal::Damaged));
    assert_eq!(store.take_lost(), []);
    scan.unwrap().finish(&store).unwrap();
    assert_eq!(store.take_lost(), [id(2)]);
}

#[test]
fn a_repeated_put_repairs_a_shard_that_only_seems_to_be_here() {
    for (length, path) in PLACES {
        let (disk, store) = empty_store();
        put_all(&store, [1], length);
        disk.flip(path, 20_000, 1);
        put_all(&store, [1], length);
        assert_whole(&open(&disk), id(1), &image(1, length));
    }
}

#[test]
fn comparing_names_finds_removed_files_and_opens_no_others() {
    let (disk, store) = empty_store();
    let (here, gone) = ([0x0105, 0x0200, 0x1_0300], [0x0106, 0x2_01ff, u64::MAX >> 1]);
    put_all(&store, here.into_iter().chain(gone), LARGE);
    put_all(&store, [0x0107], SMALL);
    gone.into_iter().for_each(|stripe| disk.remove(&path(stripe)).unwrap());
    let before = disk.opens();
    store.compare_names(1).unwrap();
    assert_eq!(store.take_lost(), [id(gone[0]), id(gone[1])]);
    (0..=u8::MAX).for_each(|directory| store.compare_names(directory).unwrap());
    assert_eq!((store.take_lost(), disk.opens() - before), (vec![id(gone[2])], 3));
}

/// Restored monitors are recognized by the highest stripe ID alone if the identity is lost.
#[test]
fn a_server_without_an_identity_knows_all_names_before_it_registers() {
    let disk = cached_disk();
    disk.remove("identity").unwrap();
    let (store, scan) = start(&disk);
    assert_eq!(store.latest_stripe(), Some(id(SHARDS - 1).stripe));
    assert_eq!(scan.unwrap().position().0, ScanStage::Cache);
    assert!(start(&SimDisk::new(1 << 30)).1.is_none(), "a new server has nothing to scan");
}

/// Otherwise the server would register at each restart, and the monitors would never give up on it.
#[test]
fn after_a_failed_scan_a_start_waits_for_the_whole_scan() {
    let disk = cached_disk();
    disk.remove(heads::PATH).unwrap();
    disk.break_inode(&path(7), libc::EACCES);
    let (store, scan) = start(&disk);
    scan.unwrap().finish(&store).unwrap_err();
    assert!(Store::start(Arc::new(disk.clone()), CLUSTER, Default::default()).is_err());
    disk.mend();
    assert!(start(&disk).1.is_none());
    assert!(start(&disk).1.is_some(), "the failure is forgotten");
}

/// Starts a store on a copy of the disk once for each reading call of a start. That call is the
/// first of `errors` that fail. `check` gets the store, and the disk, which is healthy again.
fn after_each_read_error(original: &SimDisk, errors: u64, check: impl Fn(Store, &SimDisk)) {
    for call in 0.. {
        let disk = original.copy();
        let start = || Store::open(Arc::new(disk.clone()), CLUSTER, None);
        let Some(started) = disk.with_failing_reads(call..call + errors, start) else { break };
        check(started.unwrap_or_else(|_| open(&disk)), &disk);
    }
}

#[test]
fn read_errors_at_a_start_destroy_no_shard() {
    let (original, store) = empty_store();
    put_all(&store, [1, 2], SMALL);
    put_all(&store, [3], LARGE);
    store.save_heads().unwrap();
    // The second segment has no seal, and the second large shard is not in the cache.
    let store = open(&original);
    put_all(&store, [4, 5], SMALL);
    put_all(&store, [6], LARGE);
    let new = image(7, SMALL);
    // Longer runs of errors outlast the retries, and reach past a segment's first block.
    for errors in [1, READ_ATTEMPTS, 4] {
        after_each_read_error(&original, errors, |store, disk| {
            store.put(id(7), &new).unwrap();
            store.delete(&[id(2), id(5)]);
            let store = open(disk);
            for stripe in [1, 3, 4, 6, 7] {
                let verdict = store.verify(id(stripe), true);
                assert!(matches!(verdict, Verdict::Present { .. }), "{stripe}, {errors} errors");
            }
        });
    }
}

#[test]
fn a_read_error_does_not_reset_the_identity() {
    let (disk, store) = empty_store();
    let held = Identity { deleting_held: true, ..store.identity() };
    store.set_identity(held).unwrap();
    after_each_read_error(&disk, 1, |store, _| assert_eq!(store.identity(), held));
    disk.break_inode("identity", libc::EIO);
    assert!(open(&disk).identity().deleting_held, "a lasting error must not allow deletions");
}

#[test]
fn an_unread_seal_does_not_turn_bit_rot_into_a_torn_shard() {
    let (disk, store) = empty_store();
    put_all(&store, [1], SMALL);
    drop(open(&disk));
    disk.flip(&packs::path(0), SMALL / 2, 0);
    after_each_read_error(&disk, 1, |_, disk| assert!(open(disk).remains(id(1)).is_ok()));
}

#[test]
fn the_intact_one_of_two_packed_copies_survives() {
    for rotten in [0, 1] {
        let (disk, store) = empty_store();
        put_all(&store, [1], SMALL);
        drop(open(&disk));
        disk.break_inode(&packs::path(0), libc::EIO);
        put_all(&open(&disk), [1], SMALL);
        drop(open(&disk));
        disk.mend();
        disk.flip(&packs::path(rotten), SMALL / 2, 0);
        after_each_read_error(&disk, 1, |_, disk| assert!(open(disk).image(id(1)).is_ok()));
    }
}

#[test]
fn a_file_is_not_removed_in_favour_of_a_damaged_packed_copy() {
    let (disk, store) = empty_store();
    put_all(&store, [1], LARGE);
    disk.break_inode(&path(1), libc::EIO);
    put_all(&open(&disk), [1], LARGE);
    drop(open(&disk));
    disk.mend();
    disk.flip(&packs::path(0), LARGE / 2, 0);
    let (store, other) = (open(&disk), disk.copy());
    other.remove(&packs::path(0)).unwrap();
    assert_whole(&open(&other), id(1), &image(1, LARGE));
    assert_eq!(store.delete(&[id(1)]), [id(1)]);
    assert_eq!(open(&disk).count(), 0, "a deletion removes both copies");
}
