//! The notice with which `okapifs recover` replaces a cluster's group of monitors.
//!
//! The incarnation rises by a random step, so two attempts that do not know of each other use
//! different stripe IDs. A notice that does not name a member's present recovery is a rival, and
//! the member ignores it.

use bincode::{Decode, Encode};

use super::{ClusterId, Incarnation, OpSeq, StripeId, Timestamp};

/// Says that a new group of monitors has taken over.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct RecoveryNotice {
    pub cluster: ClusterId,
    /// Chosen at random for each recovery attempt.
    pub id: u128,
    /// The incarnation that the new group names in its handshakes. It lies a random step above all
    /// known ones, so that two attempts that know nothing of each other use different stripe IDs.
    pub incarnation: Incarnation,
    /// The incarnation from which inode numbers are taken. It rises by only one, because a mount
    /// with `inode32` can represent only a few incarnations.
    pub inodes: Incarnation,
    /// `host:port` of the new group's first monitor.
    pub monitor: String,
    /// The earlier recoveries whose groups are retired. The cluster's first group always is.
    pub retires: Vec<u128>,
    pub time: Timestamp,
}

/// A notice with the signature of the cluster's certificate authority.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct SignedNotice {
    pub notice: RecoveryNotice,
    pub signature: Vec<u8>,
}

impl RecoveryNotice {
    /// Returns true if this recovery retires the group of an `earlier` one, or the cluster's first
    /// group if that is `None`. Two recoveries of which neither retires the other are rivals.
    pub fn supersedes(&self, earlier: Option<&Self>) -> bool {
        earlier.is_none_or(|earlier| self.retires.contains(&earlier.id))
    }

    /// The first state of the new group.
    pub fn first_state(&self) -> OpSeq {
        OpSeq(self.incarnation.first_number().unwrap_or(u64::MAX))
    }

    /// Stripes below this one were written before the recovery.
    pub fn first_stripe(&self) -> StripeId {
        StripeId(self.first_state().0)
    }
}
