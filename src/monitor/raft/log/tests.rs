//! Tests of the log with a power cut at every sync, and with corruption.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::raft::tests::roomy;
use okapifs_protocol::wire::formats::{Format, check};
use okapifs_runtime::disk::DiskSpace;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;
use okapifs_runtime::sim::disk::SimDisk;

const SMALL: LogConfig = LogConfig { segment_bytes: 2048, cache_bytes: 1000 };

fn new_disk() -> SimDisk {
    SimDisk::new(1 << 40)
}

fn files_on(disk: &SimDisk) -> Arc<Files> {
    Arc::new(Files::on(Arc::new(disk.clone())))
}

fn open(disk: &SimDisk) -> Result<Log, LogError> {
    open_with(disk, roomy())
}

fn open_with(disk: &SimDisk, gauge: Arc<Gauge>) -> Result<Log, LogError> {
    let files = files_on(disk);
    Log::open_files(files.clone(), SMALL, Spare::at_once(files, SMALL.segment_bytes), gauge)
}

fn after_power_cut(disk: &SimDisk, seed: u64) -> SimDisk {
    let copy = disk.copy();
    copy.crash(seed);
    copy
}

fn at(index: u64, term: u64) -> Position {
    Position { term, index }
}

fn entry(index: u64, term: u64) -> Record {
    let length = (index * 37 + term * 11) % 300;
    let body = (0..length).map(|byte| (byte * index + term) as u8 | 1);
    Record { position: at(index, term), body: body.collect::<Vec<_>>().into() }
}

fn entries(range: Range<u64>, term: u64) -> Vec<Record> {
    range.map(|index| entry(index, term)).collect()
}

/// Submits a job, and returns a receiver that reports when the job is durable.
fn ask(ask: impl FnOnce(Done)) -> Receiver<io::Result<()>> {
    let (done, waiting) = mpsc::channel();
    // The test may have dropped the receiver already.
    ask(Box::new(move |result| drop(done.send(result))));
    waiting
}

fn append(log: &Log, records: Vec<Record>) -> io::Result<()> {
    ask(|done| log.append(records, done)).recv().unwrap()
}

fn all(log: &Log) -> Vec<Record> {
    log.read(0..u64::MAX).unwrap()
}

#[test]
fn entries_are_read_back_from_memory_and_from_disk() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    for first in (0..100).step_by(5) {
        append(&log, entries(first..first + 5, 1)).unwrap();
    }
    assert_eq!(log.last(), Some(at(99, 1)));
    assert_eq!(all(&log), entries(0..100, 1));
    assert_eq!(log.read(40..43).unwrap(), entries(40..43, 1));
    assert_eq!(log.cached(98..200), Some(entries(98..100, 1)));
    assert_eq!(log.cached(3..5), None, "memory is bounded");
    assert_eq!(log.cached(100..200), Some(Vec::new()));
    log.close();

    let log = open(&disk).unwrap();
    assert_eq!(all(&log), entries(0..100, 1));
    append(&log, entries(100..103, 2)).unwrap();
    assert_eq!(log.last(), Some(at(102, 2)));
    log.close();
    assert_eq!(all(&open(&disk).unwrap()).len(), 103);
}

#[test]
fn entries_can_be_read_before_they_are_durable_and_share_a_sync() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    // While the first callback blocks the writer thread, the other appends queue up.
    let (release, held) = mpsc::channel::<()>();
    log.append(
        entries(0..1, 1),
        Box::new(move |result| {
            result.unwrap();
            held.recv().unwrap();
        }),
    );
    let waiting: Vec<_> =
        (1..9).map(|index| ask(|done| log.append(entries(index..index + 1, 1), done))).collect();
    assert_eq!(all(&log), entries(0..9, 1));
    let before = disk.syncs();
    release.send(()).unwrap();
    for waiting in waiting {
        waiting.recv().unwrap().unwrap();
    }
    assert!(disk.syncs() - before <= 4, "8 entries of ~1 KiB took {} syncs", disk.syncs() - before);
}

#[test]
fn conflicting_entries_are_cut_off_and_stay_cut_off() {
    for first in [0, 1, 17, 30, 59, 60] {
        let disk = new_disk();
        let log = open(&disk).unwrap();
        append(&log, entries(0..60, 1)).unwrap();
        ask(|done| log.truncate(first, done)).recv().unwrap().unwrap();
        assert_eq!(all(&log), entries(0..first, 1));
        append(&log, entries(first..first + 20, 2)).unwrap();
        log.close();
        let expected = [entries(0..first, 1), entries(first..first + 20, 2)].concat();
        assert_eq!(all(&open(&disk).unwrap()), expected, "cut at {first}");
    }
}

