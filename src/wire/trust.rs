//! Who may join the cluster, how, and what clients may do there.
//!
//! [`Join`] is the one thing that somebody without a certificate may ask a monitor; [`Request`] is what
//! administrators ask about tokens and clients.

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
    /// What it would like to be called: its host name.
    pub name: String,
    /// Requests for certificates (PKCS#10, DER), in this order: of a node for its agent, its server, its
    /// client and, if it would run one, its monitor; of a client for itself.
    pub requests: Vec<Vec<u8>>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Joined {
    pub cluster: ClusterId,
    /// The name that the machine got; its server's is [`server_name`] of it, its monitor's [`monitor_name`].
    pub name: String,
    /// The authority's certificate, in PEM.
    pub authority: String,
    /// The certificates, in the order of the requests, in PEM. One for a monitor is missing if the node is to run
    /// none.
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
/// valid, but is not used up. Level 4.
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

/// What the server of a node is called.
pub(crate) fn server_name(node: &str) -> String {
    format!("server-{node}")
}

/// What the monitor of a node is called.
pub(crate) fn monitor_name(node: &str) -> String {
    format!("monitor-{node}")
}

/// A node that is a member wants to run a monitor, too, or another storage server. For administrators, and for an agent that
/// was told to run a monitor ([`super::metadata::AgentHeartbeatReply`]). Answered by [`Enrolled`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Enroll {
    /// Which of the two.
    pub what: Enrolling,
    /// What it is to be called.
    pub name: String,
    /// The request for its certificate (PKCS#10, DER).
    pub request: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Enrolling {
    Monitor {
        /// Which other it takes the place of.
        replaces: Option<MonitorId>,
    },
    /// A storage server.
    Server,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Enrolled {
    /// What it is called.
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
    /// The token is for another role than the requests are for.
    #[error("this token is for another role: make another with `okapifs token new --role`")]
    OtherRole,
}

/// A question or command of an administrator.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// A new token. Answered by [`Response::TokenAdded`].
    AddToken {
        /// The hash of the token's secret.
        hash: TokenHash,
        /// How long the token may be redeemed, in seconds.
        lifetime_s: u64,
        grant: TokenGrant,
    },
    /// All tokens that are still remembered. Answered by [`Response::Tokens`].
    Tokens,
    /// A token is not to be redeemed. Answered by [`Response::Done`].
    RevokeToken(TokenHash),
    /// All clients with a policy of their own. Answered by [`Response::Clients`].
    Clients,
    /// What a client may do from its next mount on. Answered by [`Response::Done`].
    SetClient {
        name: String,
        /// What it may do.
        policy: ClientPolicy,
    },
    /// A client may do nothing any more, for ever. Answered by [`Response::Done`].
    RevokeClient { name: String },
    /// Revokes a member for ever, if the cluster knows it. Answered by [`Response::Done`]. Level 4.
    Revoke { kind: MemberKind, name: String },
    /// Like [`Self::AddToken`]. A reusable token may have the lifetime [`FOREVER_S`]. Level 4.
    AddTokenWith { hash: TokenHash, lifetime_s: u64, grant: TokenGrant, terms: Terms },
    /// Sets the directory in which a client may manage container volumes. Answered by
    /// [`Response::Done`]. Level 4.
    SetVolumes { name: String, path: Option<String> },
    /// Answered by [`Response::Terms`]. Level 4.
    Terms,
    /// Like [`Self::RevokeClient`], but the client's mounts save their changes first. It is refused if
    /// they cannot. Level 5.
    RetireClient { name: String },
}

/// The lifetime of a token that is valid until it is revoked.
pub(crate) const FOREVER_S: u64 = u64::MAX;
/// When such a token expires, in seconds since 1970.
pub(crate) const NEVER_S: i64 = i64::MAX;

/// The additions of level 4 to [`TokenGrant`], whose format is fixed.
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
    /// Nothing more to say.
    Done,
    TokenAdded {
        /// When it expires, by the leader's clock.
        expires: Timestamp,
    },
    Tokens(Vec<TokenEntry>),
    Clients(Vec<ClientEntry>),
    /// Level 4.
    Terms(AllTerms),
}

/// A token, as administrators see it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct TokenEntry {
    /// The hash of the token's secret; its first digits are its id.
    pub hash: TokenHash,
    pub grant: TokenGrant,
    /// Until when.
    pub expires: Timestamp,
    /// By whom it was redeemed.
    pub used: Option<TokenUse>,
}

/// A client, as administrators see it.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ClientEntry {
    pub name: String,
    /// What it may do.
    pub policy: ClientPolicy,
    pub revoked: bool,
}
