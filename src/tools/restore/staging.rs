//! Names the hidden directory in which a tree is restored, and removes those of killed restores.
//!
//! A leftover would use up the quota that the next attempt needs. Each attempt has its own name, so
//! a restore that is still running can never publish another one's partial tree. It fails instead,
//! as one of two restores to the same name must.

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
