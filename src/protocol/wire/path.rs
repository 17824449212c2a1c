//! Paths as the monitors know them, with all that a mount needs to decrypt them.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bincode::{Decode, Encode};

use crate::types::{Ino, VolumeId};

/// One name in a path.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Component {
    /// The directory that has the name.
    pub dir: Ino,
    /// When that directory was created, in seconds since 1970.
    pub dir_created: i64,
    pub name: Vec<u8>,
    /// The volume with whose key the name is encrypted.
    pub key: Option<VolumeId>,
}

/// Joins the names into a relative path.
pub fn joined(path: &[Component]) -> PathBuf {
    path.iter().map(|component| OsStr::from_bytes(&component.name)).collect()
}