#[test]
fn purged_entries_are_gone_and_their_segments_too() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    append(&log, entries(0..60, 1)).unwrap();
    let segments = |disk: &SimDisk| disk.files().len();
    let before = segments(&disk);
    let purgeable = log.purgeable(3000).unwrap();
    assert!((30..60).contains(&purgeable.index), "{purgeable:?}");
    ask(|done| log.purge(purgeable, done)).recv().unwrap().unwrap();
    let kept = purgeable.index + 1;
    assert_eq!(all(&log), entries(kept..60, 1));
    assert!(segments(&disk) < before);
    append(&log, entries(60..62, 1)).unwrap();
    log.close();

    let log = open(&disk).unwrap();
    assert_eq!(log.purged(), Some(purgeable));
    assert_eq!(all(&log), entries(kept..62, 1));
    assert_eq!(log.purgeable(1 << 30), None);
    // A snapshot from another member causes a purge beyond the end of the log.
    ask(|done| log.purge(at(500, 3), done)).recv().unwrap().unwrap();
    assert_eq!(log.last(), Some(at(500, 3)));
    append(&log, entries(501..503, 3)).unwrap();
    log.close();
    let log = open(&disk).unwrap();
    assert_eq!(log.purged(), Some(at(500, 3)));
    assert_eq!(all(&log), entries(501..503, 3));
}

#[test]
fn the_vote_and_the_commit_position_survive_a_power_cut() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    assert_eq!(log.vote(), None);
    let vote = |term| Vote { term, leader: 7, committed: term == 2 };
    ask(|done| log.save_vote(vote(1), done)).recv().unwrap().unwrap();
    append(&log, entries(0..5, 1)).unwrap();
    log.save_committed(Some(at(3, 1)));
    append(&log, entries(5..6, 1)).unwrap();
    ask(|done| log.save_vote(vote(2), done)).recv().unwrap().unwrap();
    ask(|done| log.purge(at(1, 1), done)).recv().unwrap().unwrap();
    for seed in 0..20 {
        let log = open(&after_power_cut(&disk, seed)).unwrap();
        assert_eq!(log.vote(), Some(vote(2)));
        assert_eq!(log.committed(), Some(at(3, 1)));
        assert_eq!(all(&log), entries(2..6, 1));
    }
}

#[test]
fn a_torn_write_leaves_no_commit_marker_beyond_the_last_entry() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    append(&log, entries(0..2, 1)).unwrap();
    log.save_committed(Some(at(7, 1)));
    disk.fail_after(1);
    append(&log, entries(2..8, 1)).expect_err("the entries are written, but not synced");
    for seed in 0..50 {
        let log = open(&after_power_cut(&disk, seed)).unwrap();
        assert!(log.committed() <= log.last(), "seed {seed}");
    }
}

/// A model of the log's guarantee: all acknowledged entries survive, and a prefix of the others.
#[derive(Default)]
struct Promised {
    /// The submitted entries, in order.
    asked: Vec<Record>,
    /// How many of them were acknowledged.
    acknowledged: usize,
    vote: Option<Vote>,
    asked_vote: Option<Vote>,
    purged: Option<u64>,
    asked_purged: Option<u64>,
}

impl Promised {
    fn check(&self, log: &Log, seed: u64) {
        let found = all(log);
        let purged = log.purged().map(|at| at.index);
        assert!(purged == self.purged || purged == self.asked_purged, "seed {seed}");
        let first = purged.map_or(0, |purged| purged as usize + 1);
        let end = first + found.len();
        assert!(end >= self.acknowledged, "seed {seed}: an acknowledged entry is lost");
        assert_eq!(found, self.asked[first..end], "seed {seed}");
        assert!(log.vote() == self.vote || log.vote() == self.asked_vote, "seed {seed}: the vote");
    }

    /// Everything that was loaded is now durable, even if it was never acknowledged.
    fn adopt(&mut self, log: &Log) {
        self.acknowledged = log.last().map_or(0, |last| last.index as usize + 1);
        self.asked.truncate(self.acknowledged);
        (self.vote, self.asked_vote) = (log.vote(), log.vote());
        self.purged = log.purged().map(|at| at.index);
        self.asked_purged = self.purged;
    }

