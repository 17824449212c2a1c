//! The on-disk format of a metadata backup.
//!
//! ```text
//! backup/metadata         a complete backup, and the changes since
//! backup/metadata.new     a backup that is still being copied; the previous one is valid until
//! then backup/before-STATE     a backup from before a recovery, until an administrator allows
//! deleting
//!
//! ┌────────┬───────┬───────┬─ ─
//! │ header │ frame │ frame │        may end anywhere: a frame torn by a crash is overwritten
//! └────────┴───────┴───────┴─ ─
//! header: "OKAPIMET", version u32, cluster u128, CRC32C u32 of the preceding bytes
//! frame:  length of the payload u32, CRC32C u32, payload: an encoded `wire::backup::Part`
//! ```
//!
//! A frame's CRC covers its offset in the file (u64) and its payload, so stale data from another
//! position is never mistaken for a frame. Only the end of the file can be torn, because everything
//! before it is synced. Damage in the middle loses all later frames, but the frames before it form
//! a complete, older backup.
//!
//! A read error may pass, so a backup that cannot be read to its end is never appended to. Only a
//! complete new copy replaces it, and after a recovery it is renamed to `before-unread-STATE`
//! first.

use std::io;
use std::sync::Arc;

use bytes::Bytes;

use crate::store::notes::unless_damaged;
use okapifs_protocol::codec::fields::u32_at;
use okapifs_protocol::types::limits::FRAME_HEADER_MAX;
use okapifs_protocol::types::{ClusterId, OpSeq, ServerId};
use okapifs_protocol::wire::backup::{Ask, Part, Progress, Turn};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::disk::{Access, Disk, DiskFile, is_damage, remove_if_present, retry_read};

/// The directory of backups, relative to the server's directory.
pub(crate) const DIR: &str = "backup";
/// The path of the complete backup, relative to the server's directory.
pub const PATH: &str = "backup/metadata";
const PATH_NEW: &str = "backup/metadata.new";
const SET_ASIDE: &str = "before-";

const MAGIC: [u8; 8] = *b"OKAPIMET";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 32;
const FRAME_HEAD_BYTES: usize = 8;
/// The maximum length of a part, including its framing.
const PART_BYTES_MAX: u64 = FRAME_HEADER_MAX as u64 + FRAME_HEAD_BYTES as u64;

/// A new backup starts when changes have grown the file to this multiple of its initial copy. Each
/// server adds an offset below `GROWTHS`, because all servers receive the same changes and must not
/// start over together: a new backup is out of date until it is complete.
const GROWTH: u64 = 4;
const GROWTHS: u64 = 4;
/// When growth is measured, an initial copy counts as at least this long.
const SHORT_BYTES: u64 = 16 << 20;

/// A monitor may share the disk, so a copy leaves this many eighths of a monitor's reserve free ...
const COPY_EIGHTHS: u64 = 9;
/// ... and a change this many: the backup has to follow the deletions that the reserve is for.
const CHANGE_EIGHTHS: u64 = 4;

/// The writer of the backup in a server's directory. All calls block.
pub(super) struct Backup {
    disk: Arc<dyn Disk>,
    cluster: ClusterId,
    whole: Option<Log>,
    copying: Option<Log>,
    /// True if the file at [`PATH`] could not be read, so that its state is unknown.
    is_unread: bool,
    /// The path under which that file must be kept, because it may be from before a recovery.
    keep_unread_as: Option<String>,
}

/// A backup file that is open for appending frames.
struct Log {
    file: Arc<dyn DiskFile>,
    end: u64,
    progress: Progress,
    copy_end: u64,
}

impl Backup {
    /// Opens the existing backup, if any. Removes an unfinished copy, and ignores a backup of
    /// another cluster.
    pub(super) fn open(disk: Arc<dyn Disk>, cluster: ClusterId) -> io::Result<Self> {
        disk.make_dir(DIR)?;
        disk.sync_dir("")?;
        remove_if_present(&*disk, PATH_NEW)?;
        let resumed = retry_read(|| {
            let file = disk.open(PATH, Access::Cached)?;
            // The sync of the last part may have failed in the process that wrote it.
            file.forget_pages(file.length()?.saturating_sub(PART_BYTES_MAX))?;
            Log::resume(file, cluster)
        });
        let (whole, is_unread) = match resumed {
            Err(error) if error.kind() == io::ErrorKind::NotFound => (None, false),
            Err(error) if is_damage(&error) => {
                log::error!("{PATH} can no longer be read; check the filesystem: {error}");
                (None, true)
            }
            resumed => (resumed?, false),
        };
        Ok(Self { disk, cluster, whole, copying: None, is_unread, keep_unread_as: None })
    }

