//! An in-memory disk that simulates crashes.
//!
//! It keeps two copies of everything: the state that running programs see, and the state on the
//! medium. A sync copies the first to the second. [`SimDisk::crash`] simulates a power cut, in
//! which a seeded random choice decides whether each unsynced change reached the medium. A long
//! write may survive in part (by sector, in any order), a file may end anywhere between its old and
//! new length, and a new file whose data was never synced may be empty. Afterwards programs see the
//! state on the medium, and handles from before the crash return errors.
//!
//! [`SimDisk::fail_after`] makes the disk fail after a given number of changes or syncs, even in
//! the middle of a call, so that a test can crash at each point in turn. [`SimDisk::outlive`]
//! simulates that only the process died at that point. [`SimDisk::set_errors`] and
//! [`SimDisk::fail_call`] make calls fail while the process lives on.

mod space;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::disk_errors::{Call, DiskErrors};
use crate::disk::{Access, DirItem, Disk, DiskFile, DiskSpace};

const SECTOR: usize = 512;
const PAGE: usize = 4096;

/// A disk in memory. Clones are the same disk.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
}

#[derive(Clone)]
struct State {
    files: BTreeMap<u64, Contents>,
    next_file: u64,
    /// The names that programs see. Each path maps to a file number, or to `None` for a directory.
    names: BTreeMap<String, Option<u64>>,
    /// The names that are stored on the medium.
    durable_names: BTreeMap<String, Option<u64>>,
    /// Changes of names since the last sync of their directory, in order.
    name_changes: Vec<NameChange>,
    generation: u64,
    steps_left: Option<u64>,
    steps: u64,
    syncs: u64,
    opens: u64,
    bytes_read: u64,
    /// The number of reading calls so far, and the numbers of those that fail.
    reads: u64,
    failing_reads: Range<u64>,
    /// The number of calls of any kind so far, and the number of one that fails.
    calls: u64,
    failing_call: Option<u64>,
    errors: Option<DiskErrors>,
    /// The number of syncs of files and directories so far.
    flushes: u64,
    /// The largest number of files and directories.
    inodes_max: Option<u64>,
    is_sync_lost: bool,
    /// The unreadable directories, each with the errno that it returns.
    bad_dirs: BTreeMap<String, i32>,
    capacity: u64,
    /// The capacity once another program has released its space.
    unfilled_capacity: u64,
    /// The bytes of deleted shards, while the disk retains them.
    retained: Option<u64>,
}

#[derive(Clone, Default)]
struct Contents {
    seen: Vec<u8>,
    durable: Vec<u8>,
    /// Bytes that are allocated, written or not.
    preallocate: usize,
    /// The numbers of the pages that were punched out.
    holes: BTreeSet<usize>,
    /// Changes since the last sync, in order.
    writes: Vec<Write>,
    /// The offsets of bytes that can no longer be read.
    bad: Vec<usize>,
    /// If the inode is damaged, the errno for opening, renaming or removing the file.
    bad_inode: Option<i32>,
    /// The page cache has the file.
    is_cached: bool,
}

#[derive(Clone)]
enum Write {
    Bytes { offset: usize, bytes: Vec<u8> },
    Length(usize),
}

/// An atomic change to the names in one directory.
#[derive(Clone)]
struct NameChange {
    dir: String,
    removed: Option<String>,
    added: Option<(String, Option<u64>)>,
}

impl SimDisk {
    /// Creates an empty disk that holds `capacity` bytes.
    pub fn new(capacity: u64) -> Self {
        let root = BTreeMap::from([(String::new(), None)]);
        Self {
            state: Arc::new(Mutex::new(State {
                files: BTreeMap::new(),
                next_file: 1,
                names: root.clone(),
                durable_names: root,
                name_changes: Vec::new(),
                generation: 0,
                steps_left: None,
                steps: 0,
                syncs: 0,
                opens: 0,
                bytes_read: 0,
                reads: 0,
                failing_reads: 0..0,
                calls: 0,
                failing_call: None,
                errors: None,
                flushes: 0,
                inodes_max: None,
                is_sync_lost: false,
                bad_dirs: BTreeMap::new(),
                capacity,
                unfilled_capacity: 1 << 40,
                retained: None,
            })),
        }
    }