    /// Removes the newer half of the entries. Returns false if that fails.
    fn truncate(&mut self, log: &Log) -> bool {
        let first = self.purged.map_or(0, |purged| purged as usize + 1).midpoint(self.acknowledged);
        self.acknowledged = first;
        let done = ask(|done| log.truncate(first as u64, done)).recv().unwrap();
        done.map(|()| self.asked.truncate(first)).is_ok()
    }

    /// Runs a random operation on the log. Returns false once the power is cut.
    fn step(&mut self, log: &Log, random: &SeededRandom) -> bool {
        match random.below(8) {
            0 => {
                let vote = Vote {
                    term: self.asked_vote.map_or(1, |vote| vote.term + 1),
                    leader: random.below(3),
                    committed: random.below(2) == 0,
                };
                self.asked_vote = Some(vote);
                let saved = ask(|done| log.save_vote(vote, done)).recv().unwrap().is_ok();
                if saved {
                    self.vote = Some(vote);
                }
                saved
            }
            1 if self.acknowledged > 0 => {
                let upto = random.below(self.acknowledged as u64);
                if Some(upto) <= self.purged {
                    return true;
                }
                self.asked_purged = Some(upto);
                let purged = ask(|done| log.purge(at(upto, 1), done)).recv().unwrap().is_ok();
                if purged {
                    self.purged = Some(upto);
                }
                purged
            }
            2 => {
                log.save_committed(self.asked.last().map(|record| record.position));
                true
            }
            _ => self.append(log, random),
        }
    }

    /// A few appends that may share a sync.
    fn append(&mut self, log: &Log, random: &SeededRandom) -> bool {
        let mut waiting = Vec::new();
        for _ in 0..=random.below(3) {
            let first = self.asked.len() as u64;
            let records = entries(first..first + 1 + random.below(6), 1);
            self.asked.extend(records.iter().cloned());
            waiting.push((self.asked.len(), ask(|done| log.append(records, done))));
        }
        for (upto, waiting) in waiting {
            if waiting.recv().unwrap().is_err() {
                return false;
            }
            self.acknowledged = upto;
        }
        true
    }
}

#[test]
fn acknowledged_entries_survive_a_power_cut_at_any_step() {
    for seed in 0..300 {
        let random = &SeededRandom::new(seed);
        let mut disk = new_disk();
        let mut promised = Promised::default();
        for _ in 0..4 {
            let log = open(&disk).unwrap();
            promised.check(&log, seed);
            promised.adopt(&log);

            disk.fail_after(random.below(100));
            while promised.step(&log, random) {}
            log.close();
            disk = match random.below(4) {
                0 => disk.copy(),
                _ => after_power_cut(&disk, random.u64()),
            };
        }
    }
}

/// Starts a log three times, and works with it until it fails. Returns false if that takes too few
/// calls to reach the failing one.
fn survives_failed_call(seed: u64, call: u64) -> bool {
    let (random, disk, mut promised) = (SeededRandom::new(seed), new_disk(), Promised::default());
    disk.fail_call(call);
    for _ in 0..3 {
        if let Ok(log) = open(&disk) {
            // The check reads a copy, so that the failing call is never its own.
            promised.check(&open(&disk.copy()).unwrap(), seed);
            promised.adopt(&log);
            if (0..8).all(|_| promised.step(&log, &random)) && promised.truncate(&log) {
                promised.append(&log, &random);
            }
            log.close();
        }
        for healthy in [disk.copy(), after_power_cut(&disk, call)] {
            let log = open(&healthy).unwrap_or_else(|error| panic!("call {call}: {error}"));
            promised.check(&log, seed);
        }
    }
    disk.take_failed_call()
}

#[test]
fn acknowledged_entries_and_votes_survive_whichever_call_fails() {
    for seed in 0..2 {
        let calls = (0..).take_while(|call| survives_failed_call(seed, *call)).count();
        assert!(calls > 100, "{calls}");
    }
}

