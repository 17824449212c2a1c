//! Identifiers. Each has its own type, so that an inode number can never be passed as a stripe ID.

use std::fmt;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};

/// The numbers of incarnation i begin at i · 2^44 (*format*).
const INCARNATION_SHIFT: u32 = 44;

macro_rules! id_type {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode, Serialize, Deserialize,
        )]
        #[serde(transparent)]
        pub struct $name(pub $int);

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(&self.0, f)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, concat!(stringify!($name), "({})"), self)
            }
        }
    };
}

id_type! {
    /// Position of a command in the replicated history: one per command, strictly rising. Also the
    /// `birth` of every value that the command wrote.
    OpSeq(u64)
}
id_type! {
    /// An inode number, from a range leased to a session; never used twice. Its top 16 bits name
    /// the metadata shard (0 today).
    Ino(u64)
}
id_type! {
    /// Identifies a stripe, and never refers to any other content. It comes from a range leased to
    /// a session.
    StripeId(u64)
}
id_type! {
    /// A storage server; the `OpSeq` of the command that created it, never used twice.
    ServerId(u64)
}
id_type! {
    MonitorId(u64)
}
id_type! {
    /// A client's session with the monitors; the `OpSeq` of the command that opened it.
    SessionId(u64)
}
id_type! {
    /// A volume: the inode number of its root directory.
    VolumeId(u64)
}
id_type! {
    /// Rises by one with each registration of a server: an ack from an older epoch proves nothing,
    /// because the disk behind it may have been lost since.
    Epoch(u32)
}
id_type! {
    /// Rises when a cluster is recovered after a disaster, or its monitors are restored from an
    /// older state. Each allocated number encodes its incarnation. Handshakes name the incarnation
    /// in which the cluster was founded or last recovered.
    Incarnation(u32)
}
id_type! {
    /// Rises by one with every content commit to an inode.
    DataVersion(u64)
}
id_type! {
    /// A shard's position in its stripe: data shards are 0..k, parity shards k..k+m.
    ShardIndex(u8)
}
id_type! {
    /// A logical time in the leader's table of shared leases, which rises with every change to the
    /// table. It is meaningless after a change of leader.
    LeaseStamp(u64)
}
id_type! {
    /// The owner of a file lock within one session: a process or an open file, as the client's
    /// kernel identifies it.
    LockOwner(u64)
}
id_type! {
    /// One of a session's reply slots; each has at most one operation in flight.
    Slot(u16)
}
id_type! {
    /// Sequence number of an operation within its slot, starting at 1, rising by one per operation.
    /// The same (session, slot, seq) sent again is the same operation and gets the same answer.
    SlotSeq(u64)
}

/// Identity of a cluster: 128 random bits made by `okapifs init`, shown as 32 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default, Encode, Decode)]
pub struct ClusterId(pub u128);

impl ClusterId {
    /// Reads the 32 hex digits that `Display` writes.
    pub fn parse(text: &str) -> Option<Self> {
        (text.len() == 32).then(|| u128::from_str_radix(text, 16).ok()).flatten().map(Self)
    }
}

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ClusterId({self})")
    }
}

impl Ino {
    /// The root directory of the filesystem (and of its first volume). The kernel calls it 1 as
    /// well.
    pub const ROOT: Self = Self(1);
    /// The bits of the counter that keep their place in a narrow number.
    const LOW: u64 = (1 << 30) - 1;

    /// Returns the same bits in the order in which a mount with `inode32` shows them.
    pub fn narrow(self) -> u64 {
        let (incarnation, count) = (self.0 >> 44, self.0 & ((1 << 44) - 1));
        let (low, high) = (count & Self::LOW | (incarnation & 3) << 30, count >> 30);
        low | high << 32 | (incarnation >> 2) << 46
    }

    /// The inverse of [`Self::narrow`].
    pub fn from_narrow(shown: u64) -> Self {
        let count = shown & Self::LOW | (shown >> 32 & ((1 << 14) - 1)) << 30;
        let incarnation = shown >> 30 & 3 | (shown >> 46) << 2;
        Self(incarnation << 44 | count)
    }

    /// Returns this number with a mark that refers to content, or an inode, that exists only in
    /// snapshots.
    #[must_use]
    pub fn past(self) -> Self {
        Self(self.0 | PAST)
    }

    /// Returns true if this number has the mark of [`Self::past`].
    pub fn is_past(self) -> bool {
        self.0 & PAST != 0
    }

    /// Returns this number without the mark of [`Self::past`].
    #[must_use]
    pub fn present(self) -> Self {
        Self(self.0 & !PAST)
    }
}

impl VolumeId {
    /// The volume that every cluster starts with, mounted at `/`.
    pub const ROOT: Self = Self(Ino::ROOT.0);

    /// Returns the id of the volume whose root is `directory`, without checking that there is one.
    pub fn of(directory: Ino) -> Self {
        Self(directory.0)
    }

    pub fn directory(self) -> Ino {
        Ino(self.0)
    }
}

/// The bit that marks data that exists only in snapshots. No real inode or volume number has it
/// set.
const PAST: u64 = 1 << 63;

impl VolumeId {
    /// Returns the id under which data that exists only in this volume's snapshots is counted.
    #[must_use]
    pub fn past(self) -> Self {
        Self::of(self.directory().past())
    }

    /// Returns true if this id has the mark of [`Self::past`].
    pub fn is_past(self) -> bool {
        self.directory().is_past()
    }

    /// Returns this id without the mark of [`Self::past`].
    #[must_use]
    pub fn present(self) -> Self {
        Self::of(self.directory().present())
    }
}

impl OpSeq {
    /// Returns the position of the next command.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    /// Returns the incarnation in which this number was allocated. Two incarnations may disagree
    /// about the history.
    pub fn incarnation(self) -> Incarnation {
        Incarnation(u32::try_from(self.0 >> INCARNATION_SHIFT).expect("it has 20 bits"))
    }
}

impl SessionId {
    /// The incarnation in which it was opened.
    pub fn incarnation(self) -> Incarnation {
        OpSeq(self.0).incarnation()
    }

    /// Returns an ID of the same incarnation that no session ever gets.
    pub fn stand_in(self) -> Self {
        Self(self.0 | ((1 << INCARNATION_SHIFT) - 1))
    }
}

impl Incarnation {
    /// Returns the first number of each kind that this incarnation allocates, which is above all
    /// numbers of earlier incarnations. Returns `None` if the numbers are exhausted.
    pub fn first_number(self) -> Option<u64> {
        u64::from(self.0).checked_mul(1 << INCARNATION_SHIFT)
    }
}

impl DataVersion {
    /// The version after one more content commit.
    #[must_use]
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_cluster_id_parses_back() {
        let id = ClusterId(0x0123_4567_89ab_cdef_0011_2233_4455_6677);
        assert_eq!(ClusterId::parse(&id.to_string()), Some(id));
        assert_eq!(ClusterId::parse("12"), None);
        assert_eq!(ClusterId::parse(&"g".repeat(32)), None);
    }
}
