//! Compares two versions of a file, reading as little as possible.
//!
//! Size and mtime prove nothing, because programs change a file and keep both. An equal ctime does
//! prove that nothing has changed. Otherwise the mount can often tell that two files have the same
//! content; only if it cannot are the bytes read.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use rustix::fs::OFlags;

use super::snapshots::if_shown;
use super::stat::Stat;
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::system::copy::xattrs;

/// The real inode number and the version of its content, as `INODE.VERSION`.
const VERSION: &str = "user.okapifs.version";
/// A hash of the places where the content is stored.
const EXTENTS: &str = "user.okapifs.extents";

/// A larger file that was written again with a new mtime counts as changed without being read.
const REWRITE_COMPARED_MAX: u64 = 16 << 20;
const CHUNK_BYTES: u64 = 1 << 20;

/// A file in the present or in a snapshot.
#[derive(Clone, Copy)]
pub(super) struct Side<'a> {
    pub(super) dir: &'a Dir,
    pub(super) path: &'a Path,
    pub(super) stat: &'a Stat,
}

/// The most significant difference between two files.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Difference {
    None,
    /// Only the mtime differs, which does not count as a new version.
    Time,
    /// The mode, the owner or extended attributes.
    Attributes,
    Content,
}

/// Returns true if a name in two directories leads to different versions of a file.
pub fn is_changed(one: &Dir, other: &Dir, path: &Path) -> Result<bool, PathError> {
    let (a, b) = (one.metadata(path)?.into(), other.metadata(path)?.into());
    let sides = (Side { dir: one, path, stat: &a }, Side { dir: other, path, stat: &b });
    Ok(difference(sides.0, sides.1)? > Difference::Time)
}

/// Compares two files. Whatever the caller may not read counts as different. The entries of a
/// directory do not count as its content.
pub(super) fn difference(one: Side<'_>, other: Side<'_>) -> Result<Difference, PathError> {
    if one.stat.is_untouched(other.stat) {
        return Ok(Difference::None);
    }
    if if_shown(has_same_content(one, other))? != Some(true) {
        return Ok(Difference::Content);
    }
    let has_same_xattrs = || Ok(one.xattrs()? == other.xattrs()?);
    if one.stat.permissions() != other.stat.permissions()
        || if_shown(has_same_xattrs())? != Some(true)
    {
        return Ok(Difference::Attributes);
    }
    Ok(if one.stat.modified == other.stat.modified { Difference::None } else { Difference::Time })
}

fn has_same_content(one: Side<'_>, other: Side<'_>) -> Result<bool, PathError> {
    let (a, b) = (one.stat, other.stat);
    if a.is_dir() || b.is_dir() {
        return Ok(a.kind() == b.kind());
    }
    if (a.kind(), a.size, a.rdev) != (b.kind(), b.size, b.rdev) {
        return Ok(false);
    }
    if a.kind() == libc::S_IFLNK {
        return Ok(one.dir.read_link(one.path)? == other.dir.read_link(other.path)?);
    }
    let agree_on = |name: &str| {
        let value = one.attribute(name)?;
        Ok::<_, PathError>(value.is_some() && value == other.attribute(name)?)
    };
    if a.size == 0 || agree_on(VERSION)? {
        return Ok(true);
    }
    if a.modified != b.modified && a.size > REWRITE_COMPARED_MAX {
        return Ok(false);
    }
    Ok(agree_on(EXTENTS)? || has_same_bytes(one, other)?)
}

fn has_same_bytes(one: Side<'_>, other: Side<'_>) -> Result<bool, PathError> {
    let (a, b) = (one.open()?, other.open()?);
    loop {
        let chunk = one.next_chunk(&a)?;
        if chunk != other.next_chunk(&b)? {
            return Ok(false);
        }
        if chunk.is_empty() {
            return Ok(true);
        }
    }
}

impl Side<'_> {
    /// Returns the real inode number and the version of the content, if the mount reports them.
    pub(super) fn version(self) -> Result<Option<(u64, u64)>, PathError> {
        let text = if_shown(self.attribute(VERSION))?.flatten().unwrap_or_default();
        let numbers = text.split_once('.');
        Ok(numbers.and_then(|(ino, version)| ino.parse().ok().zip(version.parse().ok())))
    }

    fn attribute(self, name: &str) -> Result<Option<String>, PathError> {
        self.dir.attribute(self.path, name)
    }

    fn xattrs(self) -> Result<impl PartialEq, PathError> {
        xattrs(&self.dir.handle(self.path)?).map_err(self.dir.error(self.path))
    }

    fn open(self) -> Result<File, PathError> {
        self.dir.regular(self.path, OFlags::RDONLY)
    }

    fn next_chunk(self, file: &File) -> Result<Vec<u8>, PathError> {
        let mut chunk = Vec::with_capacity(self.stat.size.min(CHUNK_BYTES) as usize);
        file.take(CHUNK_BYTES).read_to_end(&mut chunk).map_err(self.dir.error(self.path))?;
        Ok(chunk)
    }
}
