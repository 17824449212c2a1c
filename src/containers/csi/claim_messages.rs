//! The messages with which the controller asks the driver for what CSI cannot express.

use super::messages::CreateVolumeRequest;

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Provision {
    #[prost(message, required, tag = "1")]
    pub(crate) volume: CreateVolumeRequest,
    /// `NAMESPACE/NAME`.
    #[prost(string, tag = "2")]
    pub(crate) claim: String,
    #[prost(bool, tag = "3")]
    pub(crate) is_single_node: bool,
    /// The name of a volume to clone, or the handle of a snapshot.
    #[prost(string, optional, tag = "4")]
    pub(crate) source: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct Progress {
    /// Says how far the copy has come. It is `None` once the volume is filled.
    #[prost(string, optional, tag = "1")]
    pub(crate) unfinished: Option<String>,
    #[prost(string, optional, tag = "2")]
    pub(crate) warning: Option<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ClaimedVolumes {
    #[prost(message, repeated, tag = "1")]
    pub(crate) volumes: Vec<ClaimedVolume>,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct ClaimedVolume {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    /// `NAMESPACE/NAME`, or empty.
    #[prost(string, tag = "2")]
    pub(crate) claim: String,
    #[prost(bool, tag = "3")]
    pub(crate) is_provisional: bool,
    /// The node that has the hold of this generation.
    #[prost(string, optional, tag = "4")]
    pub(crate) holder: Option<String>,
    #[prost(uint64, tag = "5")]
    pub(crate) generation: u64,
    #[prost(bool, tag = "6")]
    pub(crate) is_recallable: bool,
}

#[derive(Clone, PartialEq, prost::Message)]
pub(crate) struct SnapshotStatus {
    /// Nanoseconds since 1970.
    #[prost(int64, tag = "1")]
    pub(crate) creation_time: i64,
    #[prost(uint64, tag = "2")]
    pub(crate) restore_size: u64,
    #[prost(string, optional, tag = "3")]
    pub(crate) warning: Option<String>,
}
