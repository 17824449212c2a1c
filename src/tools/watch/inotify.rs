//! Raises inotify events on this machine for the changes of other mounts.
//!
//! A *touch* removes an attribute that no file has. The mount replies with success and changes
//! nothing, and the kernel raises IN_ATTRIB. No call here can change a file, whichever process
//! receives it after a crash or an upgrade. `docs/internals/design.md` explains why no other kind
//! of event is safe to raise.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, FromRawFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::bail;
use rustix::io::Errno;
use rustix::time::{ClockId, clock_gettime};

use super::Watcher;
use super::batch::{Batch, NewDirs, Touch};
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::feed::{Polled, TOUCH_ATTRIBUTE};
use okapifs_runtime::clock::{Clock, SystemClock, timestamp};
use okapifs_runtime::system::beneath::{Dir, PathError, by_descriptor};
use okapifs_text::path::quoted;
use okapifs_text::print;

const WALK_INTERVAL: Duration = Duration::from_secs(60);
/// A ctime comes from the writer's clock, and from before the commit.
const CTIME_MARGIN_SECONDS: i64 = 600;

pub struct Notifier {
    watcher: Watcher,
    batch: Batch,
    new_dirs: NewDirs,
    /// The time of the last poll that reached the end of the feed, in seconds since 1970.
    polled_until: i64,
    /// All changes before this time have raised their events.
    complete_until: i64,
    /// Some changes since then are unknown, so the tree must be walked.
    has_gap: bool,
    next_walk: Instant,
}

impl Notifier {
    pub fn new(watcher: Watcher) -> anyhow::Result<Self> {
        let now = SystemClock::new().now().seconds;
        let mut notifier = Self {
            watcher,
            batch: Batch::default(),
            new_dirs: NewDirs::since(now - clock_gettime(ClockId::Boottime).tv_sec),
            polled_until: now,
            complete_until: now,
            has_gap: false,
            next_walk: Instant::now(),
        };
        // This fails on a read-only mount, and makes running programs look for earlier changes.
        notifier.touch(Path::new(""))?;
        Ok(notifier)
    }

    /// Waits for the next poll, and raises the events that are due.
    pub fn step(&mut self) -> anyhow::Result<()> {
        self.poll()?;
        if self.watcher.is_failing {
            return Ok(());
        }
        if self.has_gap && Instant::now() >= self.next_walk {
            self.walk()?;
        }
        if self.batch.is_empty() || self.batch.is_due(Instant::now()) {
            let polled_until = self.polled_until;
            for touch in std::mem::take(&mut self.batch).into_touches() {
                match touch {
                    Touch::Path(path) => self.touch(&path)?,
                    Touch::Inode(ino) => self.access(|top| touch_unlinked(top, ino)).map(drop)?,
                }
            }
            if !self.has_gap {
                self.complete_until = polled_until;
            }
        }
        Ok(())
    }

    fn poll(&mut self) -> anyhow::Result<()> {
        let asked = SystemClock::new().now().seconds;
        let Some(Polled { session, page, .. }) = self.watcher.poll()? else { return Ok(()) };
        for change in &page.changes {
            if change.session == session {
                self.batch.follow_rename(change);
            } else {
                self.batch.add(change, &mut self.new_dirs, Instant::now());
            }
        }
        self.has_gap |= page.has_gap;
        if self.batch.is_too_large() {
            (self.batch, self.has_gap) = (Batch::default(), true);
        }
        if !page.is_full {
            self.polled_until = asked;
        }
        Ok(())
    }

