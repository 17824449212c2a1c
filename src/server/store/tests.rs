//! Tests of the store's guarantees, most of them on a disk that crashes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use super::*;
use okapifs_protocol::codec::buffers::Buffer;
use okapifs_protocol::codec::shard::build;
use okapifs_protocol::codec::tests::Random;
use okapifs_protocol::types::{Codec, ServerId, ShardIndex, StripeId};
use okapifs_protocol::wire::formats::{Format, check, fingerprint};
use okapifs_runtime::disk::Access;
use okapifs_runtime::fixtures::ident;
use okapifs_runtime::sim::disk::SimDisk;
use okapifs_runtime::system::disk::SystemDisk;

pub(super) const CLUSTER: ClusterId = ClusterId(0xc1);
pub(super) const SMALL: usize = 30_000;
pub(super) const LARGE: usize = 300_000;
/// A small and a large length, each with the file that holds stripe 1's shard of that length.
pub(super) const PLACES: [(usize, &str); 2] =
    [(SMALL, "packs/00000000.pack"), (LARGE, "shards/00/0000000000000001-01.shard")];

pub(super) fn id(stripe: u64) -> ShardId {
    ShardId { stripe: StripeId(stripe), index: ShardIndex(1) }
}

/// Returns the mirror shard of a stripe with `length` random bytes, generated from `seed`.
pub(super) fn image_of(stripe: u64, length: usize, seed: u64) -> Bytes {
    let payload = Bytes::from(Random(seed).bytes(length));
    build(ident(CLUSTER, stripe, 1, 1), Codec::ReedSolomon, &payload, &[])[1].bytes()
}

pub(super) fn image(stripe: u64, length: usize) -> Bytes {
    image_of(stripe, length, stripe)
}

pub(super) fn hash_of(image: &Bytes) -> ShardHash {
    Head::parse(image).unwrap().header.hash
}

pub(super) fn open(disk: &SimDisk) -> Store {
    Store::open(Arc::new(disk.clone()), CLUSTER, None).unwrap()
}

pub(super) fn empty_store() -> (SimDisk, Store) {
    let disk = SimDisk::new(1 << 30);
    (disk.clone(), open(&disk))
}

pub(super) fn put_all(store: &Store, stripes: impl IntoIterator<Item = u64>, length: usize) {
    for stripe in stripes {
        store.put(id(stripe), &image(stripe, length)).unwrap();
    }
}

pub(super) fn listed(store: &Store) -> Vec<u64> {
    let (shards, rest) = store.list(ShardId::default(), usize::MAX);
    assert_eq!(rest, None);
    shards.iter().map(|(id, _)| id.stripe.0).collect()
}

pub(super) fn assert_whole(store: &Store, id: ShardId, image: &Bytes) {
    let hash = hash_of(image);
    assert_eq!(store.verify(id, true), Verdict::Present { hash }, "{id:?}");
    let head = Head::parse(image).unwrap();
    let (sums, data) = store.get(id, 0, head.header.blocks()).unwrap();
    assert_eq!(sums, head.checksums);
    assert_eq!(data, image[head.header.head_bytes() as usize..]);
}

fn packs_of(disk: &SimDisk) -> Vec<String> {
    let files = disk.files().into_iter();
    files.filter(|path| path.starts_with(PACKS)).collect()
}

#[test]
fn deleting_a_packed_shard_twice_in_one_call_keeps_its_neighbour() {
    let (disk, store) = empty_store();
    put_all(&store, [1, 2], SMALL);
    // A restart retires the segment, which is then removed with its last shard.
    open(&disk).delete(&[id(1), id(1)]);
    assert_eq!(listed(&open(&disk)), [2]);
}

