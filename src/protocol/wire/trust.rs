//! Messages for joining the cluster, and for managing tokens and client permissions.
//!
//! A machine without a certificate sends [`Join`] to a monitor. Administrators manage tokens and
//! clients with [`Request`].

use std::collections::BTreeMap;

use bincode::{Decode, Encode};

use crate::types::{
    ClientPolicy, ClusterId, MonitorId, Timestamp, TokenGrant, TokenHash, TokenUse,
};

/// A machine wants to become a member. Answered by [`Joined`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Join {
    /// The secret of its token.
    pub secret: Vec<u8>,
    /// The name that the machine requests, which is its host name.
    pub name: String,
    /// Certificate requests (PKCS#10, DER). A node sends them for its agent, its server, its client
    /// and optionally its monitor, in this order. A client sends only its own.
    pub requests: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Joined {
    pub cluster: ClusterId,
    /// The name assigned to the machine. [`server_name`] and [`monitor_name`] derive its members'
    /// names from it.
    pub name: String,
    /// The authority's certificate, in PEM.
    pub authority: String,
    /// The certificates in PEM, in the order of the requests. The monitor's is omitted if the node
    /// should not run a monitor.
    pub certificates: Vec<String>,
    /// `host:port` of the monitors.
    pub monitors: Vec<String>,
}

/// The members of a machine, apart from its monitor.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum MemberKind {
    Agent,
    Server,
    Client,
}

/// Asks for a new certificate for a member that still has its key: a server on the disk of a
/// reinstalled machine, or any member after a recovery has made a new authority. The token must be
/// valid, but is not used up.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Readmit {
    /// The secret of the token.
    pub secret: Vec<u8>,
    /// The cluster in its old certificate.
    pub cluster: ClusterId,
    pub kind: MemberKind,
    pub name: String,
    /// The request for its certificate (PKCS#10, DER).
    pub request: Vec<u8>,
}

/// Returns the name of a node's server.
pub fn server_name(node: &str) -> String {
    format!("server-{node}")
}

/// Returns the name of a node's monitor.
pub fn monitor_name(node: &str) -> String {
    format!("monitor-{node}")
}

/// Adds a monitor or another storage server to an existing node. For administrators, and for an
/// agent that was told to run a monitor ([`super::metadata::AgentHeartbeatReply`]). Answered by
/// [`Enrolled`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Enroll {
    /// The kind of member to add.
    pub what: Enrolling,
    /// The requested name for the new member.
    pub name: String,
    /// The request for its certificate (PKCS#10, DER).
    pub request: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Enrolling {
    Monitor {
        /// The monitor that the new one replaces, if any.
        replaces: Option<MonitorId>,
    },
    /// A storage server.
    Server,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Enrolled {
    /// The name assigned to the new member.
    pub name: String,
    /// The authority's certificate, in PEM.
    pub authority: String,
    /// Its certificate, in PEM.
    pub certificate: String,
    /// `host:port` of the monitors.
    pub monitors: Vec<String>,
}

/// Why a token is not accepted.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
pub enum TokenRefusal {
    /// There is no such token.
    #[error(
        "the cluster does not know this token: it was revoked; make another with `okapifs token new`"
    )]
    Unknown,
    #[error("this token expired at {0}: make another with `okapifs token new`")]
    Expired(Timestamp),
    /// Another machine has redeemed the token.
    #[error(
        "this token was used already, by {} at {}: each is for one join; make another with `okapifs token new`",
        .0.name, .0.time
    )]
    Used(TokenUse),
    /// The token's role does not match the certificate requests.
    #[error("this token is for another role: make another with `okapifs token new --role`")]
    OtherRole,
}

/// An administrator's query or command about tokens and clients.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Adds a token. Answered by [`Response::TokenAdded`].
    AddToken {
        /// The hash of the token's secret.
        hash: TokenHash,
        /// How long the token may be redeemed, in seconds.
        lifetime_s: u64,
        grant: TokenGrant,
    },
    /// All tokens that are still remembered. Answered by [`Response::Tokens`].
    Tokens,
    /// Revokes a token, so that it can no longer be redeemed. Answered by [`Response::Done`].
    RevokeToken(TokenHash),
    /// All clients with a policy of their own. Answered by [`Response::Clients`].
    Clients,
    /// Sets a client's policy, which applies from its next mount. Answered by [`Response::Done`].
    SetClient {
        name: String,
        /// The client's new permissions.
        policy: ClientPolicy,
    },
    /// Permanently revokes all of a client's access. Answered by [`Response::Done`].
    RevokeClient { name: String },
    /// Revokes a member for ever, if the cluster knows it. Answered by [`Response::Done`].
    Revoke { kind: MemberKind, name: String },
    /// Like [`Self::AddToken`]. A reusable token may have the lifetime [`FOREVER_S`].
    AddTokenWith { hash: TokenHash, lifetime_s: u64, grant: TokenGrant, terms: Terms },
    /// Sets the directory in which a client may manage container volumes. Answered by
    /// [`Response::Done`].
    SetVolumes { name: String, path: Option<String> },
    /// Answered by [`Response::Terms`].
    Terms,
    /// Like [`Self::RevokeClient`], but the client's mounts save their changes first. It is refused
    /// if they cannot.
    RetireClient { name: String },
    /// Restricts a client's mounts to the directory that has its subtree's path now, which
    /// [`Self::SetClient`] does only for a new path. Answered by [`Response::Done`].
    ResolveSubtree { name: String },
}

/// The lifetime of a token that is valid until it is revoked.
pub const FOREVER_S: u64 = u64::MAX;
/// When such a token expires, in seconds since 1970.
pub const NEVER_S: i64 = i64::MAX;

/// The later additions to [`TokenGrant`], whose format is fixed.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Terms {
    /// Any number of clients may join with the token.
    pub is_reusable: bool,
    /// The absolute path of the directory in which they may manage container volumes.
    pub volumes: Option<String>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct AllTerms {
    pub tokens: BTreeMap<TokenHash, Terms>,
    /// Each client's directory for container volumes.
    pub volumes: BTreeMap<String, String>,
}

/// The answer to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    /// The request has succeeded.
    Done,
    TokenAdded {
        /// When it expires, by the leader's clock.
        expires: Timestamp,
    },
    Tokens(Vec<TokenEntry>),
    Clients(Vec<ClientEntry>),
    Terms(AllTerms),
}

/// A token, as administrators see it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct TokenEntry {
    /// The hash of the token's secret; its first digits are its id.
    pub hash: TokenHash,
    pub grant: TokenGrant,
    /// The token's expiry time.
    pub expires: Timestamp,
    /// The machine that redeemed the token, if any.
    pub used: Option<TokenUse>,
}

/// A client, as administrators see it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ClientEntry {
    pub name: String,
    /// The client's permissions.
    pub policy: ClientPolicy,
    pub revoked: bool,
}
