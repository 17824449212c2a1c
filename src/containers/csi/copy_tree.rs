//! Copies a snapshot into an empty volume, as `cp --archive` would.
//!
//! This runs as root on a tree that a pod has built, so it follows no symbolic link. It copies
//! several directories at once, and remembers only the waiting directories and the hard links.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::{FileType, Mode, OFlags, mknodat, symlinkat};

use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::system::copy::{copy_rights, copy_times, next_data};
use okapifs_runtime::system::side_by_side::side_by_side;

const CHUNK_BYTES: u64 = 1 << 20;

struct Copier<'a> {
    from: &'a Dir,
    to: &'a Dir,
    /// The first copy of each inode that has several names.
    linked: Mutex<HashMap<u64, PathBuf>>,
}

/// A directory that is not created yet. The last one in a parent sets the parent's attributes.
struct Waiting {
    path: PathBuf,
    parent: Arc<PathBuf>,
}

pub(super) fn copy_tree(from: &Dir, to: &Dir) -> Result<(), PathError> {
    let copier = Copier { from, to, linked: Mutex::default() };
    side_by_side(copier.fill(PathBuf::new())?, |Waiting { path, parent }| {
        let (dir, name) = to.parent_of(&path)?;
        dir.make_dir(name, 0o700)?;
        copier.leave(parent)?;
        copier.fill(path)
    })
}

impl Copier<'_> {
    /// Copies the files in a directory, and returns its subdirectories.
    fn fill(&self, path: PathBuf) -> Result<Vec<Waiting>, PathError> {
        let (from, to) = (self.from.dir(&path)?, self.to.dir(&path)?);
        let (path, mut waiting) = (Arc::new(path), Vec::new());
        for (name, is_directory) in from.names()? {
            match is_directory {
                true => waiting.push(Waiting { path: path.join(name), parent: Arc::clone(&path) }),
                false => self.copy_file((&from, &to), &path, &name)?,
            }
        }
        self.leave(path)?;
        Ok(waiting)
    }

    fn leave(&self, directory: Arc<PathBuf>) -> Result<(), PathError> {
        let Some(path) = Arc::into_inner(directory) else { return Ok(()) };
        copy_attributes(&self.from.handle(&path)?, &self.to.handle(&path)?)
            .map_err(self.to.error(&path))
    }

    fn copy_file(
        &self,
        (from, to): (&Dir, &Dir),
        parent: &Path,
        name: &OsStr,
    ) -> Result<(), PathError> {
        let old = from.handle(name)?;
        let was = old.metadata().map_err(from.error(name))?;
        // The lock is held until the first name exists.
        let linked = (was.nlink() > 1).then(|| self.linked.lock());
        if let Some(first) = linked.as_ref().and_then(|linked| linked.get(&was.ino())).cloned() {
            drop(linked);
            return to.link(&self.to.handle(first)?, name);
        }
        let new = create_like((from, to), name, &was)?;
        if let Some(mut linked) = linked {
            linked.insert(was.ino(), parent.join(name));
        }
        if was.is_file() && was.len() > 0 {
            copy_content(&from.file(name, OFlags::RDONLY)?, &new, &was).map_err(to.error(name))?;
        }
        copy_attributes(&old, &new).map_err(to.error(name))
    }
}

fn create_like((from, to): (&Dir, &Dir), name: &OsStr, was: &Metadata) -> Result<File, PathError> {
    let made = match FileType::from_raw_mode(was.mode()) {
        FileType::RegularFile => return to.create(name),
        FileType::Symlink => symlinkat(from.read_link(name)?, to, name),
        kind => mknodat(to, name, kind, Mode::empty(), was.rdev()),
    };
    made.map_err(to.error(name))?;
    to.handle(name)
}

/// Keeps the holes, because a sparse file could otherwise exceed the quota.
fn copy_content(from: &File, to: &File, was: &Metadata) -> io::Result<()> {
    let (size, is_sparse) = (was.len(), was.blocks() * 512 < was.len());
    let (mut buffer, mut done) = (vec![0; size.min(CHUNK_BYTES) as usize], 0);
    while done < size {
        let data = if is_sparse { next_data(from, done)? } else { Some(done..size) };
        let Some(data) = data else { return to.set_len(size) };
        done = data.end.min(size);
        for offset in (data.start..done).step_by(CHUNK_BYTES as usize) {
            let chunk = &mut buffer[..(done - offset).min(CHUNK_BYTES) as usize];
            from.read_exact_at(chunk, offset)?;
            to.write_all_at(chunk, offset)?;
        }
    }
    Ok(())
}

fn copy_attributes(from: &File, to: &File) -> io::Result<()> {
    if !copy_rights(from, to)? {
        return Err(io::Error::other("this node's client may not set its owner or attributes"));
    }
    copy_times(&from.metadata()?, to)
}