#[test]
fn shards_come_go_and_come_back_after_a_restart() {
    let (disk, store) = empty_store();
    for (stripe, length) in [(1, SMALL), (2, LARGE), (3, 1), (4, 4 << 20)] {
        let image = image(stripe, length);
        assert_eq!(store.put(id(stripe), &image), Ok(hash_of(&image)));
        assert_eq!(store.put(id(stripe), &image), Ok(hash_of(&image)));
        assert_whole(&store, id(stripe), &image);
    }
    let (sums, data) = store.get(id(2), 7, 2).unwrap();
    let head_bytes = image(2, LARGE).len() - 74 * BLOCK as usize;
    assert_eq!(data, image(2, LARGE)[head_bytes..][7 * 4096..9 * 4096]);
    assert_eq!(sums.len(), 2);
    assert_eq!(store.try_get(id(2), 7, 2), Some((sums, data)));
    assert_eq!(store.try_get(id(1), 3, 1), Some(store.get(id(1), 3, 1).unwrap()));
    for (first, count) in [(74, 1), (0, 0), (u32::MAX, 2)] {
        assert_eq!(store.try_get(id(2), first, count), None);
    }
    assert_eq!(store.get(id(2), 74, 1), Err(Refusal::Malformed));
    assert_eq!(store.get(id(2), 0, 0), Err(Refusal::Malformed));
    assert_eq!(store.get(id(2), u32::MAX, 2), Err(Refusal::Malformed));
    assert_eq!(store.get(id(9), 0, 1), Err(Refusal::NotFound));
    let used: usize = [(1, SMALL), (2, LARGE), (3, 1), (4, 4 << 20)]
        .map(|(stripe, length)| image(stripe, length).len())
        .iter()
        .sum();
    assert_eq!(store.usage(1).unwrap().used_bytes, used as u64);
    assert_eq!(store.delete(&[id(2), id(3), id(9)]).len(), 3);
    for store in [store, open(&disk)] {
        assert_eq!(listed(&store), [1, 4]);
        assert_eq!(store.verify(id(2), true), Verdict::Missing);
        assert_eq!(store.get(id(3), 0, 1), Err(Refusal::NotFound));
        assert_whole(&store, id(1), &image(1, SMALL));
        assert_whole(&store, id(4), &image(4, 4 << 20));
        assert_eq!(store.take_lost(), []);
    }
}

#[test]
fn a_list_comes_in_portions() {
    let store = open(&SimDisk::new(1 << 30));
    put_all(&store, 0..10, 1);
    let (first, rest) = store.list(ShardId::default(), 4);
    assert_eq!((first.len(), rest), (4, Some(id(4))));
    let (second, rest) = store.list(id(4), 6);
    assert_eq!((second.len(), rest), (6, None));
}

#[test]
fn another_content_and_broken_images_are_refused() {
    let store = open(&SimDisk::new(1 << 30));
    for length in [SMALL, LARGE] {
        let first = image_of(1, length, 1);
        store.put(id(1), &first).unwrap();
        let other = image_of(1, length, 2);
        assert_eq!(store.put(id(1), &other), Err(Refusal::OtherContent));
        assert_whole(&store, id(1), &first);
        assert_eq!(store.put(id(2), &first), Err(Refusal::Malformed));
        assert_eq!(store.put(id(1), &first.slice(..4096)), Err(Refusal::Malformed));
        assert_eq!(store.put(id(1), &Bytes::new()), Err(Refusal::Malformed));
        for at in [20, 100, first.len() - 1] {
            let mut broken = image_of(3, length, 3).to_vec();
            broken[at] ^= 4;
            assert_eq!(store.put(id(3), &broken.into()), Err(Refusal::Malformed));
        }
        store.delete(&[id(1)]);
    }
    let other = Store::open(Arc::new(SimDisk::new(1 << 30)), ClusterId(1), None).unwrap();
    assert_eq!(other.put(id(1), &image(1, 1)), Err(Refusal::Malformed));
}

#[test]
fn a_directory_of_another_cluster_is_refused_and_not_touched() {
    for length in [SMALL, LARGE] {
        let disk = SimDisk::new(1 << 30);
        open(&disk).put(id(1), &image(1, length)).unwrap();
        let refused = |disk: &SimDisk| {
            let before = disk.steps();
            let opened = Store::open(Arc::new(disk.clone()), ClusterId(7), None);
            let error = opened.err().expect("refused").to_string();
            assert!(error.contains(&CLUSTER.to_string()), "{error}");
            assert_eq!(disk.steps(), before, "nothing was changed");
        };
        refused(&disk);
        disk.remove("identity").unwrap();
        refused(&disk);
        let store = open(&disk);
        assert_whole(&store, id(1), &image(1, length));
        assert_eq!(store.identity(), Identity::new(CLUSTER));
    }
}

