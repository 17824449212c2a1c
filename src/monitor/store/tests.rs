//! Tests of both stores against a sorted map as the model, and crash tests of the on-disk store.

use std::collections::BTreeMap;
use std::fs::{self, OpenOptions};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;
use std::time::{Duration, Instant};

use proptest::prelude::*;

use super::disk::DiskStore;
use super::memory::MemoryStore;
use super::{Batch, Pair, Read, Slice, Store, journal};
use okapifs_runtime::fixtures::copy_dir;

type Map = BTreeMap<Slice, Slice>;

#[derive(Clone, Debug)]
enum Step {
    Write(Batch),
    /// Removes all pairs in the range, one by one.
    Clear(Slice, Slice),
    Scan(Slice, Slice),
    Snapshot,
    Persist,
    Replace(Map),
    Reopen,
}

fn key() -> impl Strategy<Value = Slice> {
    proptest::collection::vec(0u8..4, 1..4).prop_map_into()
}

/// Generates both short values, which are stored inline, and long ones.
fn value() -> impl Strategy<Value = Slice> {
    proptest::collection::vec(any::<u8>(), 0..40).prop_map_into()
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        6 => proptest::collection::btree_map(key(), proptest::option::of(value()), 0..8)
            .prop_map(Step::Write),
        2 => (key(), key()).prop_map(|(from, to)| Step::Clear(from, to)),
        4 => (key(), key()).prop_map(|(from, to)| Step::Scan(from, to)),
        1 => Just(Step::Snapshot),
        1 => Just(Step::Persist),
        1 => proptest::collection::btree_map(key(), value(), 0..8).prop_map(Step::Replace),
        1 => Just(Step::Reopen),
    ]
}

fn everything(read: &dyn Read) -> Map {
    read.scan(&[], &[9]).collect::<Result<_, _>>().unwrap()
}

fn write(model: &mut Map, batch: &Batch) {
    for (key, value) in batch {
        match value {
            Some(value) => model.insert(key.clone(), value.clone()),
            None => model.remove(key),
        };
    }
}

fn check_scan(store: &dyn Store, model: &Map, from: &[u8], to: &[u8]) {
    let expected: Vec<Pair> = model
        .iter()
        .filter(|(key, _)| key.as_ref() >= from && key.as_ref() < to)
        .map(|(key, value)| (key.clone(), value.clone()))
        .collect();
    let up: Vec<Pair> = store.scan(from, to).collect::<Result<_, _>>().unwrap();
    assert_eq!(up, expected);
    let mut down: Vec<Pair> = store.scan(from, to).rev().collect::<Result<_, _>>().unwrap();
    down.reverse();
    assert_eq!(down, expected);

    let mut both = store.scan(from, to);
    let mut met = 0;
    while let Some(pair) = if met % 2 == 0 { both.next() } else { both.next_back() } {
        assert!(expected.contains(&pair.unwrap()));
        met += 1;
    }
    assert_eq!(met, expected.len(), "from both ends, each pair once");
}