    /// A power cut. The seed decides which unsynced changes survive.
    pub fn crash(&self, seed: u64) {
        let mut state = self.state.lock();
        let mut dice = Dice(seed);
        let state = &mut *state;
        for change in std::mem::take(&mut state.name_changes) {
            if dice.throw() {
                change.apply(&mut state.durable_names);
            }
        }
        for contents in state.files.values_mut() {
            contents.crash(&mut dice);
        }
        let named: Vec<u64> = state.durable_names.values().flatten().copied().collect();
        state.files.retain(|file, _| named.contains(file));
        state.names = state.durable_names.clone();
        state.generation += 1;
        state.steps_left = None;
    }

    /// Allows `steps` more changes or syncs, and fails all later ones until the disk is crashed.
    pub fn fail_after(&self, steps: u64) {
        self.state.lock().steps_left = Some(steps);
    }

    /// Runs `work` while the reading calls with these numbers, counted from 0, fail with EIO. They
    /// are `open`, `length`, `inode`, `read`, and `list` of a directory that has entries. Returns
    /// `None` if `work` made too few calls for any to fail.
    #[cfg(any(test, feature = "testing"))]
    pub fn with_failing_reads<T>(&self, calls: Range<u64>, work: impl FnOnce() -> T) -> Option<T> {
        self.state.lock().reads = 0;
        self.state.lock().failing_reads = calls;
        let outcome = work();
        let mut state = self.state.lock();
        (std::mem::take(&mut state.failing_reads).start < state.reads).then_some(outcome)
    }

    /// Makes one call of any kind fail with EIO: the one after the next `skipped` calls. A sync that
    /// fails loses its writes, as with [`Self::lose_next_sync`].
    pub fn fail_call(&self, skipped: u64) {
        let mut state = self.state.lock();
        state.failing_call = Some(state.calls + skipped);
    }

    /// Cancels [`Self::fail_call`]. Returns true if that call has failed already.
    pub fn take_failed_call(&self) -> bool {
        let mut state = self.state.lock();
        state.failing_call.take().is_some_and(|call| call < state.calls)
    }

    /// Makes these calls fail with EIO from now on, or none.
    pub fn set_errors(&self, errors: Option<DiskErrors>) {
        self.state.lock().errors = errors;
    }

    /// Returns the value of [`Self::set_errors`].
    pub fn errors(&self) -> Option<DiskErrors> {
        self.state.lock().errors
    }

    /// Makes the next read of each file go to the medium.
    pub fn drop_caches(&self) {
        self.state.lock().files.values_mut().for_each(|file| file.is_cached = false);
    }

    /// Leaves this many free inodes, or lifts the limit.
    pub fn limit_inodes(&self, free: Option<u64>) {
        let mut state = self.state.lock();
        state.inodes_max = free.map(|free| state.names.len() as u64 + free);
    }

    /// How many syncs of files and directories there were since the disk was made.
    pub fn flushes(&self) -> u64 {
        self.state.lock().flushes
    }

    /// Simulates that only the process died. The next process sees all changes, synced or not.
    pub fn outlive(&self) {
        self.state.lock().steps_left = None;
    }

    /// How many changes and syncs there were since the disk was made.
    pub fn steps(&self) -> u64 {
        self.state.lock().steps
    }

    /// How many syncs of files there were since the disk was made.
    #[cfg(any(test, feature = "testing"))]
    pub fn syncs(&self) -> u64 {
        self.state.lock().syncs
    }

    /// How many attempts to open a file there were since the disk was made.
    #[cfg(any(test, feature = "testing"))]
    pub fn opens(&self) -> u64 {
        self.state.lock().opens
    }

    /// How many bytes were read since the disk was made.
    #[cfg(any(test, feature = "testing"))]
    pub fn bytes_read(&self) -> u64 {
        self.state.lock().bytes_read
    }

