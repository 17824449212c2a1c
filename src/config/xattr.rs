//! Accesses extended attributes on a mount, which commands use to query the mount about a file.

use std::path::Path;

use anyhow::Context;
use rustix::io::Errno;

/// Longest value that is asked for, in bytes.
const VALUE_MAX: usize = 64 << 10;

/// The value of an extended attribute of `path`. `None` when the filesystem there does not know it: the path is
/// on no OkapiFS mount.
pub(crate) fn get(path: &Path, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
    let mut value = Vec::with_capacity(VALUE_MAX);
    match rustix::fs::getxattr(path, name, rustix::buffer::spare_capacity(&mut value)) {
        Ok(_) => Ok(Some(value)),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("{} cannot be read", path.display())),
    }
}