#[test]
fn the_identity_survives() {
    let disk = SimDisk::new(1 << 30);
    let identity = Identity { server: Some(ServerId(4)), ..Identity::new(CLUSTER) };
    open(&disk).set_identity(identity).unwrap();
    disk.crash(1);
    assert_eq!(open(&disk).identity(), identity);
}

#[test]
fn a_full_disk_refuses_puts_and_still_deletes() {
    for length in [SMALL, LARGE] {
        let disk = SimDisk::new(4 << 20);
        let store = open(&disk);
        let full = (0..).find(|&stripe| {
            let put = store.put(id(stripe), &image(stripe, length));
            assert!(matches!(put, Ok(_) | Err(Refusal::Full)), "{put:?}");
            put.is_err()
        });
        let full = full.unwrap();
        assert!(full > 5);
        let usage = store.usage(1).unwrap();
        assert!(usage.used_bytes <= usage.capacity_bytes && usage.capacity_bytes < 4 << 20);
        let all: Vec<ShardId> = (0..full).map(id).collect();
        assert_eq!(store.delete(&all).len(), all.len());
        store.put(id(full), &image(full, length)).unwrap();
    }
    let disk = Arc::new(SimDisk::new(1 << 30));
    let store = Store::open(disk, CLUSTER, Some(100_000)).unwrap();
    assert_eq!(store.usage(1).unwrap().capacity_bytes, 100_000);
    store.put(id(1), &image(1, 80_000)).unwrap();
    assert_eq!(store.put(id(2), &image(2, 80_000)), Err(Refusal::Full));
}

#[test]
fn rot_is_reported_once_read_around_and_put_right() {
    for (length, path) in PLACES {
        let (disk, store) = empty_store();
        let image = image(1, length);
        store.put(id(1), &image).unwrap();
        let start = if length == SMALL { 4096 } else { 0 };
        disk.flip(path, start + 4096 + 2 * 4096 + 77, 3);
        let (sums, data) = store.get(id(1), 0, 5).unwrap();
        let bad = checksum::damaged_blocks(StripeId(1), ShardIndex(1), 0, &data, &sums);
        assert_eq!(bad, [2]);
        assert_eq!(store.take_lost(), [id(1)]);
        store.get(id(1), 0, 5).unwrap();
        assert_eq!(store.try_get(id(1), 0, 5), None);
        assert_eq!(store.take_lost(), []);
        let verdict = Verdict::Damaged { blocks: vec![2] };
        assert_eq!(store.verify(id(1), false), verdict);
        assert!(listed(&store).is_empty());
        store.put(id(1), &image).unwrap();
        assert_whole(&store, id(1), &image);
        let store = open(&disk);
        assert_whole(&store, id(1), &image);
        assert_eq!(store.take_lost(), []);
    }
}

#[test]
fn damage_found_by_a_rebuild_read_is_remembered_until_it_is_repaired() {
    for (length, path) in PLACES {
        let (disk, store) = empty_store();
        let image = image(1, length);
        store.put(id(1), &image).unwrap();
        assert_eq!(store.image(id(1)).unwrap(), image);
        let start = if length == SMALL { 4096 } else { 0 };
        disk.flip(path, start + 4096 + 2 * 4096 + 77, 3);
        assert_eq!(store.image(id(1)), Err(Refusal::Damaged));
        let remains = store.remains(id(1)).unwrap();
        let differing = remains.iter().zip(&image).filter(|(one, other)| one != other).count();
        assert_eq!((remains.len(), differing), (image.len(), 1));
        assert_eq!(store.take_lost(), [id(1)]);
        assert_eq!(store.known_damage(), BTreeSet::from([id(1)]));
        store.put(id(1), &image).unwrap();
        assert_eq!(store.known_damage(), BTreeSet::new());
    }
}