    /// Returns the path of a file that contains this text.
    #[cfg(any(test, feature = "testing"))]
    pub fn find(&self, text: &str) -> Option<String> {
        let state = self.state.lock();
        let has_text = |file: u64| String::from_utf8_lossy(&state.files[&file].seen).contains(text);
        state
            .names
            .iter()
            .find(|(_, file)| file.is_some_and(has_text))
            .map(|(path, _)| path.clone())
    }

    /// Calls `find` with the path and the synced bytes of each file whose name is synced, in the
    /// order of their paths, until it returns a value.
    #[cfg(any(test, feature = "testing"))]
    pub fn find_durable<T>(&self, mut find: impl FnMut(&str, &[u8]) -> Option<T>) -> Option<T> {
        let state = self.state.lock();
        state
            .durable_names
            .iter()
            .find_map(|(path, file)| find(path, &state.files[&(*file)?].durable))
    }

    /// Returns an independent disk with the same contents and unsynced changes, which does not
    /// fail.
    #[cfg(any(test, feature = "testing"))]
    pub fn copy(&self) -> Self {
        let state = State {
            steps_left: None,
            failing_call: None,
            errors: None,
            ..self.state.lock().clone()
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// Silently flips one bit of a file, both in the cache and on the medium, to simulate bit rot.
    ///
    /// # Panics
    ///
    /// Panics if the file does not exist or is too short.
    pub fn flip(&self, path: &str, byte: usize, bit: u32) {
        let mut state = self.state.lock();
        let file = state.names[path].expect("a file");
        let contents = state.files.get_mut(&file).expect("its contents");
        contents.seen[byte] ^= 1 << bit;
        if let Some(durable) = contents.durable.get_mut(byte) {
            *durable ^= 1 << bit;
        }
    }

    /// Flips bits at random in the files of 4 KiB or more. Most are near the start of a file,
    /// because the rest of it may be unused.
    #[cfg(any(test, feature = "testing"))]
    pub fn rot(&self, random: &impl crate::random::Random, bits: usize) {
        let length = |path: &String| {
            let state = self.state.lock();
            state.files[&state.names[path].expect("a file")].seen.len() as u64
        };
        let files = Vec::from_iter(self.files().into_iter().filter(|path| length(path) >= 4096));
        for _ in 0..bits * files.len().min(1) {
            let path = &files[random.below(files.len() as u64) as usize];
            let byte = random.below(length(path).min(4096 << random.below(10)));
            self.flip(path, byte as usize, random.below(8) as u32);
        }
    }

    /// Damages a file's inode, so that opening, renaming, removing or replacing the file fails with
    /// `errno`.
    ///
    /// # Panics
    ///
    /// When there is no such file.
    pub fn break_inode(&self, path: &str, errno: i32) {
        let mut state = self.state.lock();
        let file = state.names[path].expect("a file");
        state.files.get_mut(&file).expect("its contents").bad_inode = Some(errno);
    }

    /// Makes a directory and the files in it unreadable.
    pub fn break_dir(&self, path: &str, errno: i32) {
        self.state.lock().bad_dirs.insert(path.to_owned(), errno);
    }

    /// Makes every read fail that includes this byte of the file.
    ///
    /// # Panics
    ///
    /// When there is no such file.
    pub fn break_sector(&self, path: &str, byte: usize) {
        let mut state = self.state.lock();
        let file = state.names[path].expect("a file");
        state.files.get_mut(&file).expect("its contents").bad.push(byte);
    }

    /// Makes all sectors, inodes and directories readable again, as if a loose cable had been
    /// fixed.
    pub fn mend(&self) {
        let mut state = self.state.lock();
        state.bad_dirs.clear();
        for file in state.files.values_mut() {
            file.bad.clear();
            file.bad_inode = None;
        }
    }

    /// Makes the next file sync fail as it does on Linux: the written data stays readable until a
    /// crash, but later syncs do not store it.
    pub fn lose_next_sync(&self) {
        self.state.lock().is_sync_lost = true;
    }

    /// All files, by path.
    pub fn files(&self) -> Vec<String> {
        let state = self.state.lock();
        let files = state.names.iter().filter(|(_, file)| file.is_some());
        files.map(|(path, _)| path.clone()).collect()
    }
}

impl State {
    /// Counts a call, and fails if `fail_call` or `set_errors` has chosen it.
    fn call(&mut self, call: Call) -> io::Result<()> {
        let fails = self.failing_call == Some(self.calls)
            || self.errors.is_some_and(|errors| errors.fails(call, Dice(self.calls).next()));
        self.calls += 1;
        if fails { Err(io::Error::from_raw_os_error(libc::EIO)) } else { Ok(()) }
    }

    fn free_inodes(&self) -> Option<u64> {
        self.inodes_max.map(|max| max.saturating_sub(self.names.len() as u64))
    }

    fn require_inode(&self) -> io::Result<()> {
        match self.free_inodes() {
            Some(0) => Err(io::Error::from_raw_os_error(libc::ENOSPC)),
            _ => Ok(()),
        }
    }

    /// Counts a change or sync, and fails if the limit set by `fail_after` has been reached.
    fn step(&mut self) -> io::Result<()> {
        self.steps += 1;
        match &mut self.steps_left {
            None => {}
            Some(0) => return Err(io::Error::other("the simulated disk died")),
            Some(left) => *left -= 1,
        }
        self.call(Call::Change)
    }

    /// Counts a reading call, and fails if `with_failing_reads` has chosen it.
    fn count_read(&mut self, call: Call) -> io::Result<()> {
        let fails = self.failing_reads.contains(&self.reads);
        self.reads += 1;
        if fails { Err(io::Error::from_raw_os_error(libc::EIO)) } else { self.call(call) }
    }

    fn change(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    fn file(&self, path: &str) -> io::Result<u64> {
        self.check_dir(parent(path))?;
        let found = self.names.get(path).copied().flatten();
        let file = found.ok_or_else(|| io::Error::from(io::ErrorKind::NotFound))?;
        self.files[&file]
            .bad_inode
            .map_or(Ok(file), |errno| Err(io::Error::from_raw_os_error(errno)))
    }

    fn check_dir(&self, dir: &str) -> io::Result<()> {
        self.bad_dirs.get(dir).map_or(Ok(()), |errno| Err(io::Error::from_raw_os_error(*errno)))
    }

    fn require_parent(&self, path: &str) -> io::Result<()> {
        self.check_dir(parent(path))?;
        match self.names.get(parent(path)) {
            Some(None) => Ok(()),
            _ => Err(io::ErrorKind::NotFound.into()),
        }
    }
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, Option<u64>>) {
        if let Some(removed) = &self.removed {
            names.remove(removed);
        }
        if let Some((added, file)) = &self.added {
            names.insert(added.clone(), *file);
        }
    }
}

impl Contents {
    fn sync(&mut self) {
        for write in std::mem::take(&mut self.writes) {
            match write {
                Write::Length(length) => resize(&mut self.durable, length),
                Write::Bytes { offset, bytes } => put(&mut self.durable, offset, &bytes),
            }
        }
    }

    fn crash(&mut self, dice: &mut Dice) {
        for write in std::mem::take(&mut self.writes) {
            match write {
                Write::Length(length) if dice.throw() => resize(&mut self.durable, length),
                Write::Length(_) => {}
                Write::Bytes { offset, bytes } => self.tear(offset, &bytes, dice),
            }
        }
        self.seen = self.durable.clone();
        self.trim_holes();
        self.is_cached = false;
    }

    /// Stores a random subset of a write's sectors on the medium.
    fn tear(&mut self, offset: usize, bytes: &[u8], dice: &mut Dice) {
        if dice.throw() {
            return;
        }
        let mut at = offset;
        while at < offset + bytes.len() {
            let end = ((at / SECTOR + 1) * SECTOR).min(offset + bytes.len());
            if dice.throw() {
                put(&mut self.durable, at, &bytes[at - offset..end - offset]);
            }
            at = end;
        }
    }
}

/// Seeded coin flips (splitmix64).
struct Dice(u64);

impl Dice {
    fn throw(&mut self) -> bool {
        self.next() & 1 == 1
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }
}

/// Like `Vec::resize`, which sets one byte at a time in an unoptimized build.
fn resize(file: &mut Vec<u8>, length: usize) {
    file.truncate(length);
    file.extend_from_slice(&vec![0; length - file.len()]);
}

fn put(file: &mut Vec<u8>, offset: usize, bytes: &[u8]) {
    let end = offset + bytes.len();
    if file.len() < end {
        resize(file, end);
    }
    file[offset..end].copy_from_slice(bytes);
}

fn parent(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(parent, _)| parent)
}

impl Disk for SimDisk {
    fn make_dir(&self, dir: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.require_parent(dir)?;
        if !state.names.contains_key(dir) {
            state.require_inode()?;
            state.step()?;
            state.change(NameChange {
                dir: parent(dir).into(),
                removed: None,
                added: Some((dir.into(), None)),
            });
        }
        Ok(())
    }