    /// Returns the next request that `server` should send to the leader.
    pub(super) fn ask(&self, server: ServerId) -> Ask {
        let growth = GROWTH + server.0 % GROWTHS;
        let may_shorten = |log: &Log| leave_free(&*self.disk, log.copy_end, COPY_EIGHTHS).is_ok();
        let whole = self.whole.as_ref().filter(|log| !(log.is_bloated(growth) && may_shorten(log)));
        let log = self.copying.as_ref().or(whole);
        Ask { server, is_holder: self.is_holder(), progress: log.map(|log| log.progress.clone()) }
    }

    /// Returns true while an initial copy is in progress.
    pub(super) fn is_copying(&self) -> bool {
        self.copying.is_some()
    }

    /// Returns true if this server has a complete backup.
    pub(super) fn is_holder(&self) -> bool {
        self.whole.is_some()
    }

    /// Makes way for the backup of a recovered cluster whose first state is `first`. An older
    /// backup is renamed, and all such backups are removed unless the server still `spares` them.
    /// Returns the newest state that those backups have.
    pub(super) fn make_way(&mut self, first: OpSeq, spares: bool) -> io::Result<OpSeq> {
        self.copying.take_if(|log| log.progress.at.state < first);
        let state = self.whole.as_ref().map(|log| log.progress.at.state);
        if let Some(state) = state.filter(|state| *state < first) {
            self.disk.rename(PATH, &format!("{DIR}/{SET_ASIDE}{state}"))?;
            self.whole = None;
            self.disk.sync_dir(DIR)?;
        }
        let older = set_aside(&*self.disk)?;
        let unread = format!("{DIR}/{SET_ASIDE}unread-{first}");
        self.keep_unread_as =
            (self.is_unread && spares && !older.contains(&unread)).then_some(unread);
        if !spares {
            older.iter().try_for_each(|path| remove_if_present(&*self.disk, path))?;
        }
        let states = older.iter().filter_map(|path| path.rsplit_once(SET_ASIDE)?.1.parse().ok());
        Ok(OpSeq(states.max().unwrap_or(0)))
    }

    /// Applies the leader's reply. The data is durable on return, except in an unfinished copy.
    pub(super) fn take(&mut self, turn: Turn) -> io::Result<()> {
        match turn {
            Turn::Later => Ok(()),
            Turn::Unchanged(at) => {
                let whole = self.whole.as_mut().filter(|_| self.copying.is_none());
                whole.into_iter().for_each(|log| log.progress.at = at);
                Ok(())
            }
            Turn::Elsewhere => self.remove(),
            Turn::First(part) => {
                let file = self.disk.create(PATH_NEW, Access::Cached)?;
                file.write(0, &header(self.cluster))?;
                let progress = part.progress.clone();
                let end = HEADER_BYTES as u64;
                self.add_to_copy(Log { file, end, progress, copy_end: end }, part)
            }
            Turn::Next(part) => match (self.copying.take(), &mut self.whole) {
                (Some(log), _) => self.add_to_copy(log, part),
                (None, Some(log)) => {
                    leave_free(&*self.disk, 0, CHANGE_EIGHTHS)?;
                    log.add_durably(part)
                }
                (None, None) => Ok(()),
            },
        }
    }

    /// Appends a part to the copy in progress. Abandons the copy if that fails, for example because
    /// the disk is full.
    fn add_to_copy(&mut self, mut log: Log, part: Part) -> io::Result<()> {
        self.copying = None;
        if let Err(error) = leave_free(&*self.disk, 0, COPY_EIGHTHS).and_then(|()| log.add(part)) {
            remove_if_present(&*self.disk, PATH_NEW)?;
            return Err(error);
        }
        if !log.progress.is_whole() {
            self.copying = Some(log);
            return Ok(());
        }
        log.copy_end = log.end;
        log.file.sync()?;
        self.set_unread_aside()?;
        self.disk.rename(PATH_NEW, PATH)?;
        // The old file has lost its name, so it must get no more parts even if the sync fails.
        (self.whole, self.is_unread) = (None, false);
        self.disk.sync_dir(DIR)?;
        self.whole = Some(log);
        Ok(())
    }