#[test]
fn externally_removed_files_are_reported_as_lost() {
    for (length, path) in PLACES {
        let (disk, store) = empty_store();
        let image = image(1, length);
        store.put(id(1), &image).unwrap();
        assert_whole(&store, id(1), &image);
        disk.remove(path).unwrap();
        assert_eq!(store.verify(id(1), true), Verdict::Damaged { blocks: Vec::new() });
        assert_eq!(store.take_lost(), [id(1)]);
        store.put(id(1), &image).unwrap();
        store.put(id(2), &image_of(2, length, 2)).unwrap();
        for store in [store, open(&disk)] {
            assert_whole(&store, id(1), &image);
            assert_eq!(listed(&store), [1, 2]);
        }
    }
}

#[test]
fn a_damaged_head_costs_one_shard_of_a_segment() {
    let (disk, store) = empty_store();
    // Enough to fill a segment, so that it is sealed.
    put_all(&store, 0..20, SMALL);
    assert_eq!(packs_of(&disk).len(), 2);
    let record = image(0, SMALL).len();
    // Corrupt one shard's header and another shard's checksums.
    disk.flip("packs/00000000.pack", 4096 + 3 * record + 40, 0);
    disk.flip("packs/00000000.pack", 4096 + 5 * record + 90, 0);
    let store = open(&disk);
    let expected: Vec<u64> = (0..20).filter(|stripe| ![3, 5].contains(stripe)).collect();
    assert_eq!(listed(&store), expected);
    assert_eq!(store.take_lost(), [id(5)]);
    for stripe in expected {
        assert_whole(&store, id(stripe), &image(stripe, SMALL));
    }
}

#[test]
fn an_unreadable_sector_costs_one_shard_and_not_the_start() {
    let (disk, store) = empty_store();
    put_all(&store, 0..20, SMALL);
    put_all(&store, 20..23, LARGE);
    let record = image(0, SMALL).len();
    // Break a head in a sealed segment, data in the unsealed segment, and a large shard's head.
    disk.break_sector("packs/00000000.pack", 4096 + 3 * record + 90);
    disk.break_sector("packs/00000001.pack", 4096 + 5000);
    disk.break_sector("shards/00/0000000000000015-01.shard", 7);
    let first = (512 << 10) / record as u64;
    let store = open(&disk);
    let expected: Vec<u64> = (0..23).filter(|stripe| ![3, first, 21].contains(stripe)).collect();
    assert_eq!(listed(&store), expected);
    let mut lost = store.take_lost();
    lost.sort();
    assert_eq!(lost, [id(first), id(21)], "of the third not even the name can be read");
    drop(store);
    disk.mend();
    assert!(listed(&open(&disk)).contains(&21), "it was only put aside");
}

#[test]
fn an_unreadable_sector_of_a_large_shard_is_found_and_read_around() {
    let (disk, store) = empty_store();
    let whole = image(1, LARGE);
    store.put(id(1), &whole).unwrap();
    let head = store.index.read().get(id(1)).unwrap().head_bytes as usize;
    disk.break_sector("shards/00/0000000000000001-01.shard", head + 2 * BLOCK as usize + 9);
    assert!(matches!(store.verify(id(1), true), Verdict::Damaged { .. }));
    assert_eq!(store.take_lost(), [id(1)]);
    let remains = store.remains(id(1)).unwrap();
    let differ = |(ours, theirs): (&[u8], &[u8])| ours != theirs;
    let blocks =
        |image: &Bytes| image.chunks(BLOCK as usize).map(<[u8]>::to_vec).collect::<Vec<_>>();
    let (ours, theirs) = (blocks(&remains), blocks(&whole));
    let lost = ours.iter().zip(&theirs).filter(|(ours, theirs)| differ((ours, theirs))).count();
    assert_eq!((ours.len(), lost), (theirs.len(), 1));
}

#[test]
fn a_shard_that_a_failed_sync_has_lost_is_not_listed() {
    let (disk, store) = empty_store();
    store.put(id(1), &image(1, SMALL)).unwrap();
    // The write succeeds, its sync fails, and then the process dies.
    disk.lose_next_sync();
    disk.fail_after(2);
    store.put(id(2), &image(2, SMALL)).unwrap_err();
    drop(store);
    disk.outlive();
    assert_eq!(listed(&open(&disk)), [1]);
    disk.crash(1);
    assert_eq!(listed(&open(&disk)), [1]);
}