    fn list(&self, dir: &str) -> io::Result<Vec<DirItem>> {
        let mut state = self.state.lock();
        state.check_dir(dir)?;
        if state.names.get(dir) != Some(&None) {
            return Err(io::ErrorKind::NotFound.into());
        }
        let prefix = if dir.is_empty() { String::new() } else { format!("{dir}/") };
        let inside = state
            .names
            .range(prefix.clone()..)
            .take_while(|(path, _)| path.starts_with(&prefix))
            .filter(|(path, _)| !path.is_empty() && parent(path) == dir);
        let items: Vec<DirItem> = inside
            .map(|(path, file)| DirItem {
                name: path.rsplit('/').next().unwrap_or(path).to_owned(),
                is_dir: file.is_none(),
                inode: file.unwrap_or(0),
            })
            .collect();
        if !items.is_empty() {
            state.count_read(Call::Read)?;
        }
        Ok(items)
    }

    fn create(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.require_parent(path)?;
        state.step()?;
        if state.names.contains_key(path) {
            let file = state.file(path)?;
            let contents = state.files.get_mut(&file).expect("named files exist");
            contents.seen.clear();
            contents.holes.clear();
            contents.preallocate = 0;
            contents.writes.push(Write::Length(0));
        } else {
            state.require_inode()?;
            let file = state.next_file;
            state.next_file += 1;
            state.files.insert(file, Contents::default());
            state.change(NameChange {
                dir: parent(path).into(),
                removed: None,
                added: Some((path.into(), Some(file))),
            });
        }
        drop(state);
        self.open(path, access)
    }