    fn remove(&mut self) -> io::Result<()> {
        (self.whole, self.copying) = (None, None);
        remove_if_present(&*self.disk, PATH_NEW)?;
        self.set_unread_aside()?;
        remove_if_present(&*self.disk, PATH)
    }

    fn set_unread_aside(&mut self) -> io::Result<()> {
        let Some(path) = &self.keep_unread_as else { return Ok(()) };
        match self.disk.rename(PATH, path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => (self.is_unread, self.keep_unread_as) = (false, None),
        }
        self.disk.sync_dir(DIR)
    }
}

impl Log {
    /// Prepares to append after the last complete state. Returns `None` if the file has none.
    fn resume(file: Arc<dyn DiskFile>, cluster: ClusterId) -> io::Result<Option<Self>> {
        let Some(mut reader) = Reader::try_open(Arc::clone(&file))? else { return Ok(None) };
        let is_ours = reader.cluster == cluster;
        let (mut last, mut copy_end) = (None, 0);
        while is_ours && let Some(part) = reader.try_next()? {
            if part.progress.is_whole() {
                copy_end = if last.is_none() { reader.at } else { copy_end };
                last = Some((reader.at, part.progress));
            }
        }
        Ok(last.map(|(end, progress)| Self { file, end, progress, copy_end }))
    }

    fn add(&mut self, part: Part) -> io::Result<()> {
        let end = self.write(&part)?;
        (self.end, self.progress) = (end, part.progress);
        Ok(())
    }

    /// Appends and syncs a part. If that fails, the next part overwrites it, because a later
    /// successful sync does not recover the data that a failed one has lost.
    fn add_durably(&mut self, part: Part) -> io::Result<()> {
        let end = self.write(&part)?;
        self.file.sync()?;
        (self.end, self.progress) = (end, part.progress);
        Ok(())
    }

    /// Writes a part after the last one, and returns the offset of its end.
    fn write(&self, part: &Part) -> io::Result<u64> {
        let frame = frame(self.end, part);
        self.file.write(self.end, &frame)?;
        Ok(self.end + frame.len() as u64)
    }

    fn is_bloated(&self, growth: u64) -> bool {
        self.end > growth * self.copy_end.max(SHORT_BYTES) && self.progress.is_whole()
    }
}

/// Reads a backup from its beginning.
pub struct Reader {
    file: Arc<dyn DiskFile>,
    length: u64,
    /// The offset of the next frame.
    pub at: u64,
    /// The cluster that the backup belongs to.
    pub cluster: ClusterId,
}

impl Reader {
    /// Reads the header. Returns `None` if the file is not a backup that this release can read.
    pub fn open(file: Arc<dyn DiskFile>) -> io::Result<Option<Self>> {
        unless_damaged(PATH, retry_read(|| Self::try_open(Arc::clone(&file))))
    }

    /// Like [`Self::open`], but fails on an unreadable sector.
    fn try_open(file: Arc<dyn DiskFile>) -> io::Result<Option<Self>> {
        let length = file.length()?;
        if length < HEADER_BYTES as u64 {
            return Ok(None);
        }
        let found = file.read(0, HEADER_BYTES)?;
        let cluster = ClusterId(u128::from_le_bytes(found[12..28].try_into().expect("16 bytes")));
        let is_one = found[..] == header(cluster);
        Ok(is_one.then_some(Self { file, length, at: HEADER_BYTES as u64, cluster }))
    }

    /// Returns the next part, or `None` at the end of the file or at a torn or damaged frame.
    ///
    /// # Errors
    ///
    /// Returns I/O errors, except that unreadable sectors count as damage.
    pub fn next_part(&mut self) -> io::Result<Option<Part>> {
        unless_damaged(PATH, retry_read(|| self.try_next()))
    }

    /// Like [`Self::next`], but fails on an unreadable sector.
    fn try_next(&mut self) -> io::Result<Option<Part>> {
        let payload = self.payload()?;
        let Some(part) = payload.as_ref().and_then(|payload| decode(payload).ok()) else {
            return Ok(None);
        };
        self.at += payload.map_or(0, |payload| payload.len() + FRAME_HEAD_BYTES) as u64;
        Ok(Some(part))
    }