#[test]
fn filesystem_damage_loses_only_the_affected_shards_and_the_store_opens() {
    for errno in [libc::EBADMSG, libc::EUCLEAN, libc::EIO] {
        let (disk, store) = empty_store();
        put_all(&store, 0..20, SMALL);
        put_all(&store, [20, 21, 0x1234], LARGE);
        drop(store);
        disk.break_inode("identity", errno);
        disk.break_inode("packs/00000000.pack", errno);
        disk.break_inode("shards/00/0000000000000015-01.shard", errno);
        disk.break_dir("shards/12", errno);
        let store = open(&disk);
        let first = (512 << 10) / image(0, SMALL).len() as u64;
        assert_eq!(listed(&store), (first..21).collect::<Vec<_>>());
        assert_eq!(store.take_lost(), [id(21)], "of the others not even the names are known");
        // Small shards go into a new segment, which does not reuse the damaged segment's number.
        store.put(id(0), &image(0, SMALL)).unwrap();
        assert_whole(&store, id(0), &image(0, SMALL));
        // Rebuilt large shards can be stored even though their own paths are unusable.
        put_all(&store, [21, 0x1234], LARGE);
        drop(store);
        let store = open(&disk);
        assert_whole(&store, id(21), &image(21, LARGE));
        assert_whole(&store, id(0x1234), &image(0x1234, LARGE));
        drop(store);
        disk.mend();
        let store = open(&disk);
        assert_eq!(listed(&store).len(), 23, "the filesystem was checked: all is there");
        assert_eq!(store.delete(&[id(21)]), [id(21)]);
        assert_eq!(listed(&open(&disk)).len(), 22, "and once only");
    }
}

#[test]
fn a_full_disk_starts_and_reads() {
    let (disk, store) = empty_store();
    for (stripe, length) in [(1, SMALL), (2, LARGE)] {
        store.put(id(stripe), &image(stripe, length)).unwrap();
    }
    disk.fill(true);
    for _ in 0..2 {
        let store = open(&disk);
        assert_whole(&store, id(1), &image(1, SMALL));
        assert_whole(&store, id(2), &image(2, LARGE));
        assert_eq!(store.put(id(3), &image(3, SMALL)), Err(Refusal::Full));
    }
    assert_eq!(open(&disk).delete(&[id(1), id(2)]).len(), 2);
    disk.fill(false);
    let store = open(&disk);
    assert_eq!(listed(&store), [0u64; 0]);
    store.put(id(3), &image(3, SMALL)).unwrap();
}

/// Returns the image as a newer release would write it.
fn of_version_2(image: &Bytes) -> Vec<u8> {
    let mut bytes = image.to_vec();
    bytes[8] = 2;
    let crc = crc_fast::crc32_iscsi(&bytes[8..76]);
    bytes[76..80].copy_from_slice(&crc.to_le_bytes());
    bytes
}

#[test]
fn files_in_a_newer_format_are_neither_removed_nor_put_aside() {
    let disk = SimDisk::new(1 << 30);
    open(&disk).put(id(1), &image(1, SMALL)).unwrap();
    let pack = disk.open("packs/00000000.pack", Access::Cached).unwrap();
    pack.write(4096, &of_version_2(&image(1, SMALL))).unwrap();
    assert_eq!(listed(&open(&disk)), [0u64; 0]);
    assert_eq!(packs_of(&disk), ["packs/00000000.pack"]);

    let disk = SimDisk::new(1 << 30);
    open(&disk).put(id(1), &image(1, LARGE)).unwrap();
    let path = "shards/00/0000000000000001-01.shard";
    let file = disk.open(path, Access::Cached).unwrap();
    file.write(0, &of_version_2(&image(1, LARGE))).unwrap();
    let error = Store::open(Arc::new(disk.clone()), CLUSTER, None).err().expect("refused");
    assert!(error.to_string().contains("format version 2"), "{error}");
    assert!(disk.files().iter().any(|file| file == path));
}

