//! Copies the files of a mirror to a mount.
//!
//! Each file is written under its final name, and nothing is synced one by one, so the mount can
//! defer most operations. A file is private to root until its content is whole, and gets its mtime
//! last. So a repeated restore keeps the files that have the right size and mtime. Directories stay
//! private until all files are there.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::bail;
use parking_lot::Mutex;
use rustix::fs::{FileType, OFlags, XattrFlags, mknodat, removexattr, setxattr, symlinkat};
use rustix::io::Errno;

use crate::mirror::destination::{copy_content, is_of_the_disk};
use crate::mirror::exclusions::Exclusions;
use crate::mirror::files::LARGE_BYTES;
use crate::mirror::original::{MARK, Original};
use crate::mirror::report::{Loss, Progress, Report, Tally};
use okapifs_protocol::types::acl::{ACCESS_ACL, is_acl};
use okapifs_protocol::wire::admin::counted;
use okapifs_runtime::system::beneath::{Dir, PathError, by_descriptor, if_missing};
use okapifs_runtime::system::copy::{copy_times, is_allowed, set_mode, xattr_names, xattrs};
use okapifs_runtime::system::side_by_side::{each_side_by_side, side_by_side};
use okapifs_text::print;

/// The size of a mirror.
#[derive(Clone, Copy, Default)]
pub(super) struct Total {
    paths: u64,
    /// Without holes, and with an equal share of a file for each of its names.
    pub(super) bytes: u64,
}

/// The path at which a file with several names has been restored, once it has.
type FirstName = Arc<Mutex<Option<PathBuf>>>;

pub(super) struct Copier<'a> {
    mirror: &'a Dir,
    top: &'a Dir,
    excluded: &'a Exclusions,
    /// Whether an earlier restore may have left files.
    is_begun: bool,
    total: Total,
    progress: Progress<'a>,
    tally: Tally<'a>,
    directories: Mutex<Vec<PathBuf>>,
    /// By device and inode number in the mirror.
    linked: Mutex<HashMap<(u64, u64), FirstName>>,
    /// Held while a large file is read.
    large: Mutex<()>,
}

/// Adds up what can be read of a mirror. The copy reports the rest.
pub(super) fn measure(
    mirror: &Dir,
    excluded: &Exclusions,
    progress: Progress<'_>,
) -> anyhow::Result<Total> {
    let total = Mutex::new(Total::default());
    side_by_side([PathBuf::new()], |dir| {
        let mut below = Vec::new();
        for path in entries(mirror, excluded, &dir).unwrap_or_default() {
            let Ok(found) = mirror.metadata(&path) else { continue };
            let mut total = total.lock();
            total.paths += 1;
            match found.is_dir() {
                true => below.push(path),
                false => {
                    total.bytes += found.len().min(found.blocks() * 512) / found.nlink().max(1);
                }
            }
            progress(&format_args!("found {} paths in the mirror", total.paths));
        }
        anyhow::Ok(below)
    })?;
    Ok(total.into_inner())
}

fn entries(mirror: &Dir, excluded: &Exclusions, dir: &Path) -> Result<Vec<PathBuf>, PathError> {
    let names = Original { dir: mirror, path: dir }.names()?;
    Ok(names.iter().map(|name| dir.join(name)).filter(|path| !excluded.covers(path)).collect())
}

impl<'a> Copier<'a> {
    pub(super) fn new(
        (mirror, top): (&'a Dir, &'a Dir),
        excluded: &'a Exclusions,
        is_begun: bool,
        total: Total,
        progress: Progress<'a>,
    ) -> Self {
        let (tally, (directories, linked, large)) = (Tally::new(&|_| {}), Default::default());
        Self { mirror, top, excluded, is_begun, total, progress, tally, directories, linked, large }
    }

    /// Restores everything below the top directory.
    pub(super) fn run(self) -> anyhow::Result<Report> {
        side_by_side(entries(self.mirror, self.excluded, Path::new(""))?, |path| {
            self.unless_failed(&path, self.visit(&path))
        })?;
        let directories = std::mem::take(&mut *self.directories.lock());
        each_side_by_side(directories, |path| {
            (self.progress)(&"setting the attributes of the directories");
            self.unless_failed(&path, self.finish(&path))
        })?;
        Ok(self.tally.finish())
    }

