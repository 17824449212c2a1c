//! Phases in which two users on each of two mounts race on one file.
//!
//! No call may wait for a timeout, or fail in a way that it could not on a local disk. The seed
//! draws the sizes, the open modes and the pauses.

use std::fs::{self, File, Permissions};
use std::io::{ErrorKind, Read, Write};
use std::os::unix::fs::{FileExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Barrier;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use rustix::fs::{FlockOperation, Mode, flock};
use rustix::io::Errno;

use super::calls::{USER, as_user};
use super::story::isolate_thread;
use crate::common::files::Random;
use crate::common::has_linux;
use crate::common::mounts::count;
use crate::posix::calls::Mapping;

const PAGE: usize = 4096;
const WORKERS: usize = 4;
/// The leader has handled a close after this time, and has freed the file if no mount keeps it.
const FREED_AFTER: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Phase {
    UnalignedWrites,
    LockFile,
    MappedRows,
    FollowedLog,
}

/// One of the threads of a phase.
struct Worker<'a> {
    index: usize,
    /// The contended file, on this thread's mount.
    path: &'a Path,
    random: Random,
}

impl Phase {
    pub(crate) const ALL: [Self; 4] =
        [Self::UnalignedWrites, Self::LockFile, Self::MappedRows, Self::FollowedLog];

    /// Runs the phase on a new name, which has one path on each mount. All users must be able to
    /// write in its directory. Returns the content that the file must have from now on.
    pub(crate) fn run(self, paths: &[PathBuf; 2], random: &mut Random) -> Vec<u8> {
        create(&paths[0]);
        match self {
            Self::UnalignedWrites => write_unaligned_ranges(paths, random),
            Self::LockFile => take_turns_at_a_lock_file(paths, random),
            Self::MappedRows => fill_mapped_rows(paths, random),
            Self::FollowedLog => follow_a_log(paths, random),
        }
    }
}

fn write_unaligned_ranges(paths: &[PathBuf; 2], random: &mut Random) -> Vec<u8> {
    const ROUNDS: usize = 8;

    let (before, piece) = (page_timeouts(paths), 1 + random.below(40_000) as usize);
    let (content, start) = (random.bytes(piece * WORKERS * ROUNDS), Barrier::new(WORKERS));
    race(paths, random, |worker| {
        let reads = worker.random.below(4) > 0;
        let file = File::options().read(reads).write(true).open(worker.path);
        start.wait();
        let file = file.expect("opened");
        for (number, data) in content.chunks(piece).enumerate().skip(worker.index).step_by(WORKERS)
        {
            let (at, mut stored) = ((number * piece) as u64, vec![0; piece]);
            file.write_all_at(data, at).expect("written");
            if reads && worker.random.below(3) == 0 {
                file.read_exact_at(&mut stored, at).expect("read");
                assert!(stored == data, "the piece at {at} differs");
            }
            worker.pause();
        }
        file.sync_all().expect("synced");
    });
    assert_eq!(page_timeouts(paths), before, "a recall has waited for pages until its timeout");
    content
}

fn take_turns_at_a_lock_file(paths: &[PathBuf; 2], random: &mut Random) -> Vec<u8> {
    race(paths, random, |worker| {
        let mut kept = Vec::new();
        for _ in 0..20 {
            worker.pause();
            let mut options = File::options();
            options.read(true).write(true).create(true).truncate(worker.random.below(2) == 0);
            let file = match options.mode(0o666).open(worker.path) {
                Err(error) if error.kind() == ErrorKind::StaleNetworkFileHandle => {
                    assert!(!has_linux([6, 18]), "open: {error}");
                    continue;
                }
                opened => opened.expect("created or opened"),
            };
            let locked = flock(&file, FlockOperation::NonBlockingLockExclusive);
            assert!(matches!(locked, Ok(()) | Err(Errno::AGAIN)), "flock: {locked:?}");
            if locked.is_ok() {
                let removed = rustix::fs::unlink(worker.path);
                assert!(matches!(removed, Ok(()) | Err(Errno::NOENT)), "unlink: {removed:?}");
                flock(&file, FlockOperation::Unlock).expect("unlocked");
            }
            kept.extend((worker.random.below(4) == 0).then_some(file));
        }
        thread::sleep(FREED_AFTER);
        kept.iter().try_for_each(File::sync_all).expect("an open file outlives its name");
    });
    create(&paths[0]);
    Vec::new()
}

