//! The handshake: the first frame in each direction on a connection.
//!
//! TLS has already proved that the peer holds a certificate from this cluster's CA, and established
//! its role and name. The hello settles the rest: the protocol level, the cluster's incarnation,
//! and whether the two clocks agree. Clocks matter because certificates and tokens expire by them,
//! and files get their times from them. The hello's encoding never changes, so any two versions can
//! tell each other that they are incompatible.
//!
//! After the hello, neither end *sends* anything newer than the level in [`Welcome::Accepted`].
//! Each end decodes incoming messages with the newest level that it knows, which works because a
//! level only adds to the formats (see docs/internals/formats.md).

use std::time::Duration;

use bincode::{Decode, Encode};

use crate::types::{ClusterId, Incarnation, Levels, Timestamp};

/// The maximum clock skew between the two ends of a connection.
pub const CLOCKS_APART_MAX: Duration = Duration::from_secs(5 * 60);

/// The connecting process's first message.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Hello {
    /// The levels that the sender supports.
    pub levels: Levels,
    /// The sender's cluster.
    pub cluster: ClusterId,
    /// The cluster's incarnation as the sender knows it; 0 when it does not know it yet.
    pub incarnation: Incarnation,
    pub time: Timestamp,
}

/// The accepting process's reply to a [`Hello`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Welcome {
    /// The handshake has succeeded.
    Accepted {
        /// The level that both ends use from now on.
        level: u32,
        /// The cluster's incarnation as the acceptor knows it.
        incarnation: Incarnation,
    },
    /// The two ends have no level in common.
    OtherLevels {
        /// The levels that the acceptor supports. A monitor reports its cluster's levels instead.
        ours: Levels,
    },
    /// The acceptor belongs to another cluster.
    OtherCluster { ours: ClusterId },
    /// The acceptor knows another incarnation of the cluster.
    OtherIncarnation { ours: Incarnation },
    /// The clocks of the two ends are further apart than [`CLOCKS_APART_MAX`].
    OtherTime {
        /// The time by the acceptor's clock.
        ours: Timestamp,
    },
}

/// Whether two clocks agree well enough.
pub fn clocks_agree(ours: Timestamp, theirs: Timestamp) -> bool {
    ours.seconds.abs_diff(theirs.seconds) <= CLOCKS_APART_MAX.as_secs()
}