    fn open(&self, path: &str, access: Access) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.state.lock();
        state.opens += 1;
        state.count_read(Call::Cached)?;
        Ok(Arc::new(Handle {
            disk: self.clone(),
            file: state.file(path)?,
            generation: state.generation,
            access,
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        let file = state.file(from)?;
        state.require_parent(to)?;
        if state.names.contains_key(to) {
            state.file(to)?;
        }
        state.step()?;
        state.change(NameChange {
            dir: parent(to).into(),
            removed: Some(from.into()),
            added: Some((to.into(), Some(file))),
        });
        Ok(())
    }

    fn remove(&self, path: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        let file = state.file(path)?;
        state.step()?;
        if path.ends_with(".shard") || path.ends_with(".pack") {
            let bytes = state.files[&file].allocated();
            state.note_deleted(bytes);
        }
        state.change(NameChange {
            dir: parent(path).into(),
            removed: Some(path.into()),
            added: None,
        });
        Ok(())
    }

    fn sync_dir(&self, dir: &str) -> io::Result<()> {
        let mut state = self.state.lock();
        state.check_dir(dir)?;
        state.step()?;
        state.flushes += 1;
        let (synced, rest) = std::mem::take(&mut state.name_changes)
            .into_iter()
            .partition(|change| change.dir == dir);
        state.name_changes = rest;
        let synced: Vec<NameChange> = synced;
        for change in synced {
            change.apply(&mut state.durable_names);
        }
        Ok(())
    }

    fn free_inodes(&self) -> io::Result<Option<u64>> {
        let mut state = self.state.lock();
        state.call(Call::Cached)?;
        Ok(state.free_inodes())
    }

    fn space(&self) -> io::Result<DiskSpace> {
        let mut state = self.state.lock();
        state.call(Call::Cached)?;
        Ok(state.space())
    }
}

struct Handle {
    disk: SimDisk,
    file: u64,
    generation: u64,
    access: Access,
}

impl Handle {
    fn uses_cache(&self, offset: u64, length: usize) -> bool {
        self.access == Access::Cached || !(offset as usize | length).is_multiple_of(PAGE)
    }

    fn read_with(&self, uses_cache: bool, offset: u64, length: usize) -> io::Result<Bytes> {
        let is_hit = uses_cache && self.with(false, |file, _| Ok(file.is_cached))?;
        self.disk.state.lock().count_read(if is_hit { Call::Cached } else { Call::Read })?;
        self.disk.state.lock().bytes_read += length as u64;
        self.with(false, |file, _| {
            let from = offset as usize;
            if file.bad.iter().any(|bad| (from..from + length).contains(bad)) {
                // The page cache reports every failure as EIO. Direct reads get the device's own
                // error.
                let errno = if self.access == Access::Direct { libc::ENODATA } else { libc::EIO };
                return Err(io::Error::from_raw_os_error(errno));
            }
            file.is_cached |= uses_cache;
            let bytes = file.seen.get(from..from + length);
            let bytes = bytes.ok_or(io::ErrorKind::UnexpectedEof)?;
            Ok(Bytes::copy_from_slice(bytes))
        })
    }

    fn with<T>(
        &self,
        is_change: bool,
        act: impl FnOnce(&mut Contents, u64) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut state = self.disk.state.lock();
        if state.generation != self.generation {
            return Err(io::Error::other("the simulated machine was restarted"));
        }
        if is_change {
            state.step()?;
        }
        // Only a change needs space, and counting it visits every file.
        let free = if is_change { state.space().free_bytes } else { 0 };
        act(state.files.get_mut(&self.file).expect("kept until a crash"), free)
    }
}

impl DiskFile for Handle {
    fn length(&self) -> io::Result<u64> {
        self.disk.state.lock().count_read(Call::Cached)?;
        self.with(false, |file, _| Ok(file.seen.len() as u64))
    }

    fn inode(&self) -> io::Result<u64> {
        self.disk.state.lock().count_read(Call::Cached)?;
        Ok(self.file)
    }

    fn read(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.read_with(self.uses_cache(offset, length), offset, length)
    }

    fn read_uncached(&self, offset: u64, length: usize) -> io::Result<Bytes> {
        self.read_with(self.access == Access::Cached, offset, length)
    }

    fn try_read(&self, offset: u64, length: usize) -> Option<Bytes> {
        self.read(offset, length).ok()
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.with(true, |file, free| {
            file.is_cached |= self.uses_cache(offset, bytes.len());
            let offset = offset as usize;
            let growth = (offset + bytes.len()).saturating_sub(file.end());
            if growth as u64 > free {
                return Err(io::ErrorKind::StorageFull.into());
            }
            put(&mut file.seen, offset, bytes);
            let pages = offset / PAGE..(offset + bytes.len()).div_ceil(PAGE);
            file.holes.retain(|page| !pages.contains(page));
            let bytes = bytes.to_vec();
            file.writes.push(Write::Bytes { offset, bytes });
            Ok(())
        })
    }

    fn set_length(&self, length: u64) -> io::Result<()> {
        self.with(true, |file, _| {
            resize(&mut file.seen, length as usize);
            file.trim_holes();
            file.writes.push(Write::Length(length as usize));
            Ok(())
        })
    }

    fn sync(&self) -> io::Result<()> {
        self.disk.state.lock().syncs += 1;
        let is_lost = std::mem::take(&mut self.disk.state.lock().is_sync_lost);
        self.disk.state.lock().flushes += 1;
        let synced = self.with(true, |file, _| {
            if is_lost {
                return Err(io::Error::from_raw_os_error(libc::EIO));
            }
            file.sync();
            Ok(())
        });
        if synced.as_ref().is_err_and(|error| error.raw_os_error() == Some(libc::EIO)) {
            self.with(false, |file, _| {
                file.writes.clear();
                Ok(())
            })?;
        }
        synced
    }

    fn preallocate(&self, length: u64) -> io::Result<()> {
        self.with(true, |file, free| {
            let length = length as usize;
            if length.saturating_sub(file.end()) as u64 > free {
                return Err(io::ErrorKind::StorageFull.into());
            }
            file.preallocate = length;
            Ok(())
        })
    }

    fn forget_pages(&self, offset: u64) -> io::Result<()> {
        self.with(true, |file, _| {
            file.sync();
            let offset = (offset as usize).min(file.seen.len());
            let from_disk = file.durable.get(offset..).unwrap_or_default();
            file.is_cached = false;
            file.seen.truncate(offset);
            file.seen.extend_from_slice(from_disk);
            file.trim_holes();
            Ok(())
        })
    }

    /// Every readable page of zeros is a hole, as on a filesystem that compresses.
    fn next_data(&self, offset: u64) -> Range<u64> {
        let found = self.with(false, |file, _| {
            let is_hole = |at: &usize| {
                file.seen[*at..].starts_with(&[0; PAGE])
                    && !file.bad.iter().any(|bad| (*at..at + PAGE).contains(bad))
            };
            let mut pages = (offset as usize..file.seen.len()).step_by(PAGE);
            let ends = [pages.find(|at| !is_hole(at)), pages.find(is_hole)];
            Ok(ends.map(|at| at.map_or(u64::MAX, |at| at as u64)))
        });
        // The next read reports the error.
        found.map_or(offset..u64::MAX, |[start, end]| start..end)
    }

    fn punch(&self, offset: u64, length: u64) -> io::Result<()> {
        let freed = self.with(true, |file, _| {
            let end = (offset + length).min(file.seen.len() as u64) as usize;
            let offset = (offset as usize).min(end);
            let bytes = vec![0; end - offset];
            put(&mut file.seen, offset, &bytes);
            file.writes.push(Write::Bytes { offset, bytes });
            Ok((offset.div_ceil(PAGE)..end / PAGE).filter(|page| file.holes.insert(*page)).count())
        })?;
        self.disk.state.lock().note_deleted(freed * PAGE);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn synced_data_survives_a_crash_and_unsynced_data_may_not() {
        let mut outcomes = BTreeSet::new();
        for seed in 0..64 {
            let disk = SimDisk::new(1 << 20);
            let file = disk.create("a", Access::Cached).unwrap();
            file.write(0, b"synced").unwrap();
            file.sync().unwrap();
            disk.sync_dir("").unwrap();
            file.write(0, b"SYNCED").unwrap();
            disk.create("b", Access::Cached).unwrap();
            disk.crash(seed);
            file.read(0, 1).expect_err("a handle from before");
            let back = disk.open("a", Access::Cached).unwrap().read(0, 6).unwrap();
            outcomes.insert((back.to_vec(), disk.files().len()));
        }
        assert_eq!(outcomes.len(), 4, "{outcomes:?}");
    }

    #[test]
    fn only_cached_pages_stay_readable_when_the_medium_fails() {
        let disk = SimDisk::new(1 << 20);
        disk.create("a", Access::Cached).unwrap().write(0, &[1; PAGE]).unwrap();
        let reads = |access| disk.open("a", access).unwrap().read(0, PAGE).is_ok();
        disk.set_errors(Some(DiskErrors::Medium));
        assert_eq!([Access::Cached, Access::Direct].map(reads), [true, false]);
        disk.drop_caches();
        assert!(!reads(Access::Cached));
    }

    #[test]
    fn a_renamed_file_keeps_its_name_or_gets_the_new_one() {
        for seed in 0..64 {
            let disk = SimDisk::new(1 << 20);
            disk.create("a", Access::Cached).unwrap();
            disk.sync_dir("").unwrap();
            disk.rename("a", "b").unwrap();
            disk.crash(seed);
            assert_eq!(disk.files().len(), 1);
        }
    }
}
