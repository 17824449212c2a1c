//! Restores the directory tree, with its names, links and attributes.
//!
//! A directory's files are written in inode order. That is roughly the order in which they were
//! created, and therefore the order of their stripes. A directory gets its own mode and times after
//! all its entries are done. Otherwise its mode might forbid writing to it, and creating its last
//! file would change its mtime.

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, FileType, Mode, Timespec, Timestamps, XattrFlags, mknodat, setxattr, symlinkat,
    utimensat,
};

use super::metadata::Backup;
use super::newer::Newer;
use super::output::Output;
use super::{LOCKED, RescueError, Run, hints};
use okapifs_monitor::namespace::backup::{self, Xattrs};
use okapifs_monitor::namespace::query;
use okapifs_monitor::namespace::records::Inode;
use okapifs_monitor::store::{Read, StoreError};
use okapifs_protocol::crypto::volume::names::NameKey;
use okapifs_protocol::types::{FileKind, Ino, Sealing, Timestamp, sealed};
use okapifs_runtime::system::beneath::{Dir, by_descriptor};
use okapifs_runtime::system::copy::set_mode;

/// Writes the whole tree.
pub(super) fn restore(backup: &Backup, output: &mut Output<'_>) -> Result<(), RescueError> {
    let unfolded = backup.unfold(output.root, output.watch)?;
    output.summary.as_of = Some(backup.time);
    let (links, hints) = (HashMap::new(), None);
    let mut newer = Newer::find(unfolded.read(), output.stripes)?;
    let root = Tree { read: unfolded.read(), output, links, hints, newer: &mut newer }.fill()?;
    newer.save(output)?;
    // Removing the temporary store changes the root directory, so set its attributes afterwards.
    drop(unfolded);
    root.finish(output)
}

/// A tree that is being written.
struct Tree<'t, 'a> {
    read: &'t dyn Read,
    output: &'t mut Output<'a>,
    /// The first restored path of each inode that has several hard links, and its new number.
    links: HashMap<Ino, (PathBuf, u64)>,
    /// The runs from the stripes' hints, loaded when the first missing stripe is noticed.
    hints: Option<BTreeMap<Ino, Vec<Run>>>,
    newer: &'t mut Newer,
}

/// A directory that is being filled.
struct Filling {
    path: PathBuf,
    inode: Inode,
    xattrs: Xattrs,
    /// The entries that remain to be written, in reverse order.
    rest: Vec<(Ino, Vec<u8>)>,
}

impl Filling {
    fn finish(&self, output: &mut Output<'_>) -> Result<(), RescueError> {
        let opened = output.root.dir(&self.path).and_then(|dir| dir.handle(""));
        if let Some(dir) = output.made(&self.path, opened.map_err(io::Error::from))? {
            dress(&dir, &self.path, &self.inode, &self.xattrs, output);
        }
        Ok(())
    }
}

impl Tree<'_, '_> {
    /// Writes the whole tree, and returns the root, whose attributes the caller must still set.
    fn fill(mut self) -> Result<Filling, RescueError> {
        self.output.begins(backup::stored_bytes(self.read)?);
        let root = backup::inode(self.read, Ino::ROOT)?;
        let root = root.ok_or_else(|| StoreError("the backup has no root directory".to_owned()))?;
        let mut dir = self.enter(Ino::ROOT, root, PathBuf::new())?;
        let mut above = Vec::new();
        loop {
            let Some((ino, name)) = dir.rest.pop() else {
                self.output.list_losses(&dir.path)?;
                let Some(parent) = above.pop() else { return Ok(dir) };
                dir.finish(self.output)?;
                dir = parent;
                continue;
            };
            if !backup::is_name(&name) {
                let (dir, name) = (self.output.shown(&dir.path), name.escape_ascii());
                self.output
                    .lacks(format_args!("{dir}: \"{name}\" is not a valid name, and is left out"));
                continue;
            }
            let path = dir.path.join(OsStr::from_bytes(&name));
            match backup::inode(self.read, ino)? {
                None => {
                    self.output.lacks(format_args!(
                        "{}: nothing is known of it",
                        self.output.shown(&path)
                    ));
                }
                Some(inode) if inode.is_directory() => {
                    if self
                        .output
                        .make(&path, |dir, name| Ok(dir.make_dir(name, 0o700)?))?
                        .is_some()
                    {
                        above.push(std::mem::replace(&mut dir, self.enter(ino, inode, path)?));
                    }
                }
                Some(inode) => self.name(ino, &inode, path)?,
            }
        }
    }

