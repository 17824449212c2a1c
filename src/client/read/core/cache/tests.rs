//! Tests of the block cache, alone and under sequential readers with read-ahead.

use super::*;
use crate::prefetch::readahead::ReadAhead;

const MIB: u64 = 1 << 20;
const BLOCKS: u32 = 256;

fn shard(stripe: u64) -> Shard {
    (StripeId(stripe), ShardIndex(0))
}

/// As long as asked; nothing looks into it.
fn data(blocks: u32) -> Bytes {
    static ZEROS: [u8; 4 << 20] = [0; 4 << 20];
    Bytes::from_static(&ZEROS[..bytes(blocks)])
}

fn fetch(cache: &mut Cache, shard: Shard, range: Range<u32>) {
    cache.arrived(shard, range.start, data(range.end - range.start));
    cache.read(shard, &range);
}

#[test]
fn a_range_splits_into_cached_pending_and_missing_parts() {
    let mut cache = Cache::new(MIB);
    fetch(&mut cache, shard(1), 4..8);
    assert_eq!(cache.reserve(shard(1), &(10..12)), Some(10..12));
    let parts = cache.parts(shard(1), &(2..14));
    let expected = [
        Part::Missing(2..4),
        Part::Here(data(4)),
        Part::Missing(8..10),
        Part::Coming,
        Part::Missing(12..14),
    ];
    assert_eq!(parts, expected);
    assert_eq!(cache.parts(shard(2), &(4..8)), [Part::Missing(4..8)]);
    cache.arrived(shard(1), 10, data(2));
    assert_eq!(cache.parts(shard(1), &(11..12)), [Part::Here(data(1))]);
}

#[test]
fn nothing_is_reserved_twice_unless_it_failed() {
    let mut cache = Cache::new(8 * MIB);
    let all = 0..1100;
    assert_eq!(cache.reserve(shard(1), &all), Some(0..1024));
    assert_eq!(cache.reserve(shard(1), &all), Some(1024..1100));
    assert_eq!(cache.reserve(shard(1), &all), None);
    cache.failed(shard(1), 1024);
    assert_eq!(cache.reserve(shard(1), &all), Some(1024..1100));
}

#[test]
fn few_blocks_that_are_there_do_not_cost_another_call() {
    let mut cache = Cache::new(8 * MIB);
    fetch(&mut cache, shard(1), 20..21);
    fetch(&mut cache, shard(1), 100..150);
    let all = 0..256;
    assert_eq!(cache.reserve(shard(1), &all), Some(0..100));
    assert_eq!(cache.reserve(shard(1), &all), Some(150..256));
    assert_eq!(cache.reserve(shard(1), &all), None);
    assert_eq!(cache.recent.runs.len(), 3);
}

#[test]
fn blocks_read_repeatedly_outlast_blocks_read_once() {
    let mut cache = Cache::new(12 * MIB);
    let (often, once) = (shard(1), shard(2));
    fetch(&mut cache, often, 0..1);
    fetch(&mut cache, once, 0..1);
    for stripe in 10..100 {
        cache.read(often, &(0..1));
        fetch(&mut cache, shard(stripe), 0..BLOCKS);
        assert_eq!(cache.parts(often, &(0..1)), [Part::Here(data(1))], "{stripe}");
        assert!(cache.recent.bytes + cache.wanted.bytes <= 12 * MIB);
    }
    assert_eq!(cache.parts(once, &(0..1)), [Part::Missing(0..1)]);
    for stripe in 100..200 {
        fetch(&mut cache, shard(stripe), 0..BLOCKS);
        fetch(&mut cache, shard(stripe), 0..BLOCKS);
    }
    assert_eq!(cache.parts(often, &(0..1)), [Part::Missing(0..1)], "others are wanted more");
}

#[test]
fn an_idle_cache_keeps_only_wanted_blocks() {
    let mut cache = Cache::new(12 * MIB);
    fetch(&mut cache, shard(1), 0..BLOCKS);
    fetch(&mut cache, shard(2), 0..1);
    cache.read(shard(2), &(0..1));
    cache.rest();
    assert_eq!(cache.runs.len(), 2, "they were just read");
    cache.rest();
    assert_eq!(cache.parts(shard(1), &(0..1)), [Part::Missing(0..1)]);
    assert_eq!(cache.parts(shard(2), &(0..1)), [Part::Here(data(1))]);
    assert_eq!((cache.recent.bytes, cache.runs.len()), (0, 1));
}