#[test]
fn damage_to_acknowledged_entries_is_reported_and_not_truncated() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    for index in 0..40 {
        append(&log, entries(index..index + 1, 1)).unwrap();
    }
    log.close();
    let names: Vec<_> = disk.files();
    let newest = names.iter().rfind(|name| name.ends_with(".log")).unwrap();
    let mut told = 0;
    for name in names.iter().filter(|name| name.ends_with(".log")) {
        for byte in (0..files_on(&disk).read(name).unwrap().len()).step_by(7) {
            let damaged = disk.copy();
            damaged.flip(name, byte, 6);
            match open(&damaged) {
                Err(LogError::Damaged(what)) => {
                    assert!(what.contains(name.as_str()), "{what}");
                    told += 1;
                }
                Err(other) => panic!("{other}"),
                // The byte is either padding, or in the last record, which no later record proves
                // durable.
                Ok(log) => {
                    let left = all(&log).len();
                    assert!(
                        left == 40 || (left == 39 && name == newest),
                        "{left} after {name}:{byte}"
                    );
                }
            }
        }
    }
    assert!(told > 100, "{told}");
}

#[test]
fn a_disk_that_failed_once_is_not_trusted_again() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    append(&log, entries(0..3, 1)).unwrap();
    disk.fail_after(1);
    append(&log, entries(3..4, 1)).unwrap_err();
    disk.outlive();
    append(&log, entries(4..5, 1)).unwrap_err();
    ask(|done| log.truncate(2, done)).recv().unwrap().unwrap_err();
    log.close();
    append(&log, vec![Record { position: at(5, 1), body: Bytes::new() }]).unwrap_err();
}

#[test]
fn entries_lost_by_a_failed_sync_do_not_corrupt_the_reopened_log() {
    for (seed, is_full) in (0..60).flat_map(|seed| [(seed, false), (seed, true)]) {
        let random = &SeededRandom::new(seed);
        let disk = new_disk();
        let log = open(&disk).unwrap();
        let acknowledged = 1 + random.below(30);
        // This entry ends in zeros, just like a preallocated file.
        let zeros = Record { position: at(acknowledged, 1), body: Bytes::from_static(&[0; 9]) };
        let mut expected = entries(0..acknowledged, 1);
        expected.push(zeros);
        append(&log, expected.clone()).unwrap();
        let acknowledged = acknowledged + 1;
        disk.lose_next_sync();
        append(&log, entries(acknowledged..acknowledged + 3, 1)).unwrap_err();
        log.close();

        // The machine may crash at any point while the next process loads the log.
        let disk = disk.copy();
        disk.fail_after(seed / 2 % 10);
        drop(open(&disk));
        let disk = if seed % 2 == 0 { disk.copy() } else { after_power_cut(&disk, random.u64()) };
        disk.fill(is_full);
        let log = open(&disk).unwrap();
        disk.fill(false);
        let found = log.last().unwrap().index + 1;
        assert!(found >= acknowledged, "seed {seed}: an acknowledged entry is lost");
        append(&log, entries(found..found + 3, 1)).unwrap();
        append(&log, entries(found + 3..found + 5, 1)).unwrap();
        log.close();
        let log = open(&after_power_cut(&disk, random.u64())).unwrap();
        expected.extend(entries(acknowledged..found + 5, 1));
        assert_eq!(all(&log), expected, "seed {seed}");
    }
}

#[test]
fn another_version_and_a_missing_segment_are_told() {
    let dir = tempfile::tempdir().unwrap();
    let log = Log::open(dir.path(), SMALL, roomy()).unwrap();
    append(&log, entries(0..60, 1)).unwrap();
    log.close();
    let mut names: Vec<_> =
        std::fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path()).collect();
    names.sort();
    let bytes = std::fs::read(&names[1]).unwrap();
    std::fs::remove_file(&names[1]).unwrap();
    let error = Log::open(dir.path(), SMALL, roomy()).err().unwrap().to_string();
    assert!(error.contains("are missing before"), "{error}");
    let mut newer = bytes.clone();
    newer[8] = 2;
    std::fs::write(&names[1], newer).unwrap();
    let error = Log::open(dir.path(), SMALL, roomy()).err().unwrap().to_string();
    assert!(error.contains("version 2"), "{error}");
    std::fs::write(&names[1], bytes).unwrap();
    assert_eq!(all(&Log::open(dir.path(), SMALL, roomy()).unwrap()), entries(0..60, 1));
}