    fn enter(&mut self, ino: Ino, inode: Inode, path: PathBuf) -> Result<Filling, RescueError> {
        self.output.summary.directories += 1;
        let mut rest = backup::names(self.read, ino)?;
        if self.output.stripes.key.is_none()
            && query::encryption(self.read, inode.volume)?.is_some()
        {
            self.output.lacks(format_args!("{} is {LOCKED}", self.output.shown(&path)));
            rest.clear();
        } else if let Some(key) = self.name_key(&inode)? {
            for (_, name) in &mut rest {
                self.open(name, &path, |name| key.decrypt_name(ino, name));
            }
        }
        rest.sort_unstable_by(|one, other| other.cmp(one));
        let xattrs = self.xattrs(ino, &inode, &path)?;
        Ok(Filling { path, inode, xattrs, rest })
    }

    /// Returns the key for the names in the inode's volume, or `None` if they are not encrypted or
    /// no master key was given.
    fn name_key(&self, inode: &Inode) -> Result<Option<NameKey>, StoreError> {
        let sealing = query::encryption(self.read, inode.volume)?.map(|is| is.sealing);
        let master =
            self.output.stripes.key.as_ref().filter(|_| sealing == Some(Sealing::ContentsAndNames));
        Ok(master.map(|master| NameKey::new(&master.of_names(inode.volume))))
    }

    /// Decrypts a name or value in place. On failure it stays encrypted, because a file with a
    /// strange name is better than no file.
    fn open(&mut self, sealed: &mut Vec<u8>, at: &Path, open: impl Fn(&[u8]) -> Option<Vec<u8>>) {
        match open(sealed) {
            Some(plain) => *sealed = plain,
            None => {
                self.output.lacks(format_args!(
                    "{}: a name or value stays encrypted",
                    self.output.shown(at)
                ));
            }
        }
    }

    fn xattrs(&mut self, ino: Ino, inode: &Inode, path: &Path) -> Result<Xattrs, StoreError> {
        let mut xattrs = backup::xattrs(self.read, ino)?;
        for (name, value) in &mut xattrs {
            if sealed::covers_xattr(inode.volume, ino, name)
                && let Some(key) = self.name_key(inode)?
            {
                self.open(value, path, |value| key.decrypt_value(ino, name, value));
            }
        }
        Ok(xattrs)
    }

    /// Returns a file's runs, and the ranges that come from stripes that the backup does not list.
    fn runs(&mut self, ino: Ino) -> Result<(Vec<Run>, Vec<Range<u64>>), StoreError> {
        let extents = backup::extents(self.read, ino)?;
        let runs: Vec<Run> = extents.map(|found| found.map(Run::from)).collect::<Result<_, _>>()?;
        let stripes = self.output.stripes;
        if runs.iter().all(|run| stripes.has(run.stripe)) {
            return Ok((runs, Vec::new()));
        }
        let hints = match &mut self.hints {
            Some(hints) => hints,
            none => none.insert(hints::whole_files(stripes, &backup::stripes(self.read)?)),
        };
        let known = hints.get(&ino).map(Vec::as_slice).unwrap_or_default();
        Ok(hints::found_again(runs, stripes, known))
    }

