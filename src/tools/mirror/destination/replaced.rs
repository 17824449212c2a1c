//! Keeps the files that a run replaces or removes, because a mirror also copies `rm -r` and
//! ransomware.
//!
//! They keep their paths, below a directory that is named after the time of the run. Such a
//! directory is deleted after a week. It goes earlier if the space is needed. It does so only once
//! its run or a later one has completed: until then it holds a part of the last complete copy, and
//! only the files that were created after that copy may go.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::Metadata;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use jiff::fmt::strtime;
use rustix::fs::OFlags;
use rustix::io::Errno;

use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::system::beneath::{Dir, PathError, if_missing};
use okapifs_runtime::system::extents::shared_bytes;
use okapifs_text::path::quoted;

const KEPT_S: i64 = 7 * 24 * 3600;
const RESERVE_INODES: u64 = 200;
/// The name of a run's directory, in UTC. It has no colon, which exFAT does not allow.
const NAME: &str = "%Y-%m-%d_%H.%M.%SZ";

pub(super) struct Replaced {
    dir: Dir,
    /// When this run began, in seconds since 1970.
    began: i64,
    /// Whether this run adds files. Its own directory is then never deleted.
    is_own: bool,
    /// The time of the last complete copy.
    copied: Option<i64>,
    /// When the run that made it ended.
    completed: Option<SystemTime>,
}

impl Replaced {
    pub(super) fn new(dir: Dir, copied: Option<i64>, completed: Option<SystemTime>) -> Self {
        Self { dir, began: SystemClock::new().now().seconds, is_own: true, copied, completed }
    }

    /// Marks the files of another mirror, to which this run adds none.
    pub(super) fn without_run(self) -> Self {
        Self { is_own: false, ..self }
    }

    pub(super) fn path_of(&self, run: impl AsRef<Path>) -> PathBuf {
        self.dir.path_of(run)
    }

