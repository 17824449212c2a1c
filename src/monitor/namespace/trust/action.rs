//! The actions that change members and tokens, and their outcomes.

use bincode::{Decode, Encode};

use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{
    ClientPolicy, Ino, KeyHash, Timestamp, TokenGrant, TokenHash, TokenRole,
};
use okapifs_protocol::wire::trust::{Enrolling, TokenRefusal};

/// An action on members or tokens.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum TrustAction {
    /// Sets up the trust records of a new cluster. Repeating it has no effect.
    Found(Founding),
    /// Adds a token.
    AddToken {
        /// The hash of its secret.
        hash: TokenHash,
        /// How long it can be redeemed, in seconds.
        lifetime_s: u64,
        /// The role and permissions that it grants.
        grant: TokenGrant,
    },
    /// Revokes a token.
    RevokeToken(TokenHash),
    /// A machine redeems a token.
    Redeem {
        /// The hash of its secret.
        hash: TokenHash,
        /// The name that the machine asks for.
        name: String,
        /// Its public keys, one for each certificate that it requests.
        keys: Vec<KeyHash>,
    },
    /// Adds a monitor or another server on a node that is already a member.
    Enroll {
        /// Whether it is a monitor or a server.
        what: Enrolling,
        /// The requested name.
        name: String,
        /// Its public key.
        key: KeyHash,
    },
    /// A member renews its certificate.
    Renew(MemberKey),
    /// Sets a client's permissions.
    SetClient {
        name: String,
        /// The permissions.
        policy: ClientPolicy,
    },
    /// Revokes a member permanently.
    Revoke { role: Role, name: String },
    /// Adds a token that is reusable, or whose clients may manage the volumes in `home`.
    AddTokenWith {
        hash: TokenHash,
        lifetime_s: u64,
        grant: TokenGrant,
        is_reusable: bool,
        home: Option<Ino>,
    },
    /// Sets the directory in which a client may manage container volumes.
    SetVolumes { name: String, directory: Option<Ino> },
    /// Applies an action, and records its new member or token for the machine that has asked.
    By { machine: String, action: Box<Self> },
    /// Records a fact about a machine.
    Note { machine: String, fact: Fact },
    /// Restricts a client's mounts to the directory that has its subtree's path now.
    ResolveSubtree { name: String },
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Fact {
    /// This server or monitor is on the machine, and no longer on another.
    Member(String),
    HostName(String),
    /// The machine has shown this token, without using it up.
    Token(TokenHash),
}

/// The initial trust records of a cluster.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Founding {
    /// The authority's certificate, in PEM.
    pub authority: String,
    /// The authority's key, encrypted.
    pub sealed_key: Vec<u8>,
    /// The members that were created with the cluster.
    pub members: Vec<MemberKey>,
    /// The first token, and when it expires.
    pub token: Option<(TokenHash, TokenGrant, Timestamp)>,
}

/// A member and its public key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct MemberKey {
    pub role: Role,
    pub name: String,
    /// Its public key.
    pub key: KeyHash,
}

/// The result of a [`TrustAction`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum TrustOutcome {
    /// The action succeeded and has no result.
    Done,
    /// A token was created.
    Token {
        /// When it expires.
        expires: Timestamp,
    },
    /// A token was redeemed.
    Redeemed {
        /// The role that the machine got.
        role: TokenRole,
        /// The name that it got.
        name: String,
        /// Whether it runs a monitor.
        monitor: bool,
    },
    /// A monitor or server may join.
    Enrolled {
        /// The name that it got.
        name: String,
    },
    /// The token was refused.
    Refused(TokenRefusal),
    /// The member was revoked, or has a different key.
    Revoked,
    /// The token or member does not exist.
    Unknown,
}