    fn payload(&self) -> io::Result<Option<Bytes>> {
        let from = self.at + FRAME_HEAD_BYTES as u64;
        if from > self.length {
            return Ok(None);
        }
        let head = self.file.read(self.at, FRAME_HEAD_BYTES)?;
        let (length, crc) = (u32_at(&head, 0), u32_at(&head, 4));
        if length > FRAME_HEADER_MAX || from + u64::from(length) > self.length {
            return Ok(None);
        }
        let payload = self.file.read(from, length as usize)?;
        Ok((checksum(self.at, &payload) == crc).then_some(payload))
    }
}

/// Returns the paths of the backups from before a recovery.
pub(super) fn set_aside(disk: &dyn Disk) -> io::Result<Vec<String>> {
    let items = match disk.list(DIR) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        items => items?,
    };
    let kept = items.iter().filter(|item| item.name.starts_with(SET_ASIDE));
    Ok(kept.map(|item| format!("{DIR}/{}", item.name)).collect())
}

fn header(cluster: ClusterId) -> Vec<u8> {
    let mut header = Vec::with_capacity(HEADER_BYTES);
    header.extend(MAGIC);
    header.extend(VERSION.to_le_bytes());
    header.extend(cluster.0.to_le_bytes());
    let crc = crc_fast::crc32_iscsi(&header);
    header.extend(crc.to_le_bytes());
    header
}

/// Encodes a part as a frame for the file offset `at`.
fn frame(at: u64, part: &Part) -> Vec<u8> {
    let payload = encode(part);
    let length = u32::try_from(payload.len()).expect("messages are short");
    let mut frame = Vec::with_capacity(FRAME_HEAD_BYTES + payload.len());
    frame.extend(length.to_le_bytes());
    frame.extend(checksum(at, &payload).to_le_bytes());
    frame.extend(payload);
    frame
}

fn checksum(at: u64, payload: &[u8]) -> u32 {
    let mut digest = crc_fast::Digest::new(crc_fast::CrcAlgorithm::Crc32Iscsi);
    digest.update(&at.to_le_bytes());
    digest.update(payload);
    u32::try_from(digest.finalize()).expect("it has 32 bits")
}

