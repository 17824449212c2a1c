//! Types for joining a cluster: tokens, key hashes and client permissions.

use bincode::{Decode, Encode};

use super::Timestamp;

/// The SHA-256 of a public key (its `SubjectPublicKeyInfo`), by which the monitors recognize a
/// member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Encode, Decode)]
pub struct KeyHash(pub [u8; 32]);

/// The SHA-256 of a token's secret. The cluster never stores the secret itself.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Encode, Decode)]
pub struct TokenHash(pub [u8; 32]);

/// The role of a machine that joins with a token.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Encode, Decode)]
pub enum TokenRole {
    /// A machine that stores shards. It gets certificates for an agent, a server, a client that may
    /// administer the cluster, and possibly a monitor ([`MonitorGrant`]).
    Node,
    /// A machine that mounts.
    Client,
}

/// A client's permissions and its mapping of user and group ids. The default allows everything, and
/// applies to the client that `okapifs init` creates.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ClientPolicy {
    /// True if the client may administer the cluster: its tokens, clients and members.
    pub admin: bool,
    /// True if the client may not change the filesystem.
    pub read_only: bool,
    /// The subtree to which the client is restricted, as a path from the root without a slash at
    /// either end; empty for the whole filesystem.
    pub subtree: Vec<u8>,
    /// Maps the client's user and group ids to cluster ids.
    pub id_map: Vec<IdRange>,
    /// True if the client's root user is mapped to [`NOBODY`].
    pub root_squash: bool,
}

/// The user and group id to which a squashed root is mapped.
pub const NOBODY: u32 = 65_534;

/// The user and group ids `local .. local + count` of a client are `cluster .. cluster + count` in
/// the cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct IdRange {
    /// First id on the client.
    pub local: u32,
    pub cluster: u32,
    pub count: u32,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct TokenGrant {
    /// The role of the joining machine.
    pub role: TokenRole,
    /// The name of the joining machine; `None` lets it choose its own.
    pub name: Option<String>,
    /// The permissions of the joining machine's client.
    pub policy: ClientPolicy,
    /// Whether a joining node may run a monitor.
    pub monitor: MonitorGrant,
}

/// Whether a node may run a monitor. That takes trust, because a monitor stores all metadata and
/// can admit new members.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum MonitorGrant {
    Never,
    /// The node gets a monitor if the cluster has fewer than three when it joins, or later to
    /// replace a lost one.
    WhileFew,
    /// The node gets a monitor when it joins.
    Always,
}

/// Records which machine redeemed a token, and when.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct TokenUse {
    /// The name assigned to the machine.
    pub name: String,
    /// The time of the join, by the leader's clock.
    pub time: Timestamp,
    /// The machine's public keys. A join with the same keys is a retry after a lost reply, and is
    /// answered again.
    pub keys: Vec<KeyHash>,
}

impl Default for ClientPolicy {
    fn default() -> Self {
        Self {
            admin: true,
            read_only: false,
            subtree: Vec::new(),
            id_map: Vec::new(),
            root_squash: false,
        }
    }
}

impl ClientPolicy {
    /// Maps a client's user or group id to a cluster id. An id outside all ranges is unchanged.
    pub fn to_cluster(&self, local: u32) -> u32 {
        if self.root_squash && local == 0 {
            return NOBODY;
        }
        let range = self.id_map.iter().find(|range| contains(range.local, range.count, local));
        range.map_or(local, |range| range.cluster + (local - range.local))
    }

    /// Maps a cluster id to the client's id: the reverse of [`Self::to_cluster`].
    pub fn to_local(&self, cluster: u32) -> u32 {
        let range = self.id_map.iter().find(|range| contains(range.cluster, range.count, cluster));
        range.map_or(cluster, |range| range.local + (cluster - range.cluster))
    }
}

impl IdRange {
    /// Returns true if both ranges are non-empty and end below 2^32 - 1, the id that means "leave
    /// unchanged".
    pub fn is_valid(self) -> bool {
        let fits = |first: u32| first.checked_add(self.count).is_some();
        self.count > 0 && fits(self.local) && fits(self.cluster)
    }

    /// Whether two ranges share an id on either side, so that one of them would be ambiguous.
    pub fn overlaps(self, other: Self) -> bool {
        let meet = |a: u32, b: u32| contains(a, self.count, b) || contains(b, other.count, a);
        meet(self.local, other.local) || meet(self.cluster, other.cluster)
    }
}

fn contains(first: u32, count: u32, id: u32) -> bool {
    id.checked_sub(first).is_some_and(|offset| offset < count)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_mapped_there_and_back() {
        let range = IdRange { local: 1000, cluster: 5000, count: 10 };
        let policy = ClientPolicy { id_map: vec![range], ..ClientPolicy::default() };
        assert_eq!((policy.to_cluster(1009), policy.to_cluster(1010)), (5009, 1010));
        assert_eq!((policy.to_local(5000), policy.to_local(4999)), (1000, 4999));
        assert_eq!(policy.to_cluster(0), 0);
        let squashed = ClientPolicy { root_squash: true, ..policy };
        assert_eq!(squashed.to_cluster(0), NOBODY);
    }

    #[test]
    fn ranges_that_cannot_be_told_apart_are_noticed() {
        let range = |local, cluster, count| IdRange { local, cluster, count };
        assert!(range(0, 0, 10).overlaps(range(9, 100, 1)));
        assert!(range(0, 0, 10).overlaps(range(100, 5, 1)));
        assert!(!range(0, 0, 10).overlaps(range(10, 10, 5)));
        assert!(!range(0, u32::MAX, 1).is_valid() && !range(1, 1, 0).is_valid());
    }
}
