//! Quotas for users and groups: the requests of `okapifs quota`, and their share of a renewal.
//!
//! Such a quota belongs to a volume, and covers the files of one owner or group in it. All IDs in
//! these messages are the cluster's.

use std::collections::BTreeSet;
use std::fmt;

use bincode::{Decode, Encode};

use crate::types::{ClientPolicy, Ino, Limit, VolumeId};

/// Reading this attribute of a directory gives the caller's [`Request::Own`], encoded.
pub const OWN_ATTRIBUTE: &str = "user.okapifs.quotas";
/// Reading this attribute gives the [`ClientPolicy`] whose ID map the mount applies, encoded.
pub const POLICY_ATTRIBUTE: &str = "user.okapifs.policy";

/// The subject of a quota.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub enum Account {
    /// The default for every user but root. It has no files of its own.
    EachUser,
    User(u32),
    Group(u32),
}

impl Account {
    /// Returns the two accounts that an inode counts against.
    pub fn both(uid: u32, gid: u32) -> [Self; 2] {
        [Self::User(uid), Self::Group(gid)]
    }

    #[must_use]
    pub fn to_local(self, policy: &ClientPolicy) -> Self {
        self.mapped(|id| policy.to_local(id))
    }

    /// Reverses [`Self::to_local`]. Root squash applies only to new owners, so it has no part in this.
    #[must_use]
    pub fn to_cluster(self, policy: &ClientPolicy) -> Self {
        self.mapped(|id| ClientPolicy { root_squash: false, ..policy.clone() }.to_cluster(id))
    }

    fn mapped(self, map: impl FnOnce(u32) -> u32) -> Self {
        match self {
            Self::EachUser => self,
            Self::User(id) => Self::User(map(id)),
            Self::Group(id) => Self::Group(map(id)),
        }
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::EachUser => write!(f, "each user"),
            Self::User(id) => write!(f, "user {id}"),
            Self::Group(id) => write!(f, "group {id}"),
        }
    }
}

/// Bytes of content without holes, and inodes. In a limit, `u64::MAX` means that there is none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Amount {
    pub bytes: u64,
    pub files: u64,
}

impl Amount {
    pub const UNLIMITED: Self = Self { bytes: u64::MAX, files: u64::MAX };

    pub fn of_bytes(bytes: u64) -> Self {
        Self { bytes, files: 0 }
    }

    /// Returns the share of one inode that stores this many bytes.
    pub fn of_file(bytes: u64) -> Self {
        Self { bytes, files: 1 }
    }

    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        let bytes = self.bytes.saturating_add(other.bytes);
        Self { bytes, files: self.files.saturating_add(other.files) }
    }

    /// Subtracts each figure, down to zero.
    #[must_use]
    pub fn minus(self, other: Self) -> Self {
        let bytes = self.bytes.saturating_sub(other.bytes);
        Self { bytes, files: self.files.saturating_sub(other.files) }
    }

    pub fn fits_in(self, other: Self) -> bool {
        self.bytes <= other.bytes && self.files <= other.files
    }
}

/// The limits that were set for an account. A user follows [`Account::EachUser`] where one is `None`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Quota {
    pub bytes: Option<Limit>,
    pub files: Option<Limit>,
}

/// New values for the fields of a [`Quota`]. The outer `None` leaves a field unchanged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct QuotaChange {
    pub bytes: Option<Option<Limit>>,
    pub files: Option<Option<Limit>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Changes a quota. A volume's first limit starts a count of its files, and no limit applies
    /// until that has ended. Answered by [`admin::Response::Done`](super::admin::Response::Done).
    Set { directory: Ino, account: Account, change: QuotaChange },
    /// Asks how far that count is. Answered by [`Response::Counted`].
    Progress(VolumeId),
    /// Lists the accounts with files or a quota, in the volume that contains `dir` and in the volumes
    /// below `dir`. Answered by the next [`Response::Rows`] in ascending order, or none at the end.
    List { dir: Ino, after: Option<(VolumeId, Account)> },
    /// Like [`Self::List`], for a user and these groups, as far as they have limits. A volume below
    /// `dir` is omitted if the user cannot find it.
    Own { dir: Ino, uid: u32, groups: Vec<u32> },
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    /// The percentage of the files that are counted, or `None` if no count is running.
    Counted(Option<u8>),
    Rows(Vec<Row>),
}

/// An account in a volume.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Row {
    pub volume: VolumeId,
    /// The volume's path from the root.
    pub path: String,
    pub account: Account,
    pub quota: Quota,
    /// The limit that applies.
    pub limit: Amount,
    /// `None` for [`Account::EachUser`], and while the volume's files are not counted.
    pub used: Option<Amount>,
}

/// An account for which a mount writes. The mount names it in each renewal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Writer {
    pub volume: VolumeId,
    pub account: Account,
    /// The demand of a call that has failed with EDQUOT since the last renewal, or else zero.
    pub refused: Amount,
}

/// The reply to the [`Writer`]s of a renewal.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Remainders {
    /// The volumes in which quotas for users or groups apply.
    pub limited: BTreeSet<VolumeId>,
    /// For each writer, in order, its limit minus its use.
    pub left: Vec<Amount>,
}
