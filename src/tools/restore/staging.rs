//! Names the hidden staging directory of a restore, and removes abandoned staging directories.
//!
//! A restore that is killed leaves its staging directory behind, which counts towards the quota.
//! The next restore of the same path removes it. If the earlier restore is in fact still running,
//! it fails. It cannot publish the later restore's partial tree, because each name is random.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;

use data_encoding::HEXLOWER;
use md5::{Digest, Md5};
use rustix::fs::RenameFlags;
use rustix::io::Errno;

use okapifs_runtime::system::beneath::{Dir, PathError, hidden_name, if_there};

fn purpose(name: &OsStr) -> String {
    format!("restored-{}", HEXLOWER.encode(&Md5::digest(name.as_bytes())))
}

/// Returns a new name for the directory that will become `name`.
pub(super) fn name_for(name: &OsStr) -> OsString {
    hidden_name(&purpose(name))
}

/// Removes the directories that the caller's earlier restores of `name` have left in `parent`.
pub(super) fn remove_leftovers(parent: &Dir, name: &OsStr) -> Result<(), PathError> {
    let names = match parent.names() {
        Err(error) if error.is(Errno::ACCESS) => return Ok(()),
        names => names?,
    };
    let (prefix, caller) = (format!(".{}-", purpose(name)), rustix::process::geteuid().as_raw());
    for (found, _) in names.iter().filter(|(it, _)| it.as_bytes().starts_with(prefix.as_bytes())) {
        let is_ours = if_there(parent.metadata(found))?
            .is_some_and(|it| it.is_dir() && it.uid() == caller && it.mode() & 0o077 == 0);
        // Without the rename, a running restore could publish the tree during its removal.
        let doomed = name_for(name);
        if is_ours && if_there(parent.rename(found, &doomed, RenameFlags::NOREPLACE))?.is_some() {
            parent.remove_all(&doomed, &|| {})?;
        }
    }
    Ok(())
}