fn run<S: Store>(mut store: S, reopen: impl Fn(S) -> S, steps: &[Step]) {
    let mut model = Map::new();
    let mut snapshots: Vec<(Box<dyn Read + Send>, Map)> = Vec::new();
    for step in steps {
        match step {
            Step::Write(batch) => {
                store.write(batch).unwrap();
                write(&mut model, batch);
            }
            Step::Clear(from, to) => {
                let next = |left: usize| match left % 2 {
                    0 => store.scan(from, to).next(),
                    _ => store.scan(from, to).next_back(),
                };
                while let Some(pair) = next(model.len()) {
                    let gone = Batch::from([(pair.unwrap().0, None)]);
                    store.write(&gone).unwrap();
                    write(&mut model, &gone);
                }
                check_scan(&store, &model, from, to);
            }
            Step::Scan(from, to) => check_scan(&store, &model, from, to),
            Step::Snapshot => snapshots.push((store.snapshot(), model.clone())),
            Step::Persist => store.persist().unwrap(),
            Step::Replace(pairs) => {
                let new = pairs.clone().into_iter().map(Ok);
                store.replace(Box::new(new)).unwrap();
                model.clone_from(pairs);
            }
            Step::Reopen => {
                snapshots.clear();
                store = reopen(store);
            }
        }
        assert_eq!(everything(&store), model);
        for (snapshot, then) in &snapshots {
            assert_eq!(&everything(snapshot.as_ref()), then, "a snapshot changed");
        }
        for key in model.keys() {
            assert_eq!(store.get(key).unwrap().as_ref(), model.get(key));
        }
        assert_eq!(store.get(&[7]).unwrap(), None);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 48, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn in_memory_it_is_a_sorted_map(steps in proptest::collection::vec(step(), 0..40)) {
        run(MemoryStore::new(), |store| store, &steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn on_disk_it_is_a_sorted_map(steps in proptest::collection::vec(step(), 0..25)) {
        let dir = tempfile::tempdir().unwrap();
        let open = || DiskStore::open_with(dir.path(), &["\u{1}", "\u{2}\u{3}"]).unwrap();
        run(open(), |store| { drop(store); open() }, &steps);
    }
}

/// Two keys that change together, and a value that spans several pages.
fn numbered(number: u64) -> Batch {
    let value = Slice::from(number.to_be_bytes());
    let bulk = vec![number as u8 | 1; 20_000];
    Batch::from([
        (b"a".into(), Some(value.clone())),
        (b"b".into(), Some(bulk.into())),
        (b"c".into(), Some(value)),
    ])
}

fn number(store: &DiskStore) -> u64 {
    let read = |key: &[u8]| store.get(key).unwrap().unwrap();
    assert_eq!(read(b"a"), read(b"c"), "half a batch");
    let number = u64::from_be_bytes(read(b"a").as_ref().try_into().unwrap());
    assert_eq!(store.get(b"b").unwrap().unwrap()[0], number as u8 | 1);
    number
}

#[test]
fn a_kill_leaves_whole_batches_including_all_persisted_ones() {
    let dir = tempfile::tempdir().unwrap();
    let store = DiskStore::open(&dir.path().join("live")).unwrap();
    for written in 0..40 {
        store.write(&numbered(written)).unwrap();
        if written == 20 {
            store.persist().unwrap();
        }
        if written >= 20 {
            let copy = dir.path().join(written.to_string());
            copy_dir(&dir.path().join("live"), &copy);
            let found = number(&DiskStore::open(&copy).unwrap());
            assert!((20..=written).contains(&found), "{found} after {written}");
        }
    }
}

#[test]
fn pages_missing_in_the_unsynced_end_of_the_journal_are_a_torn_tail() {
    let dir = tempfile::tempdir().unwrap();
    let live = dir.path().join("live");
    let store = DiskStore::open(&live).unwrap();
    let journal_of = |dir: &Path| journal::journals(&dir.join("state.1")).unwrap()[0].1.clone();
    for written in 0..4 {
        store.write(&numbered(written)).unwrap();
        store.persist().unwrap();
    }
    let content = fs::read(journal_of(&live)).unwrap();
    let end = content.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    let batch = end / 4;

    for page in batch.div_ceil(4096)..end.div_ceil(4096) {
        let torn = dir.path().join(page.to_string());
        copy_dir(&live, &torn);
        let file = OpenOptions::new().write(true).open(journal_of(&torn)).unwrap();
        file.write_all_at(&[0; 4096], page as u64 * 4096).unwrap();
        let found = number(&DiskStore::open(&torn).unwrap());
        let whole = (page * 4096 / batch) as u64;
        assert_eq!(found, whole - 1, "with page {page} missing");
    }
}

#[test]
fn the_journal_of_an_earlier_process_is_written_again() {
    let dir = tempfile::tempdir().unwrap();
    let journal = || journal::journals(&dir.path().join("state.1")).unwrap().pop().unwrap().1;
    let store = DiskStore::open(dir.path()).unwrap();
    store.write(&numbered(3)).unwrap();
    store.persist().unwrap();
    drop(store);
    // The hard link keeps the old journal's inode number from being reused.
    let kept = dir.path().join("kept");
    fs::hard_link(journal(), &kept).unwrap();
    let store = DiskStore::open(dir.path()).unwrap();
    assert_ne!(fs::metadata(journal()).unwrap().ino(), fs::metadata(&kept).unwrap().ino());
    assert_eq!(number(&store), 3);
    store.write(&numbered(4)).unwrap();
    drop(store);
    assert_eq!(number(&DiskStore::open(dir.path()).unwrap()), 4);
}

#[test]
fn a_second_process_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let _store = DiskStore::open(dir.path()).unwrap();
    let error = DiskStore::open(dir.path()).err().unwrap();
    assert!(error.to_string().contains("in use"), "{error}");
}

#[test]
fn a_replacement_that_was_not_finished_is_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let store = DiskStore::open(dir.path()).unwrap();
    store.write(&numbered(5)).unwrap();
    let broken = [Ok((b"a".into(), [].into())), Err(super::StoreError("cut off".into()))];
    store.replace(Box::new(broken.into_iter())).unwrap_err();
    assert_eq!(number(&store), 5);
    drop(store);
    assert_eq!(number(&DiskStore::open(dir.path()).unwrap()), 5);
    assert!(!dir.path().join("state.2").exists());
}

#[test]
fn a_process_that_ended_while_it_made_the_store_is_no_harm() {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("state.1")).unwrap();
    fs::write(dir.path().join("state.1/0.jnl"), b"").unwrap();
    let store = DiskStore::open(dir.path()).unwrap();
    store.write(&numbered(3)).unwrap();
    drop(store);
    fs::remove_file(dir.path().join("current")).unwrap();
    assert_eq!(number(&DiskStore::open(dir.path()).unwrap()), 3);
    fs::remove_file(dir.path().join("current")).unwrap();
    copy_dir(&dir.path().join("state.1"), &dir.path().join("state.2"));
    let error = DiskStore::open(dir.path()).err().unwrap();
    assert!(error.to_string().contains("several states"), "{error}");
}