#[test]
fn a_segment_that_was_laid_out_ahead_is_filled_before_and_after_a_restart() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    let newest = |disk: &SimDisk| files_on(disk).read(&name_of_newest(disk)).unwrap();
    let ends_with_zeros = |bytes: &[u8]| bytes.ends_with(&[0; 512]);
    let mut end = 0;
    // The first segment grows as it is written, while the second is preallocated.
    while disk.files().iter().filter(|name| name.ends_with(".log")).count() < 2 {
        append(&log, entries(end..end + 1, 1)).unwrap();
        end += 1;
    }
    assert_eq!(newest(&disk).len() as u64, SMALL.segment_bytes);
    assert!(ends_with_zeros(&newest(&disk)));
    log.close();

    for _ in 0..3 {
        let log = open(&disk).unwrap();
        assert_eq!(newest(&disk).len() as u64, SMALL.segment_bytes, "the zeros were cut off");
        assert_eq!(all(&log), entries(0..end, 1));
        append(&log, entries(end..end + 1, 1)).unwrap();
        end += 1;
        log.close();
    }
    // Non-zero bytes after the last record are truncated, so that later records cannot run into
    // them.
    let torn = disk.copy();
    torn.flip(&name_of_newest(&torn), SMALL.segment_bytes as usize - 8, 6);
    let log = open(&torn).unwrap();
    assert!((newest(&torn).len() as u64) < SMALL.segment_bytes);
    assert_eq!(all(&log), entries(0..end, 1));
}

fn name_of_newest(disk: &SimDisk) -> String {
    let names = disk.files();
    names.into_iter().rfind(|name| name.ends_with(".log")).unwrap()
}

/// Just long enough for the writer thread to attempt a job.
const A_MOMENT: Duration = Duration::from_millis(300);

#[test]
fn a_write_without_room_is_done_again_when_there_is_some() {
    for first in [0, 3, 40] {
        let disk = new_disk();
        let log = open(&disk).unwrap();
        append(&log, entries(0..first, 1)).unwrap();
        disk.fill(true);
        let appended = ask(|done| log.append(entries(first..first + 20, 1), done));
        let vote = Vote { term: 9, leader: 1, committed: false };
        let voted = ask(|done| log.save_vote(vote, done));
        appended.recv_timeout(A_MOMENT).expect_err("it waits");
        disk.fill(false);
        appended.recv().unwrap().unwrap();
        voted.recv().unwrap().unwrap();
        append(&log, entries(first + 20..first + 25, 1)).unwrap();
        let disk = after_power_cut(&disk, first);
        let again = open(&disk).unwrap();
        assert_eq!(all(&again), entries(0..first + 25, 1));
        assert_eq!(again.vote(), Some(vote));
    }
}

#[test]
fn a_purge_that_waited_for_space_removes_its_segments() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    append(&log, entries(0..100, 1)).unwrap();
    disk.fill(true);
    let purged = ask(|done| log.purge(at(90, 1), done));
    purged.recv_timeout(A_MOMENT).expect_err("it waits");
    disk.fill(false);
    purged.recv().unwrap().unwrap();
    assert!(!disk.files().contains(&segment_name(0)));
}

#[test]
fn the_last_of_a_disk_is_not_touched() {
    let disk = new_disk();
    let free = Arc::new(AtomicU64::new(1));
    let measured = Arc::clone(&free);
    let gauge = Gauge::new(move || {
        Ok(DiskSpace { total_bytes: 6400, free_bytes: measured.load(Ordering::Relaxed) })
    });
    let log = open_with(&disk, Arc::new(gauge)).unwrap();
    let before = disk.syncs();
    let appended = ask(|done| log.append(entries(0..3, 1), done));
    appended.recv_timeout(A_MOMENT).expect_err("it waits");
    assert_eq!(disk.syncs(), before);
    free.store(6400, Ordering::Relaxed);
    appended.recv().unwrap().unwrap();
}

#[test]
fn a_log_that_waits_for_room_can_be_closed() {
    let disk = new_disk();
    let log = open(&disk).unwrap();
    disk.fill(true);
    let appended = ask(|done| log.append(entries(0..3, 1), done));
    log.close();
    appended.recv().unwrap().expect_err("it was never written");
}

#[test]
fn formats_of_the_log_are_those_of_their_level() {
    let mut bytes = record::segment_head(7);
    record::write_entry(&mut bytes, &entry(7, 3), 5);
    record::write_committed(&mut bytes, at(7, 3), 6);
    let found = [("a segment with its records", Format::Bytes(bytes))];
    check("monitor/raft/log/formats.table", &found);
}