    /// Returns a directory and a free name in it for the file that had this path. If the run has
    /// used that place already, it gets a second directory.
    pub(super) fn place_for<'a>(&self, path: &'a Path) -> Result<(Dir, &'a OsStr), PathError> {
        let name = path.file_name().ok_or(Errno::INVAL).map_err(self.dir.error(path))?;
        let time = jiff::Timestamp::from_second(self.began).unwrap_or_default().strftime(NAME);
        let mut run = time.to_string();
        for number in 2.. {
            let mut above = path.parent().into_iter().flatten();
            let made = self.dir.ensure_dir(run.as_ref());
            match made.and_then(|top| above.try_fold(top, |dir, name| dir.ensure_dir(name))) {
                Ok(dir) if if_missing(dir.metadata(name))?.is_none() => return Ok((dir, name)),
                Err(error) if !error.is(Errno::NOTDIR) && !error.is(Errno::LOOP) => {
                    return Err(error);
                }
                _ => run = format!("{time}-{number}"),
            }
        }
        unreachable!("some number is free")
    }

    /// Returns the directories of the earlier runs with their times, oldest first.
    pub(super) fn runs(&self) -> Result<Vec<(i64, OsString)>, PathError> {
        let time = |name: &OsStr| {
            let (time, _) = strtime::BrokenDownTime::parse_prefix(NAME, name.to_str()?).ok()?;
            let utc = time.to_datetime().ok()?.to_zoned_datetime(jiff::tz::TimeZone::UTC).ok()?;
            Some(utc.timestamp().as_second()).filter(|time| !self.is_own || *time != self.began)
        };
        let names = self.dir.names()?.into_iter();
        let mut runs = Vec::from_iter(names.filter_map(|(name, _)| Some((time(&name)?, name))));
        runs.sort();
        Ok(runs)
    }

    fn is_expired(&self, time: i64) -> bool {
        self.began.saturating_sub(time) > KEPT_S
    }

    /// Deletes the files that were set aside more than a week ago.
    pub(super) fn expire(&self) -> Result<(), PathError> {
        for (_, name) in self.runs()?.into_iter().filter(|(time, _)| self.is_expired(*time)) {
            self.delete(&name);
        }
        Ok(())
    }

    /// Returns false if the directory stays. That must not keep the mirror from being updated.
    fn delete(&self, run: &OsStr) -> bool {
        let deleted =
            self.dir.remove_all(run, &|| {}).inspect_err(|PathError { error, .. }| {
                log::warn!("remove {} by hand: {error}", quoted(&self.dir.path_of(run)));
            });
        deleted.is_ok()
    }

    fn may_go_whole(&self, time: i64) -> bool {
        self.is_expired(time) || Some(time) <= self.copied
    }

    /// Deletes the part of a run that may go early. Returns false if some of it stays.
    pub(super) fn release(&self, time: i64, run: &OsStr) -> bool {
        if self.may_go_whole(time) {
            return self.delete(run);
        }
        let mut is_gone = true;
        self.each_dispensable(time, run, |path, _| {
            is_gone &= self.dir.parent_of(path).and_then(|(dir, it)| dir.remove(it, false)).is_ok();
        });
        is_gone
    }

    pub(super) fn sync(&self) -> Result<(), PathError> {
        rustix::fs::syncfs(self.dir.opened()?).map_err(self.dir.error(""))
    }

    /// Returns the free bytes. Some network filesystems do not tell, and count as never full.
    pub(super) fn free_bytes(&self) -> Result<u64, PathError> {
        let disk = rustix::fs::fstatvfs(&self.dir).map_err(self.dir.error(""))?;
        Ok(if disk.f_blocks == 0 { u64::MAX } else { disk.f_bavail.saturating_mul(disk.f_frsize) })
    }

    /// Returns true if the next run may need all inodes that are left.
    pub(super) fn is_short_of_inodes(&self) -> Result<bool, PathError> {
        let disk = rustix::fs::fstatvfs(&self.dir).map_err(self.dir.error(""))?;
        Ok((1..RESERVE_INODES.min(disk.f_files / 4)).contains(&disk.f_favail))
    }

    /// Returns the bytes that [`Self::release`] would free. An inode counts as one sector.
    pub(super) fn size_of(&self, time: i64, run: &OsStr) -> u64 {
        let (mut links, mut bytes) = (HashMap::<u64, u64>::new(), 0);
        self.each_dispensable(time, run, |path, found| {
            let mut count_link =
                || *links.entry(found.ino()).and_modify(|it| *it += 1).or_insert(1);
            if found.is_dir() || found.nlink() == 1 || count_link() == found.nlink() {
                let shared =
                    self.dir.regular(path, OFlags::RDONLY).map_or(0, |it| shared_bytes(&it));
                bytes += (found.blocks() * 512).saturating_sub(shared).max(512);
            }
        });
        bytes
    }

    /// Visits the files of a run that may go early, as far as they can be read.
    fn each_dispensable(&self, time: i64, run: &OsStr, mut visit: impl FnMut(&Path, &Metadata)) {
        let mut left = vec![PathBuf::from(run)];
        while let Some(path) = left.pop() {
            let Ok(found) = self.dir.metadata(&path) else { continue };
            if found.is_dir() {
                let names = self.dir.dir(&path).and_then(|dir| dir.names()).unwrap_or_default();
                left.extend(names.into_iter().map(|(name, _)| path.join(name)));
            }
            let is_later = self.completed.is_some() && found.created().ok() > self.completed;
            if self.may_go_whole(time) || is_later && !found.is_dir() {
                visit(&path, &found);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_files_are_kept_for_a_week_and_never_overwritten() {
        let top = tempfile::tempdir().unwrap();
        let at =
            |began| Replaced { began, ..Replaced::new(Dir::open(top.path()).unwrap(), None, None) };
        let keep = |replaced: &Replaced, path: &str| {
            let (dir, name) = replaced.place_for(path.as_ref()).unwrap();
            dir.create(name).unwrap();
            dir.path_of(name).strip_prefix(top.path()).unwrap().display().to_string()
        };
        let first = at(60);
        let kept = ["a/b", "a/b", "a/b/c", "a"].map(|path| keep(&first, path));
        let expected = ["/a/b", "-2/a/b", "-3/a/b/c", "-4/a"];
        assert_eq!(kept, expected.map(|rest| format!("1970-01-01_00.01.00Z{rest}")));
        std::fs::create_dir(top.path().join("kept by hand")).unwrap();

        let count = || std::fs::read_dir(top.path()).unwrap().count();
        at(60 + KEPT_S).expire().unwrap();
        assert_eq!(count(), 5);
        at(61 + KEPT_S).expire().unwrap();
        assert_eq!(count(), 1);
    }
}