    /// Reports a failure that concerns only this path, and goes on.
    fn unless_failed<T: Default>(
        &self,
        path: &Path,
        done: Result<T, PathError>,
    ) -> anyhow::Result<T> {
        let Err(error) = done else { return Ok(done?) };
        if matches!(error.error.kind(), ErrorKind::StorageFull | ErrorKind::QuotaExceeded) {
            bail!("{error}: add servers, raise the quota, or leave something out with --exclude");
        }
        if [Errno::NOTCONN, Errno::CONNABORTED, Errno::TIMEDOUT].into_iter().any(|it| error.is(it))
        {
            bail!("{error}: check the mirror's disk and `okapifs status`");
        }
        self.tally.fail(path, &error);
        Ok(T::default())
    }

    fn count(&self, change: impl FnOnce(&mut Report)) {
        self.tally.count(|report| {
            change(report);
            (self.progress)(&Shown(report, self.total));
        });
    }

    /// Restores one path. Returns the paths below it.
    fn visit(&self, path: &Path) -> Result<Vec<PathBuf>, PathError> {
        let (was, (parent, name)) = (self.mirror.metadata(path)?, self.top.parent_of(path)?);
        self.count(|report| report.checked += 1);
        if was.is_dir() {
            parent.ensure_dir(name)?;
            self.directories.lock().push(path.to_owned());
            return entries(self.mirror, self.excluded, path);
        }
        if was.nlink() <= 1 {
            return self.copy(path, &was, (&parent, name)).map(|()| Vec::new());
        }
        let first = Arc::clone(self.linked.lock().entry((was.dev(), was.ino())).or_default());
        let mut first = first.lock();
        match first.as_ref().map(|first| self.link(first, (&parent, name))).transpose()? {
            Some(true) => return Ok(Vec::new()),
            Some(false) => self.tally.lose(path, [Loss::HardLink]),
            None => {}
        }
        self.copy(path, &was, (&parent, name))?;
        *first = Some(path.to_owned());
        Ok(Vec::new())
    }

    /// Returns the file that an earlier restore has left under a name.
    fn left_over(&self, parent: &Dir, name: &OsStr) -> Result<Option<Metadata>, PathError> {
        if self.is_begun { if_missing(parent.metadata(name)) } else { Ok(None) }
    }

    /// Returns false if the names are in different volumes.
    fn link(&self, first: &Path, (parent, name): (&Dir, &OsStr)) -> Result<bool, PathError> {
        let file = self.top.handle(first)?;
        let ino = file.metadata().map_err(self.top.error(first))?.ino();
        match self.left_over(parent, name)? {
            Some(is) if is.ino() == ino => return Ok(true),
            Some(_) => parent.remove(name, false)?,
            None => {}
        }
        match parent.link(&file, name) {
            Err(error) if error.is(Errno::XDEV) => Ok(false),
            linked => linked.map(|()| true),
        }
    }

    /// Copies anything but a directory, unless an earlier restore has finished it.
    fn copy(&self, path: &Path, was: &Metadata, to: (&Dir, &OsStr)) -> Result<(), PathError> {
        let (parent, name) = to;
        if let Some(is) = self.left_over(parent, name)? {
            let key = |it: &Metadata| (it.file_type(), it.mtime(), it.mtime_nsec());
            if key(&is) == key(was) && (!is.is_file() || is.len() == was.len()) {
                return Ok(());
            }
            parent.remove(name, false)?;
        }
        if let Err(error) = self.make(Original { dir: self.mirror, path }, was, to) {
            // The user may give this path up, and must not find half a file then.
            return if_missing(parent.remove(name, false)).and(Err(error));
        }
        self.count(|report| report.copied += 1);
        Ok(())
    }