/// A program that reads a file of its own from the beginning to the end, 128 KiB at a time.
struct Reader {
    file: u64,
    at: u64,
    ahead: ReadAhead,
    calls: u64,
    bytes: u64,
}

impl Reader {
    fn new(file: u64) -> Self {
        Self { file, at: 0, ahead: ReadAhead::default(), calls: 0, bytes: 0 }
    }

    fn step(&mut self, cache: &mut Cache, size: u64) {
        let block = |offset: u64| u32::try_from(offset / u64::from(BLOCK)).expect("a short file");
        let range = self.at..self.at + (128 << 10);
        let fetch = self.ahead.read(&range, size, cache.capacity());
        if let Some(fetch) = fetch {
            let blocks = block(fetch.start)..block(fetch.end);
            while let Some(reserved) = cache.reserve(shard(self.file), &blocks) {
                self.called(reserved.end - reserved.start);
                cache.arrived(
                    shard(self.file),
                    reserved.start,
                    data(reserved.end - reserved.start),
                );
            }
        }
        let blocks = block(range.start)..block(range.end);
        for part in cache.parts(shard(self.file), &blocks) {
            if let Part::Missing(missing) = part {
                self.called(missing.end - missing.start);
                cache.arrived(shard(self.file), missing.start, data(missing.end - missing.start));
            }
        }
        cache.read(shard(self.file), &blocks);
        self.at = range.end;
    }

    fn called(&mut self, blocks: u32) {
        self.calls += 1;
        self.bytes += u64::from(blocks) * u64::from(BLOCK);
    }
}

/// So many programs read files of that size at the same time, in a cache that is smaller by far.
fn read_together(readers: u64, size: u64) -> Vec<Reader> {
    let mut cache = Cache::new(96 * MIB);
    let mut readers: Vec<Reader> = (0..readers).map(Reader::new).collect();
    for _ in 0..size / (128 << 10) {
        readers.iter_mut().for_each(|reader| reader.step(&mut cache, size));
    }
    readers
}

#[test]
fn each_byte_of_a_long_read_is_fetched_once() {
    for (count, size) in [(1, 1024), (2, 512), (10, 256)] {
        for reader in read_together(count, size * MIB) {
            let (calls, twice) = (reader.calls, reader.bytes - size * MIB);
            assert!(twice <= size * MIB / 50, "{count} readers: {twice} bytes too many");
            assert!(calls <= size * 112 / 100 + 10, "{count} readers: {calls} calls");
        }
    }
}

#[test]
fn a_slow_stream_beside_a_fast_one_reads_nothing_in_vain() {
    let (mut cache, size) = (Cache::new(96 * MIB), 2048 * MIB);
    let (mut fast, mut slow) = (Reader::new(1), Reader::new(2));
    for step in 0..size / (128 << 10) {
        fast.step(&mut cache, size);
        if step % 100 == 0 {
            slow.step(&mut cache, size);
        }
    }
    assert!(fast.bytes <= size + size / 50, "{}", fast.bytes);
    assert!(slow.bytes <= slow.at * 5 / 4 + MIB, "{} of {}", slow.bytes, slow.at);
}

#[test]
fn a_stream_does_not_evict_the_blocks_of_a_random_reader() {
    let (mut cache, size) = (Cache::new(96 * MIB), 1024 * MIB);
    let mut stream = Reader::new(1);
    let (mut random, mut missed) = (okapifs_protocol::codec::tests::Random(7), 0);
    for step in 0..size / (128 << 10) {
        stream.step(&mut cache, size);
        for _ in 0..10 {
            // 16 MiB of a database, a block at a time.
            let block = u32::try_from(random.u64() % 4096).expect("small");
            if cache.parts(shard(2), &(block..block + 1)) == [Part::Missing(block..block + 1)] {
                missed += u64::from(step > 2000);
                cache.arrived(shard(2), block, data(1));
            }
            cache.read(shard(2), &(block..block + 1));
        }
    }
    assert!(stream.bytes <= size + size / 50, "{}", stream.bytes);
    assert!(missed < 3000, "{missed} of 62,000");
}