/// The workers own the rows in turn, so most pages have several writers.
fn fill_mapped_rows(paths: &[PathBuf; 2], random: &mut Random) -> Vec<u8> {
    let (before, row) = (page_timeouts(paths), random.one_of(&[1, 100, PAGE, 6000]));
    let (content, locks) = (random.bytes(20 * PAGE + 100), random.below(2) == 0);
    fs::write(&paths[0], random.bytes(content.len())).expect("written");
    race(paths, random, |worker| {
        let file = File::options().read(true).write(true).open(worker.path).expect("opened");
        let mapping = Mapping::of(&file, content.len(), libc::MAP_SHARED).expect("mapped");
        let lock = |operation| locks.then(|| flock(&file, operation).expect("locked or unlocked"));
        let rows =
            Vec::from_iter(content.chunks(row).enumerate().skip(worker.index).step_by(WORKERS));
        for batch in rows.chunks(rows.len().div_ceil(5)) {
            lock(FlockOperation::LockExclusive);
            batch.iter().for_each(|(number, data)| mapping.write(number * row, data));
            lock(FlockOperation::Unlock);
            if worker.random.below(2) == 0 {
                mapping.sync().expect("synced");
            }
            worker.pause();
        }
        mapping.sync().expect("synced");
    });
    assert_eq!(page_timeouts(paths), before, "a recall has waited for pages until its timeout");
    content
}

/// One worker on each mount appends, and the other calls `stat` and reads.
fn follow_a_log(paths: &[PathBuf; 2], random: &mut Random) -> Vec<u8> {
    const LINES: usize = 30;
    let _open = paths.each_ref().map(|path| File::open(path).expect("opened"));
    fs::set_permissions(&paths[1], Permissions::from_mode(0o667)).expect("changed");
    let line = vec![b'x'; 1 + random.below(300) as usize];
    let (start, appending) = (Barrier::new(WORKERS), AtomicUsize::new(2));
    race(paths, random, |worker| {
        let appends = worker.index < 2;
        let file = File::options().read(!appends).append(appends).open(worker.path);
        start.wait();
        if appends {
            let appended = file.and_then(|mut file| {
                (0..LINES).try_for_each(|_| file.write_all(&line).inspect(|()| worker.pause()))?;
                file.sync_all()
            });
            appending.fetch_sub(1, Ordering::SeqCst);
            return appended.expect("appended");
        }
        let (mut file, mut log, mut is_complete) = (file.expect("opened"), Vec::new(), false);
        while !is_complete {
            is_complete = appending.load(Ordering::SeqCst) == 0;
            fs::metadata(worker.path).and_then(|_| file.read_to_end(&mut log)).expect("read");
            worker.pause();
        }
        assert!(log == line.repeat(2 * LINES), "the follower has read {log:?}");
    });
    line.repeat(2 * LINES)
}

fn page_timeouts(paths: &[PathBuf; 2]) -> [u64; 2] {
    paths.each_ref().map(|path| count(path.parent().expect("made"), "page_timeouts "))
}

fn create(path: &Path) -> File {
    let file = File::create(path).expect("created");
    file.set_permissions(Permissions::from_mode(0o666)).expect("changed");
    file
}

/// Runs `work` as both users on both mounts at the same time.
fn race(paths: &[PathBuf; 2], random: &mut Random, work: impl Fn(&mut Worker<'_>) + Sync) {
    thread::scope(|scope| {
        for index in 0..WORKERS {
            let (random, work) = (Random::scrambled(random.next()), &work);
            scope.spawn(move || {
                isolate_thread();
                rustix::process::umask(Mode::empty());
                let mut worker = Worker { index, path: &paths[index % 2], random };
                as_user([0, USER][index / 2], || work(&mut worker));
            });
        }
    });
}

impl Worker<'_> {
    fn pause(&mut self) {
        thread::sleep(Duration::from_micros(self.random.one_of(&[0, 200, 2000, 10_000])));
    }
}