    /// Creates a non-directory inode at `path`, or a hard link if the inode was already restored.
    fn name(&mut self, ino: Ino, inode: &Inode, path: PathBuf) -> Result<(), RescueError> {
        if let Some((first, number)) = self.links.get(&ino) {
            let root = self.output.root;
            let link = |dir: &Dir, name: &OsStr| match root.handle(first)? {
                file if file.metadata()?.ino() == *number => Ok(dir.link(&file, name)?),
                _ => Err(replaced()),
            };
            return self.output.make(&path, link).map(drop);
        }
        let made = match inode.kind {
            FileKind::Regular => {
                let (runs, uncertain) = self.runs(ino)?;
                let file = self.output.file(&path, inode.size, runs, &uncertain, inode.md5)?;
                file.inspect(|file| self.newer.compare(ino, (file, &path), self.output.stripes))
            }
            _ => {
                let mut inode = inode.clone();
                if let Some(key) = self.name_key(&inode)?.filter(|_| !inode.target.is_empty()) {
                    self.open(&mut inode.target, &path, |target| key.decrypt_target(ino, target));
                }
                let made = self.output.make(&path, |dir, name| make_special(dir, name, &inode))?;
                self.output.summary.others += u64::from(made.is_some());
                made
            }
        };
        if let Some(file) = made {
            let xattrs = self.xattrs(ino, inode, &path)?;
            dress(&file, &path, inode, &xattrs, self.output);
            if inode.nlink > 1
                && let Some(found) = self.output.made(&path, file.metadata())?
            {
                self.links.insert(ino, (path, found.ino()));
            }
        }
        Ok(())
    }
}

fn make_special(dir: &Dir, name: &OsStr, inode: &Inode) -> io::Result<File> {
    let kind = match inode.kind {
        FileKind::Symlink => FileType::Symlink,
        FileKind::Fifo => FileType::Fifo,
        FileKind::Socket => FileType::Socket,
        FileKind::CharDevice => FileType::CharacterDevice,
        FileKind::BlockDevice => FileType::BlockDevice,
        FileKind::Regular | FileKind::Directory => unreachable!("they are made elsewhere"),
    };
    match kind {
        FileType::Symlink => symlinkat(inode.target.as_slice(), dir, name)?,
        _ => mknodat(dir, name, kind, Mode::RUSR | Mode::WUSR, inode.rdev.into())?,
    }
    let made = dir.handle(name)?;
    (FileType::from_raw_mode(made.metadata()?.mode()) == kind).then_some(made).ok_or_else(replaced)
}

fn replaced() -> io::Error {
    io::Error::other("another program has replaced it; repeat the rescue below a private directory")
}

/// Sets a file's owner, mode, extended attributes and times. The order matters: changing the owner
/// clears setuid bits and capabilities, and each step changes timestamps. If the owner cannot be
/// set, the setuid and setgid bits are omitted, because the file would run as the wrong user.
fn dress(
    file: &File,
    path: &Path,
    inode: &Inode,
    xattrs: &[(Vec<u8>, Vec<u8>)],
    output: &mut Output<'_>,
) {
    let exact = by_descriptor(file);
    let owned = chown(&exact, Some(inode.uid), Some(inode.gid));
    let mode = u32::from(inode.mode) & if owned.is_ok() { 0o7777 } else { 0o1777 };
    let mut outcomes = vec![("the owner".to_owned(), owned)];
    if inode.kind != FileKind::Symlink {
        outcomes.push(("the mode".to_owned(), set_mode(file, mode)));
    }
    for (name, value) in xattrs {
        let set = setxattr(&exact, name.as_slice(), value, XattrFlags::empty());
        let what = format!("the extended attribute {}", name.escape_ascii());
        outcomes.push((what, set.map_err(io::Error::from)));
    }
    let times =
        Timestamps { last_access: timespec(inode.atime), last_modification: timespec(inode.mtime) };
    let set = utimensat(CWD, &exact, &times, AtFlags::empty());
    outcomes.push(("the times".to_owned(), set.map_err(io::Error::from)));
    for (what, outcome) in outcomes {
        if let Err(error) = outcome {
            let why = format!("{}: {error}", output.shown(path));
            output.lacks_once(format!("{what} cannot be restored"), why);
        }
    }
}

fn timespec(time: Timestamp) -> Timespec {
    Timespec { tv_sec: time.seconds, tv_nsec: time.nanos.into() }
}
