//! Accesses extended attributes on a mount, which commands use to query the mount about a file.

use std::path::Path;

use anyhow::Context;
use rustix::io::Errno;

/// The maximum length of a value, in bytes.
const VALUE_MAX: usize = 64 << 10;

/// Returns the value of an extended attribute of `path`. Returns `None` if the filesystem does not
/// know the attribute, which means that the path is not on an OkapiFS mount.
pub fn get(path: &Path, name: &str) -> anyhow::Result<Option<Vec<u8>>> {
    let mut value = Vec::with_capacity(VALUE_MAX);
    match rustix::fs::getxattr(path, name, rustix::buffer::spare_capacity(&mut value)) {
        Ok(_) => Ok(Some(value)),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error).with_context(|| format!("{} cannot be read", path.display())),
    }
}