/// Fails unless this many bytes fit on the disk beside this many eighths of a monitor's reserve.
fn leave_free(disk: &dyn Disk, bytes: u64, eighths: u64) -> io::Result<()> {
    let space = disk.space()?;
    if space.free_bytes >= bytes + space.monitors_bytes() / 8 * eighths {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::StorageFull,
        "the disk is nearly full: free some space on it",
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{OpSeq, Timestamp};
    use okapifs_protocol::wire::backup::Mark;
    use okapifs_protocol::wire::formats::{Format, check};
    use okapifs_runtime::sim::disk::SimDisk;

    const CLUSTER: ClusterId = ClusterId(7);

    fn part(state: u64, copied: Option<&str>) -> Part {
        let copied = copied.map(|key| key.as_bytes().to_vec());
        Part {
            changes: vec![(vec![state as u8; 700], Some(vec![1; 900])), (b"gone".to_vec(), None)],
            progress: Progress { at: Mark::whole(OpSeq(state)), copied },
            time: Timestamp { seconds: state as i64, nanos: 0 },
        }
    }

    /// Returns all readable parts of the backup.
    fn read(disk: &SimDisk) -> Vec<Part> {
        let file = disk.open(PATH, Access::Cached).unwrap();
        let mut reader = Reader::open(file).unwrap().expect("a backup");
        std::iter::from_fn(|| reader.next_part().unwrap()).collect()
    }

    /// Writes an initial copy in two parts, followed by `changes` further parts.
    fn written(disk: &SimDisk, changes: u64) -> Backup {
        let mut backup = Backup::open(Arc::new(disk.clone()), CLUSTER).unwrap();
        backup.take(Turn::First(part(1, Some("k")))).unwrap();
        assert!(backup.copying.is_some() && !backup.is_holder());
        backup.take(Turn::Next(part(2, None))).unwrap();
        assert!(backup.copying.is_none() && backup.is_holder());
        for state in 3..3 + changes {
            backup.take(Turn::Next(part(state, None))).unwrap();
        }
        backup
    }

    #[test]
    fn a_reopened_backup_is_readable_and_can_be_continued() {
        let disk = SimDisk::new(1 << 30);
        drop(written(&disk, 2));
        let mut backup = Backup::open(Arc::new(disk.clone()), CLUSTER).unwrap();
        let ask = backup.ask(ServerId(9));
        assert_eq!(ask.progress, Some(part(4, None).progress));
        backup.take(Turn::Next(part(5, None))).unwrap();
        let expected =
            [part(1, Some("k")), part(2, None), part(3, None), part(4, None), part(5, None)];
        assert_eq!(read(&disk), expected);
        // A reply without changes writes nothing.
        backup.take(Turn::Unchanged(Mark::whole(OpSeq(50)))).unwrap();
        let progress = backup.ask(ServerId(9)).progress.unwrap();
        assert_eq!(progress.at, Mark::whole(OpSeq(50)));
        assert_eq!(read(&disk), expected);
        // The old backup stays valid until the new copy is complete. A restart discards the
        // unfinished copy.
        backup.take(Turn::First(part(6, Some("a")))).unwrap();
        assert_eq!(read(&disk), expected);
        let mut backup = Backup::open(Arc::new(disk.clone()), CLUSTER).unwrap();
        assert_eq!(backup.ask(ServerId(9)).progress, Some(part(5, None).progress));
        backup.take(Turn::First(part(7, None))).unwrap();
        assert_eq!(read(&disk), [part(7, None)]);
        backup.take(Turn::Elsewhere).unwrap();
        assert_eq!(disk.list(DIR).unwrap(), []);
        assert_eq!(backup.ask(ServerId(9)).progress, None);
    }

    #[test]
    fn a_power_cut_at_any_moment_leaves_a_whole_backup() {
        for step in 0..40 {
            let disk = SimDisk::new(1 << 30);
            let mut backup = written(&disk, 1);
            disk.fail_after(step);
            let mut synced = 3;
            for state in 4..8 {
                let turn = match state {
                    6 => Turn::First(part(state, None)),
                    _ => Turn::Next(part(state, None)),
                };
                if backup.take(turn).is_err() {
                    break;
                }
                synced = state;
            }
            disk.crash(step);
            let mut backup = Backup::open(Arc::new(disk.clone()), CLUSTER).unwrap();
            let at = backup.ask(ServerId(9)).progress.expect("a whole one").at.state.0;
            assert!(at == synced || at == synced + 1, "step {step}: {at}, synced {synced}");
            backup.take(Turn::Next(part(99, None))).unwrap();
            assert_eq!(read(&disk).last(), Some(&part(99, None)), "step {step}");
        }
    }

    #[test]
    fn a_backup_resumes_from_its_last_durable_part_after_a_failed_sync() {
        for seed in 0..10 {
            let disk = SimDisk::new(1 << 30);
            let mut backup = written(&disk, 1);
            disk.lose_next_sync();
            backup.take(Turn::Next(part(4, None))).unwrap_err();
            assert_eq!(backup.ask(ServerId(9)).progress, Some(part(3, None).progress));
            backup.take(Turn::Next(part(5, None))).unwrap();
            disk.crash(seed);
            assert_eq!(read(&disk).last(), Some(&part(5, None)), "seed {seed}");
        }
    }

    #[test]
    fn a_damaged_backup_is_readable_up_to_the_damage() {
        let disk = SimDisk::new(1 << 30);
        drop(written(&disk, 3));
        let mut reader = Reader::open(disk.open(PATH, Access::Cached).unwrap()).unwrap().unwrap();
        let ends = std::iter::from_fn(|| reader.next_part().unwrap().map(|_| reader.at as usize));
        let ends: Vec<usize> = ends.collect();
        assert_eq!(ends.len(), 5);
        for byte in (HEADER_BYTES..ends[4]).step_by(97) {
            disk.flip(PATH, byte, 3);
            let found = read(&disk);
            disk.flip(PATH, byte, 3);
            let before = ends.iter().filter(|end| **end <= byte).count();
            assert_eq!(found.len(), before, "byte {byte}");
        }
        disk.flip(PATH, 20, 0);
        let file = disk.open(PATH, Access::Cached).unwrap();
        assert!(Reader::open(file).unwrap().is_none());
    }

    #[test]
    fn a_read_error_does_not_make_a_backup_overwrite_its_parts() {
        for call in 0.. {
            let disk = SimDisk::new(1 << 30);
            drop(written(&disk, 2));
            let mut expected = read(&disk);
            let open = || Backup::open(Arc::new(disk.clone()), CLUSTER);
            let Some(opened) = disk.with_failing_reads(call..call + 1, open) else { break };
            opened.or_else(|_| open()).unwrap().take(Turn::Next(part(9, None))).unwrap();
            expected.push(part(9, None));
            assert!(read(&disk) == expected, "call {call}");
        }
    }

    #[test]
    fn an_unreadable_backup_survives_a_recovery() {
        for byte in [0, 4000] {
            let disk = SimDisk::new(1 << 30);
            drop(written(&disk, 2));
            let expected = read(&disk);
            disk.break_sector(PATH, byte);
            let mut backup = Backup::open(Arc::new(disk.clone()), CLUSTER).unwrap();
            assert_eq!(backup.ask(ServerId(9)).progress, None, "no part may be overwritten");
            backup.make_way(OpSeq(100), true).unwrap();
            backup.take(Turn::First(part(100, None))).unwrap();
            disk.mend();
            disk.rename(&set_aside(&disk).unwrap()[0], PATH).unwrap();
            assert!(read(&disk) == expected);
        }
    }

    #[test]
    fn a_backup_keeps_its_reported_state_whichever_call_fails_once() {
        for call in 0.. {
            let disk = SimDisk::new(1 << 30);
            drop(written(&disk, 1));
            let open = || Backup::open(Arc::new(disk.clone()), CLUSTER);
            let state = |backup: &Backup| backup.ask(ServerId(9)).progress.map(|it| it.at.state);
            disk.fail_call(call);
            let (mut backup, mut reported) = (open().or_else(|_| open()).unwrap(), None);
            for (next, turn) in (4..).zip([Turn::Next, Turn::First, Turn::Next, Turn::Next]) {
                drop(backup.take(turn(part(next, None))));
                reported = reported.max(state(&backup));
            }
            if !disk.take_failed_call() {
                break;
            }
            disk.crash(call);
            assert!(state(&open().unwrap()) >= reported, "call {call}");
        }
    }

    #[test]
    fn a_backup_of_another_cluster_is_none() {
        let disk = SimDisk::new(1 << 30);
        drop(written(&disk, 0));
        let backup = Backup::open(Arc::new(disk), ClusterId(8)).unwrap();
        assert!(!backup.is_holder());
    }

    #[test]
    fn an_overgrown_backup_asks_to_start_over() {
        let disk = SimDisk::new(1 << 30);
        let mut backup = written(&disk, 0);
        let mut long = part(3, None);
        long.changes = vec![(vec![0; 100], Some(vec![0; 3 << 20])); 1];
        while backup.whole.as_ref().unwrap().end <= GROWTH * SHORT_BYTES {
            assert!(backup.ask(ServerId(8)).progress.is_some());
            backup.take(Turn::Next(long.clone())).unwrap();
        }
        let ask = backup.ask(ServerId(8));
        assert_eq!((ask.progress, ask.is_holder), (None, true));
        assert!(backup.ask(ServerId(9)).progress.is_some(), "not all at the same time");
    }

    #[test]
    fn a_backup_leaves_the_reserve_of_a_monitor() {
        const RESERVE: u64 = 64 << 10;
        let disk = SimDisk::new(8 * RESERVE);
        let free = || disk.space().unwrap().free_bytes;
        let mut backup = written(&disk, 0);
        backup.take(Turn::First(part(3, Some("k")))).unwrap();
        while backup.take(Turn::Next(part(3, Some("k")))).is_ok() {
            assert!(free() > RESERVE);
        }
        assert!(!backup.is_copying() && backup.is_holder());
        while backup.take(Turn::Next(part(4, None))).is_ok() {}
        assert!((RESERVE / 4..RESERVE / 2).contains(&free()), "{}", free());
    }

    #[test]
    fn formats_of_backups_are_those_of_their_level() {
        let bytes = [header(CLUSTER), frame(HEADER_BYTES as u64, &part(1, None))].concat();
        check("server/backup/formats.table", &[("a backup", Format::Bytes(bytes))]);
    }
}
