//! Deferred operations: changes that the holder of a directory's delegation has already
//! acknowledged to programs, and sends later ([`Op::Steps`](super::mutations::Op::Steps)).
//!
//! Each carries its inode number and its time by the holder's clock, so nothing that a program has
//! seen changes when it is sent.

use bincode::{Decode, Encode};

use super::mutations::{Create, HeldAttrs};
use crate::types::{DataVersion, Ino, Timestamp};

/// The maximum number of [`DeferredOp`]s in one request.
pub const DEFERRED_OPS_MAX: usize = 256;

/// A change in a delegated directory.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum DeferredOp {
    /// Creates an inode.
    Make { create: Create, time: Timestamp },
    /// Sets attributes of a delegated directory, or of an inode that was created in one.
    Set(HeldAttrs),
    /// Removes an inode's only name. A directory must be delegated too, and empty.
    Remove {
        entry: Named,
        /// The version of the content that the program meant to remove.
        dv: DataVersion,
        /// The generation of a pin, as in [`Query::Open`](super::queries::Query::Open), if the file
        /// is still in use on the holder's machine.
        pin: Option<u64>,
        time: Timestamp,
    },
    /// Replaces the only name of a non-directory with a free name in the same directory.
    Rename { entry: Named, new_name: Vec<u8>, time: Timestamp },
}

/// A name in a directory, and the inode that it refers to.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Named {
    pub parent: Ino,
    pub name: Vec<u8>,
    pub ino: Ino,
}

impl DeferredOp {
    /// Returns the inode that this operation creates, changes or removes.
    pub fn ino(&self) -> Ino {
        match self {
            Self::Make { create, .. } => create.ino,
            Self::Set(set) => set.ino,
            Self::Remove { entry, .. } | Self::Rename { entry, .. } => entry.ino,
        }
    }

    /// Returns the directory whose entries this operation changes.
    pub fn parent(&self) -> Option<Ino> {
        self.made().map(|create| create.parent).or(self.left().map(|entry| entry.parent))
    }

    pub fn time(&self) -> Timestamp {
        match self {
            Self::Make { time, .. } | Self::Remove { time, .. } | Self::Rename { time, .. } => {
                *time
            }
            Self::Set(set) => set.ctime,
        }
    }

    pub fn made(&self) -> Option<&Create> {
        match self {
            Self::Make { create, .. } => Some(create),
            _ => None,
        }
    }

    /// Returns the name that this operation removes.
    pub fn left(&self) -> Option<&Named> {
        match self {
            Self::Remove { entry, .. } | Self::Rename { entry, .. } => Some(entry),
            _ => None,
        }
    }

    /// Returns the name that this operation adds.
    pub fn new_name(&self) -> Option<&[u8]> {
        match self {
            Self::Make { create, .. } => Some(&create.name),
            Self::Rename { new_name, .. } => Some(new_name),
            _ => None,
        }
    }

    /// Returns the names that this operation removes and adds.
    pub fn names(&self) -> impl Iterator<Item = &[u8]> {
        self.left().map(|entry| &entry.name[..]).into_iter().chain(self.new_name())
    }

    /// Returns the removed inode and the generation of its pin, if the holder still uses it.
    pub fn pin(&self) -> Option<(Ino, u64)> {
        let Self::Remove { entry, pin, .. } = self else { return None };
        pin.map(|generation| (entry.ino, generation))
    }

    pub fn removed(&self) -> Option<Ino> {
        matches!(self, Self::Remove { .. }).then(|| self.ino())
    }
}