    /// Treats every inode with a recent ctime as changed. A replayed write keeps its old ctime, so
    /// the top directory is touched too, which makes programs look for changes themselves.
    fn walk(&mut self) -> anyhow::Result<()> {
        print::note(format_args!(
            "changes were missed; looking for them in {}",
            quoted(&self.watcher.dir)
        ));
        self.has_gap = false;
        let (since, status) =
            (self.complete_until - CTIME_MARGIN_SECONDS, print::Status::default());
        let (mut left, mut ancestors, mut count) = (vec![PathBuf::new()], BTreeSet::new(), 0_u64);
        while let Some(path) = left.pop() {
            count += 1;
            status.show(format_args!("{count} files checked"));
            let Some(found) = self.access(|top| top.metadata(&path))? else { continue };
            if found.ctime() >= since {
                self.touch(&path)?;
                ancestors.extend(path.ancestors().skip(1).map(Path::to_owned));
                // The directory may have been renamed.
                if found.is_dir()
                    && let Some((ino, _)) = self.identify(&path)?
                {
                    self.new_dirs.add(ino);
                }
            }
            if found.is_dir() {
                let names: Option<Vec<(OsString, bool)>> =
                    self.access(|top| top.dir(&path)?.names())?;
                left.extend(names.into_iter().flatten().map(|(name, _)| path.join(name)));
            }
        }
        for dir in ancestors.iter().filter(|dir| dir.parent().is_some()) {
            if self
                .identify(dir)?
                .is_some_and(|(ino, created)| self.new_dirs.contains(ino, created))
            {
                self.touch(dir)?;
            }
        }
        self.touch(Path::new(""))?;
        self.next_walk = Instant::now() + WALK_INTERVAL;
        Ok(())
    }

    /// Returns a directory's inode and creation time. Before Linux 6.6, it counts as just created.
    fn identify(&mut self, dir: &Path) -> anyhow::Result<Option<(Ino, i64)>> {
        let found = self.access(|top| {
            let created = top.metadata(dir)?.created().map_or(i64::MAX, |it| timestamp(it).seconds);
            Ok(top.number(dir, "user.okapifs.ino")?.map(|ino| (Ino(ino), created)))
        });
        Ok(found?.flatten())
    }

    fn touch(&mut self, path: &Path) -> anyhow::Result<()> {
        self.access(|top| touch(&top.handle(path)?).map_err(top.error(path))).map(drop)
    }

    /// Runs `work` in the watched directory, and keeps polling during a long batch or walk. Returns
    /// `None` if the path is out of reach, or after an error that a walk will make up for.
    fn access<T>(
        &mut self,
        work: impl FnOnce(&Dir) -> Result<T, PathError>,
    ) -> anyhow::Result<Option<T>> {
        if self.watcher.is_due() {
            self.poll()?;
        }
        let error = match Dir::open(&self.watcher.dir).and_then(|top| work(&top)) {
            Ok(done) => return Ok(Some(done)),
            Err(error) => error,
        };
        if error.is(Errno::ROFS) {
            bail!(
                "{} is mounted read-only, where no event can be raised: watch a writable mount, and give the program a read-only bind mount of it",
                quoted(&self.watcher.dir)
            );
        }
        let is_final = [Errno::STALE, Errno::ACCESS, Errno::PERM, Errno::NAMETOOLONG]
            .into_iter()
            .any(|it| error.is(it));
        self.has_gap |= !is_final && !error.is_absence();
        log::debug!("{} is skipped: {}", quoted(&error.path), error.error);
        Ok(None)
    }
}

fn touch(handle: &File) -> io::Result<()> {
    Ok(rustix::fs::removexattr(by_descriptor(handle), TOUCH_ATTRIBUTE)?)
}

/// Touches an inode by its number. That fails with ESTALE unless a program still uses it.
fn touch_unlinked(top: &Dir, Ino(node): Ino) -> Result<(), PathError> {
    const FILEID_INO64_GEN: u32 = 0x81;
    // A `struct file_handle`: the length, the type, the inode number and its generation.
    let handle: [u32; 5] = [12, FILEID_INO64_GEN, (node >> 32) as u32, node as u32, 0];
    let (mount, flags) = (top.opened()?, libc::O_PATH | libc::O_CLOEXEC);
    // SAFETY: the kernel only reads the handle, which is as long as it says.
    let opened = unsafe {
        libc::syscall(
            libc::SYS_open_by_handle_at,
            mount.as_fd().as_raw_fd(),
            handle.as_ptr(),
            flags,
        )
    };
    if opened < 0 {
        let error = io::Error::last_os_error();
        log::debug!("the unlinked inode {node} is not touched: {error}");
        return Ok(());
    }
    // SAFETY: the descriptor is new, and has no other owner.
    touch(&unsafe { File::from_raw_fd(opened as i32) }).map_err(top.error(""))
}