/// Bytes of all tables of the store in that directory.
fn table_bytes(dir: &Path) -> u64 {
    let keyspaces = fs::read_dir(dir.join("state.1/keyspaces")).unwrap();
    let tables = keyspaces.flat_map(|keyspace| {
        fs::read_dir(keyspace.unwrap().path().join("tables")).into_iter().flatten()
    });
    tables.map(|table| table.unwrap().metadata().unwrap().len()).sum()
}

/// Waits for a table that holds only the latest version of each key of [`numbered`]. (During a
/// compaction, both the old and the new table exist.)
fn wait_for_a_table(dir: &Path, before: u64) {
    let since = Instant::now();
    while !(before + 20_000..before + 40_000).contains(&table_bytes(dir)) {
        let found = table_bytes(dir) - before;
        assert!(since.elapsed() < Duration::from_secs(60), "{found} bytes of tables");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn old_versions_that_were_in_the_journal_are_left_behind_when_it_is_opened_again() {
    let dir = tempfile::tempdir().unwrap();
    let store = DiskStore::open(dir.path()).unwrap();
    for written in 0..40 {
        store.write(&numbered(written)).unwrap();
        store.persist().unwrap();
    }
    let before = table_bytes(dir.path());
    drop(store);
    let store = DiskStore::open(dir.path()).unwrap();
    wait_for_a_table(dir.path(), before);
    assert_eq!(number(&store), 39);
}

#[test]
fn repeatedly_overwritten_keys_are_soon_flushed_to_a_table() {
    let dir = tempfile::tempdir().unwrap();
    let store = DiskStore::open(dir.path()).unwrap();
    let before = table_bytes(dir.path());
    // Write 20 MB, of which only 20 kB stay live.
    for written in 0..1000 {
        store.write(&numbered(written)).unwrap();
    }
    wait_for_a_table(dir.path(), before);
    assert_eq!(number(&store), 999);
}

#[test]
fn a_running_scan_does_not_see_later_writes() {
    let dir = tempfile::tempdir().unwrap();
    let store = DiskStore::open(dir.path()).unwrap();
    let all = |value: &[u8]| -> Batch {
        (0..100u8).map(|key| (Slice::from([key]), Some(Slice::from(value)))).collect()
    };
    store.write(&all(b"old")).unwrap();
    store.persist().unwrap();
    let mut pairs = store.scan(&[], &[200]);
    assert_eq!(pairs.next().unwrap().unwrap().1.as_ref(), b"old");
    store.write(&all(b"new")).unwrap();
    store.write(&Batch::from([(Slice::from([150]), Some(Slice::from(b"new")))])).unwrap();
    store.persist().unwrap();
    let rest: Vec<Pair> = pairs.collect::<Result<_, _>>().unwrap();
    assert_eq!(rest.len(), 99);
    assert!(rest.iter().all(|(_, value)| value.as_ref() == b"old"));
}