#[test]
fn a_truncated_segment_reports_its_lost_shards_once() {
    let (disk, store) = empty_store();
    put_all(&store, 0..3, SMALL);
    let record = image(0, SMALL).len();
    let path = "packs/00000000.pack";
    let whole = disk.open(path, Access::Cached).unwrap().read(0, 4096 + 3 * record).unwrap();
    let cut = disk.create(path, Access::Cached).unwrap();
    cut.write(0, &whole[..4096 + 2 * record + 9000]).unwrap();
    let store = open(&disk);
    assert_eq!(listed(&store), [0, 1]);
    assert_eq!(store.take_lost(), [id(2)]);
    // The truncated image is now marked as dead, so the next start does not report it again.
    assert_eq!(open(&disk).take_lost(), []);
}

#[test]
fn an_image_marked_as_dead_is_refused() {
    let store = open(&SimDisk::new(1 << 30));
    let mut bytes = image(1, SMALL).to_vec();
    bytes[..8].copy_from_slice(&okapifs_protocol::codec::shard::DEAD_MARK);
    assert_eq!(store.put(id(1), &bytes.into()), Err(Refusal::Malformed));
}

#[test]
fn damaged_files_go_into_quarantine() {
    let (disk, store) = empty_store();
    put_all(&store, 0..4, LARGE);
    let path = |stripe: u64| format!("shards/00/{stripe:016x}-01.shard");
    disk.flip(&path(0), 50, 1);
    let cut = disk.create(&path(1), Access::Cached).unwrap();
    cut.write(0, &image(1, LARGE)[..200_000]).unwrap();
    disk.create("shards/00/0000000000000009-01.tmp", Access::Cached).unwrap();
    disk.rename(&path(2), &path(8)).unwrap();
    let store = open(&disk);
    assert_eq!(listed(&store), [3]);
    let mut lost = store.take_lost();
    lost.sort();
    assert_eq!(lost, [id(0), id(1), id(8)]);
    let files = disk.files();
    let aside = files.iter().filter(|path| path.starts_with("quarantine/"));
    assert_eq!(aside.count(), 3);
    assert!(!files.iter().any(|path| path.ends_with(".tmp")));
}

#[test]
fn a_damaged_shard_that_reads_correctly_again_counts_as_intact() {
    let (disk, store) = empty_store();
    let image = image(1, LARGE);
    store.put(id(1), &image).unwrap();
    let flip = || disk.flip("shards/00/0000000000000001-01.shard", LARGE / 2, 1);
    flip();
    assert!(matches!(store.verify(id(1), true), Verdict::Damaged { .. }));
    assert_eq!(store.take_lost(), [id(1)]);
    // The damage disappears, as if a loose cable had caused it.
    flip();
    assert_whole(&store, id(1), &image);
    // The index also shows the shard as intact, and new damage is reported again.
    assert_eq!(store.next_whole(ShardId::default()).map(|(shard, _)| shard), Some(id(1)));
    flip();
    assert!(matches!(store.verify(id(1), true), Verdict::Damaged { .. }));
    assert_eq!(store.take_lost(), [id(1)]);
}

#[test]
fn a_dead_segment_is_removed_and_stays_away() {
    for seed in 0..8 {
        let (disk, store) = empty_store();
        put_all(&store, 0..40, SMALL);
        let before = packs_of(&disk).len();
        let deleted: Vec<ShardId> = (0..30).map(id).collect();
        assert_eq!(store.delete(&deleted).len(), 30);
        assert!(packs_of(&disk).len() < before);
        disk.crash(seed);
        let store = open(&disk);
        assert_eq!(listed(&store), (30..40).collect::<Vec<u64>>());
    }
}

/// The puts and deletions that the store acknowledged to `script` before the disk died.
#[derive(Default)]
struct Promised {
    stored: BTreeMap<ShardId, Bytes>,
    gone: BTreeSet<ShardId>,
    tried: BTreeMap<ShardId, Bytes>,
}

