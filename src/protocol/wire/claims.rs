//! The requests with which the CSI driver manages Kubernetes claims and their snapshots.

use std::collections::BTreeMap;
use std::fmt;

use bincode::{Decode, Encode};

use super::containers::{self, Settings};
use crate::types::{Ino, Timestamp, VolumeId};

/// The driver may create and delete only snapshots whose names begin with this.
pub const SNAPSHOT_PREFIX: &str = "k8s-";
/// Each mount below this directory shows a single volume or snapshot.
pub const MOUNTS_DIR: &str = "/run/okapifs-csi/claims";

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Lists the caller's live volumes, or only the one with this name.
    List {
        name: Option<String>,
    },
    /// Asks for a named snapshot of one of the caller's volumes.
    Snapshot {
        directory: Ino,
        name: String,
    },
    /// Asks for the claim of each volume in the cluster.
    Names,
    Change {
        directory: Ino,
        change: Change,
    },
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    Volumes(Vec<Volume>),
    Snapshot(Option<Snapshot>),
    Names(BTreeMap<VolumeId, String>),
    /// Lists the disconnected mounts whose unsaved writes a new snapshot may lack.
    Changed(Vec<String>),
}

/// A change to a claim's volume. Every change is safe to repeat.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Change {
    /// Turns an empty directory into a provisional volume.
    Create(Box<NewVolume>),
    /// The holder of this generation has copied and synced all files.
    Filled {
        generation: u64,
    },
    /// Records the claim's `NAMESPACE/NAME`, and makes a filled volume permanent.
    Bind(String),
    /// Deletes the volume unless it is permanent.
    Discard,
    /// Records whether Kubernetes has lost the node that holds this generation.
    SetRecallable {
        generation: u64,
        is_recallable: bool,
    },
    /// Ends a recallable hold, after its mount has saved its changes.
    Recall {
        generation: u64,
    },
    CreateSnapshot(String),
    DeleteSnapshot(String),
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct NewVolume {
    pub settings: Settings,
    /// `NAMESPACE/NAME`.
    pub claim: String,
    pub is_single_node: bool,
    /// The volume to copy, and its snapshot. A clone names none, and gets a temporary one.
    pub source: Option<(Ino, Option<String>)>,
}

/// Pods may use only a permanent volume. The other two stages are called provisional.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub enum Stage {
    Unfilled(Source),
    Filled,
    #[default]
    Permanent,
}

/// The snapshot from which a volume is copied.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Source {
    pub directory: Ino,
    pub snapshot: String,
    /// True if the snapshot exists only for this copy.
    pub is_temporary: bool,
    pub used_bytes: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Volume {
    pub container: containers::Volume,
    /// The absolute path of its directory.
    pub path: String,
    /// `NAMESPACE/NAME`, or empty if no claim was recorded.
    pub claim: String,
    pub is_single_node: bool,
    pub stage: Stage,
    /// The generation of the latest hold, or 0.
    pub generation: u64,
    /// The node of the latest hold, even if that has ended.
    pub last_node: Option<String>,
    /// `None` while the hold is free.
    pub holder: Option<Holder>,
    /// Whether it has snapshots that the driver has created.
    pub has_snapshots: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Holder {
    pub node: String,
    pub is_recallable: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Snapshot {
    pub time: Timestamp,
    pub size: VolumeSize,
}

/// The size of a volume when a snapshot was taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct VolumeSize {
    pub used_bytes: u64,
    /// The smallest quota for a copy: the larger of the volume's quota and its usage.
    pub restore_bytes: u64,
}

/// One mount's exclusive right to a volume. The mount presents it whenever it opens a session.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Hold {
    pub directory: Ino,
    /// One more than the previous holder's.
    pub generation: u64,
    /// Tells apart two mounts that compete for one generation.
    pub nonce: u64,
    /// The name of the Kubernetes node.
    pub node: String,
}

impl Hold {
    /// Parses the value of the mount option `hold`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut fields = text.splitn(4, ':');
        let mut number = || fields.next()?.parse::<u64>().ok();
        let (directory, generation, nonce) = (Ino(number()?), number()?, number()?);
        Some(Self { directory, generation, nonce, node: fields.next()?.to_owned() })
    }
}

impl fmt::Display for Hold {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}:{}:{}", self.directory.0, self.generation, self.nonce, self.node)
    }
}
