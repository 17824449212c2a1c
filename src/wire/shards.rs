//! Requests to a storage server from clients and administrative commands.
//!
//! A caller must present its tickets with [`Request::Admit`] before it reads or puts shards.

use bincode::{Decode, Encode};

use super::recovery;
use crate::types::{Epoch, ServerId, ShardHash, ShardIndex, SignedTicket, StripeId};

/// Names one shard of one stripe.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Encode, Decode)]
pub struct ShardId {
    pub stripe: StripeId,
    pub index: ShardIndex,
}

/// A call to a server.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// What the monitors allow the caller here: all the tickets that it has for this server, at most `TICKETS_MAX`.
    /// They are good on this connection, in place of those shown before. Answered by [`Response::Admitted`].
    Admit(Vec<SignedTicket>),
    /// Store this shard durably; needs a ticket to write. The payload is the shard's whole image (see `codec::shard`), header
    /// included: the server checks it and writes it as it came. Answered by [`Response::Stored`] once the
    /// shard would survive a power cut.
    Put(ShardId),
    /// Read whole blocks of a shard; needs a ticket to read. Answered by [`Response::Blocks`].
    Get {
        shard: ShardId,
        /// First block, counted from the start of the shard's data.
        first: u32,
        /// How many blocks, at least 1, all within the shard.
        count: u32,
    },
    /// Read a whole shard, as it was put, to make another of its stripe from it (a damaged one as far as its disk gives it); needs a
    /// ticket to read. Answered by [`Response::Image`], when the clients that the server serves can spare the disk for that.
    Image {
        shard: ShardId,
        /// The stripe cannot lose a shard more: no client comes first.
        urgent: bool,
    },
    /// Say of each of these shards whether it is there; needs a ticket to read; with `deep`, read and check every block.
    /// Answered by [`Response::Verdicts`] in the same order. At most 4,096 at a time (64 when deep).
    Verify {
        shards: Vec<ShardId>,
        /// Whether to read them.
        deep: bool,
    },
    /// Are you there? Answered by [`Response::Alive`].
    Ping,
    /// Answered by [`Response::Recovery`]. Level 4.
    Recovery(recovery::Request),
}

/// What a server answers.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    /// The tickets are good.
    Admitted,
    /// The shard is durable.
    Stored {
        /// What was stored.
        hash: ShardHash,
        /// The server's epoch at which it was: named in the commit.
        epoch: Epoch,
    },
    /// The blocks are the payload; here are their checksums as the writer made them (CRC32C seeded with
    /// stripe, index and block number: `codec::checksum`). The reader checks them.
    Blocks {
        /// One a block.
        checksums: Vec<u32>,
    },
    /// The payload is the shard's whole image. The reader checks it.
    Image,
    /// One a shard asked for.
    Verdicts(Vec<Verdict>),
    /// Here I am.
    Alive {
        /// Who answers.
        server: ServerId,
        epoch: Epoch,
    },
    /// The call was refused.
    Refused(Refusal),
    /// Level 4.
    Recovery(recovery::Response),
}

/// Why a server refused a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    /// There is no such shard here.
    #[error("no such shard on this server")]
    NotFound,
    /// The shard is here, but what the disk gave back is not what was written.
    #[error("the shard is damaged on disk")]
    Damaged,
    /// Another content was stored under that id before.
    #[error("different content is stored under that stripe id")]
    OtherContent,
    /// The image or the range does not make sense.
    #[error("the request is malformed")]
    Malformed,
    /// The disk is full.
    #[error("the server's disk is full")]
    Full,
    /// The disk failed.
    #[error("the server's disk failed")]
    Disk,
    /// The server has not heard of a leader for ~10 s, and only reads; or it is not registered yet, and cannot
    /// tell good tickets from bad ones; or it is still scanning its disk. The caller should ask again.
    #[error("the server is still starting, or has lost touch with the monitors")]
    NoLeader,
    /// The caller has shown no ticket for that, or one that the monitors have not made for it: it is to ask them
    /// for new ones.
    #[error("the monitors have not allowed that")]
    NoTicket,
    /// The caller's ticket has expired: it is to ask the monitors for a new one.
    #[error("the ticket from the monitors has expired")]
    Expired,
    /// The caller's certificate does not allow it.
    #[error("that certificate does not allow this")]
    Forbidden,
}

/// How a shard is.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Verdict {
    /// The shard is there (and, when asked, every block agrees with its checksum).
    Present {
        hash: ShardHash,
    },
    Missing,
    Damaged {
        /// Blocks whose checksum is wrong; empty when the header or the checksum table is.
        blocks: Vec<u32>,
    },
    /// The disk could not be asked.
    Unknown,
}