/// The shards that the script puts: small and large, enough for several segments.
static IMAGES: LazyLock<Vec<Bytes>> = LazyLock::new(|| {
    let length_of = |stripe| if stripe % 5 == 4 { LARGE } else { 60_000 };
    (0..24).map(|stripe| image(stripe, length_of(stripe))).collect()
});

/// Runs a fixed sequence of puts and deletions.
fn script(store: &Store) -> Promised {
    let mut promised = Promised::default();
    for (stripe, image) in (0..).zip(&*IMAGES) {
        if store.put(id(stripe), image).is_ok() {
            promised.stored.insert(id(stripe), image.clone());
        }
        promised.tried.insert(id(stripe), image.clone());
        if stripe % 6 == 5 {
            let deleted = [id(stripe - 5), id(stripe - 3), id(stripe - 1)];
            for id in deleted {
                promised.stored.remove(&id);
            }
            promised.gone.extend(store.delete(&deleted));
        }
    }
    promised
}

fn assert_kept(store: &Store, promised: &Promised, case: &str) {
    for (id, image) in &promised.stored {
        assert_whole(store, *id, image);
    }
    let (shards, _) = store.list(ShardId::default(), usize::MAX);
    for (id, hash) in shards {
        assert!(!promised.gone.contains(&id), "{id:?} came back, {case}");
        assert_eq!(hash, hash_of(&promised.tried[&id]));
        assert_eq!(store.verify(id, true), Verdict::Present { hash }, "{case}");
    }
}

#[test]
fn promises_hold_when_the_disk_dies_at_any_step() {
    let (disk, store) = empty_store();
    let before = disk.steps();
    assert_eq!(script(&store).gone.len(), 12);
    let steps = disk.steps() - before;
    for step in 0..=steps {
        let case = format!("dead at step {step}, which is also the seed");
        let (disk, store) = empty_store();
        disk.fail_after(step);
        let promised = script(&store);
        disk.crash(step);
        let store = open(&disk);
        assert_kept(&store, &promised, &case);
        // Repeat the unacknowledged puts. They must now be durable, whatever the crash left on
        // disk.
        let mut promised = promised;
        for (id, image) in &promised.tried {
            if !promised.gone.contains(id) && !promised.stored.contains_key(id) {
                assert_eq!(store.put(*id, image), Ok(hash_of(image)), "{case}");
                promised.stored.insert(*id, image.clone());
            }
        }
        disk.crash(step + 1);
        assert_kept(&open(&disk), &promised, &case);
    }
}

/// The process is killed, its successor lists the shards, and then the power fails.
#[test]
fn shards_found_after_a_kill_survive_a_power_cut() {
    let (disk, store) = empty_store();
    let before = disk.steps();
    script(&store);
    let steps = disk.steps() - before;
    for step in 0..=steps {
        let (disk, store) = empty_store();
        disk.fail_after(step);
        let promised = script(&store);
        drop(store);
        disk.outlive();
        let told = listed(&open(&disk));
        disk.crash(step);
        let store = open(&disk);
        let case = format!("killed at step {step}, which is also the seed");
        assert_eq!(listed(&store), told, "{case}");
        assert_kept(&store, &promised, &case);
    }
}

#[test]
fn promises_hold_when_the_disk_dies_while_it_starts() {
    // The first steps repair the segments. The others sync one directory of large shards each.
    for step in (0..14).chain([256, 268]) {
        for seed in 0..6 {
            let (disk, store) = empty_store();
            disk.fail_after(40);
            let promised = script(&store);
            disk.crash(seed);
            disk.fail_after(step);
            let reopened = Store::open(Arc::new(disk.clone()), CLUSTER, None);
            drop(reopened);
            disk.crash(seed + 1);
            assert_kept(&open(&disk), &promised, &format!("step {step}, seed {seed}"));
        }
    }
}

