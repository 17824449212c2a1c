//! The requests with which the volume plugin and the CSI driver manage container volumes.

use bincode::{Decode, Encode};

use crate::types::{Ino, Sealing, VolumeChanges};

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Asks for a [`Listing`] with all of the caller's volumes, or only the one with this name.
    List { name: Option<String> },
    /// A change names the inode, so a late one cannot hit a newer volume with the same name.
    Change { directory: Ino, change: Change },
    /// Asks when a volume's directory was created.
    Created { directory: Ino },
}

/// A change to a container volume. Every change is safe to repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Change {
    /// Turns an empty directory into a container volume, unless it already is one.
    Create(Settings),
    /// Raises the quota to at least this many bytes.
    Grow(u64),
    /// Keeps other clients from deleting the volume until the caller has deleted it too.
    Use,
    Delete,
    /// An administrator deletes the volume although clients use it.
    ForceDelete,
}

/// The settings of a new volume. Those that are `None` get their defaults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Settings {
    pub policy: VolumeChanges,
    pub sealing: Option<Sealing>,
    pub history_days: Option<u32>,
    pub protect_days: Option<u32>,
    /// The owner, group and mode apply to the volume's directory.
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mode: Option<u16>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Listing {
    /// The absolute path of the directory that the caller may mount.
    pub subtree: String,
    /// The absolute path of the directory that holds its volumes.
    pub home: String,
    pub volumes: Vec<Volume>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Volume {
    pub name: String,
    pub directory: Ino,
    pub state: State,
    /// The settings with which it was created.
    pub settings: Settings,
    pub quota_bytes: Option<u64>,
    pub used_bytes: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum State {
    Live,
    /// The volume is deleted, and the caller should remove its files.
    DeletedHere,
    /// The volume has just been deleted, and another process is removing its files.
    DeletedElsewhere,
}