    fn make(
        &self,
        original: Original<'_>,
        was: &Metadata,
        (parent, name): (&Dir, &OsStr),
    ) -> Result<(), PathError> {
        let (from, to) = match FileType::from_raw_mode(was.mode()) {
            FileType::RegularFile => {
                let turn = (was.len() >= LARGE_BYTES).then(|| self.large.lock());
                let (from, to) = (original.open()?, parent.create(name)?);
                let wrote = |bytes| self.count(|report| report.bytes += bytes);
                copy_content((&from, was.len()), (&to, true), &wrote)
                    .map_err(|failure| failure.at(original, parent, name.as_ref()))?;
                // It is saved in several steps, and its mtime must not come before the last.
                if turn.map(drop).is_some() {
                    to.sync_all().map_err(parent.error(name))?;
                }
                (from, to)
            }
            kind => {
                let made = match kind {
                    FileType::Symlink => symlinkat(original.read_link()?, parent, name),
                    _ => mknodat(parent, name, kind, 0o600.into(), was.rdev()),
                };
                made.map_err(parent.error(name))?;
                (original.handle()?, parent.handle(name)?)
            }
        };
        let losses = copy_attributes((&from, was), &to, None).map_err(parent.error(name))?;
        self.tally.lose(original.path, losses);
        Ok(())
    }

    fn finish(&self, dir: &Path) -> Result<(), PathError> {
        let losses = finish_directory(self.mirror, self.top, dir, None)?;
        self.tally.lose(dir, losses);
        Ok(())
    }
}

/// Gives the top directory its attributes, with another mode if one is given.
pub(super) fn finish_top(mirror: &Dir, top: &Dir, mode: Option<u32>) -> Result<(), PathError> {
    if !finish_directory(mirror, top, Path::new(""), mode)?.is_empty() {
        print::note("the top directory did not get all its attributes");
    }
    Ok(())
}

fn finish_directory(
    mirror: &Dir,
    top: &Dir,
    dir: &Path,
    mode: Option<u32>,
) -> Result<Vec<Loss>, PathError> {
    let (from, to) = (mirror.handle(dir)?, top.file(dir, OFlags::DIRECTORY)?);
    copy_attributes((&from, &mirror.metadata(dir)?), &to, mode).map_err(top.error(dir))
}

/// Returns what the mount has refused. A copy without its owner or ACL stays private.
fn copy_attributes(
    (from, was): (&File, &Metadata),
    to: &File,
    mode: Option<u32>,
) -> io::Result<Vec<Loss>> {
    let (path, is, mut losses) = (by_descriptor(to), to.metadata()?, Vec::new());
    if (is.uid(), is.gid()) != (was.uid(), was.gid())
        && !is_allowed(chown(&path, Some(was.uid()), Some(was.gid())))?
    {
        losses.push(Loss::Owner);
    }
    let mut wanted = xattrs(from)?;
    wanted.retain(|name, _| name != MARK && !is_of_the_disk(name));
    if !losses.is_empty() || mode.is_some() {
        wanted.remove(OsStr::from_bytes(ACCESS_ACL));
    }
    // The copy may have inherited an ACL.
    for name in xattr_names(&path)?.iter().filter(|it| *it != MARK && !wanted.contains_key(*it)) {
        removexattr(&path, name)?;
    }
    for (name, value) in &wanted {
        if !is_allowed(setxattr(&path, name, value, XattrFlags::empty()).map_err(Into::into))? {
            losses.push(if is_acl(name.as_bytes()) { Loss::Acl } else { Loss::Xattrs });
        }
    }
    losses.dedup();
    if !was.is_symlink() && losses.iter().all(|loss| *loss == Loss::Xattrs) {
        set_mode(to, mode.unwrap_or(was.mode()) & 0o7777)?;
    }
    copy_times(was, to).map(|()| losses)
}

/// The line of progress.
struct Shown<'a>(&'a Report, Total);

impl std::fmt::Display for Shown<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self(Report { checked, bytes, .. }, total) = self;
        let (paths, all) = (counted(total.paths, "path"), print::bytes(total.bytes));
        write!(f, "{checked} of {paths}; copied {} of {all}", print::bytes(*bytes))
    }
}