#[test]
fn many_threads_on_a_real_disk() {
    let dir = tempfile::tempdir().unwrap();
    let disk = || Arc::new(SystemDisk::new(dir.path()));
    let store = Store::open(disk(), CLUSTER, None).unwrap();
    let length_of = |stripe| if stripe % 8 == 0 { LARGE } else { 9000 };
    std::thread::scope(|scope| {
        for thread in 0..8 {
            let store = &store;
            scope.spawn(move || {
                for stripe in thread * 20..thread * 20 + 20 {
                    let image = image(stripe, length_of(stripe));
                    let mut aligned = Buffer::new(image.len());
                    aligned.copy_from_slice(&image);
                    store.put(id(stripe), &aligned.freeze()).unwrap();
                    assert_whole(store, id(stripe), &image);
                    if stripe % 3 == 0 {
                        assert_eq!(store.delete(&[id(stripe)]), [id(stripe)]);
                    }
                }
            });
        }
    });
    drop(store);
    let store = Store::open(disk(), CLUSTER, None).unwrap();
    let expected: Vec<u64> = (0..160).filter(|stripe| stripe % 3 != 0).collect();
    assert_eq!(listed(&store), expected);
    for stripe in expected {
        assert_whole(&store, id(stripe), &image(stripe, length_of(stripe)));
    }
}

#[test]
fn a_disk_that_takes_no_writes_is_told_until_it_takes_one_again() {
    let (disk, store) = empty_store();
    assert_eq!(store.trouble(), None);
    disk.fail_after(0);
    assert_eq!(store.put(id(1), &image(1, LARGE)), Err(Refusal::Disk));
    assert!(store.trouble().is_some());
    assert!(store.trouble().is_some(), "it was tried again");
    disk.fail_after(u64::MAX);
    assert_eq!(store.trouble(), None);
}

#[test]
fn a_full_disk_is_no_trouble() {
    let disk = SimDisk::new(1 << 20);
    let store = open(&disk);
    assert_eq!(store.put(id(1), &image(1, 2 << 20)), Err(Refusal::Full));
    assert_eq!(store.trouble(), None);
}

#[test]
fn formats_of_a_servers_files_are_those_of_their_level() {
    let found = [
        ("a shard", Format::Bytes(image(7, 5000).to_vec())),
        ("the header of a segment", Format::Bytes(segment::header(ClusterId(1), 2).to_vec())),
        ("the seal of a segment", Format::Bytes(segment::seal(ClusterId(1), 2).to_vec())),
        ("a piece of the cache of heads", Format::Bytes(heads::framed(b"body"))),
        ("the body of such a piece", Format::Type(fingerprint::<heads::Piece>)),
    ];
    check("server/store/formats.table", &found);
}

#[test]
fn a_scan_reads_neither_holes_nor_any_byte_twice() {
    let (disk, store) = empty_store();
    put_all(&store, 1..=12, SMALL);
    store.delete(&[1, 2, 4, 5, 6, 7, 8, 11, 12].map(id));
    let (file, before) = (disk.open(PLACES[0].1, Access::Cached).unwrap(), disk.bytes_read());
    assert_eq!(segment::scan(&*file, true).unwrap().images.len(), 3);
    // The first and the last block may be a header and a seal.
    assert_eq!(disk.bytes_read() - before, store.amount().1 + 2 * u64::from(BLOCK));
    assert_eq!(listed(&open(&disk)), [3, 9, 10]);
}

#[test]
fn a_fast_server_at_its_limit_on_packs_refuses_only_new_small_shards() {
    let (disk, limit) = (SimDisk::new(1 << 30), 2 * image(1, SMALL).len() as u64);
    put_all(&open(&disk), [1], SMALL);
    let limits = Limits { capacity: None, fast_packs: Some(limit) };
    let (store, scan) = Store::start(Arc::new(disk), CLUSTER, limits).unwrap();
    scan.map_or(Ok(()), |scan| scan.finish(&store)).unwrap();
    let put = |stripe, length| store.put_new(id(stripe), &image(stripe, length)).err();
    assert_eq!([put(2, SMALL), put(3, SMALL), put(4, LARGE)], [None, Some(Refusal::Full), None]);
    store.delete(&[id(1), id(4)]);
    assert_eq!(store.packs_usage().unwrap().used_bytes, limit / 2);
    assert_eq!(put(3, SMALL), None);
    put_all(&store, [5], SMALL);
}
