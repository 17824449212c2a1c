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
    /// Present all the caller's tickets for this server, at most `TICKETS_MAX`. They apply to this
    /// connection, and replace any earlier tickets. Answered by [`Response::Admitted`].
    Admit(Vec<SignedTicket>),
    /// Store this shard durably; needs a ticket to write. The payload is the shard's whole image
    /// (see `codec::shard`), header included: the server checks it and writes it as it came.
    /// Answered by [`Response::Stored`] once the shard would survive a power cut.
    Put(ShardId),
    /// Read whole blocks of a shard; needs a ticket to read. Answered by [`Response::Blocks`].
    Get {
        shard: ShardId,
        /// First block, counted from the start of the shard's data.
        first: u32,
        /// How many blocks, at least 1, all within the shard.
        count: u32,
    },
    /// Read a whole shard as it was stored, in order to rebuild another shard of its stripe; needs
    /// a ticket to read. For a damaged shard, the server returns as much as it can read. Answered
    /// by [`Response::Image`] once the server's clients can spare the disk.
    Image {
        shard: ShardId,
        /// The stripe cannot survive the loss of another shard, so this read does not wait for
        /// clients.
        urgent: bool,
    },
    /// Check that each of these shards exists; needs a ticket to read. Answered by
    /// [`Response::Verdicts`] in the same order. At most 4,096 at a time (64 when deep).
    Verify {
        shards: Vec<ShardId>,
        /// Also read and check every block.
        deep: bool,
    },
    /// Check that the server is alive. Answered by [`Response::Alive`].
    Ping,
    /// Answered by [`Response::Recovery`].
    Recovery(recovery::Request),
    /// [`Request::Put`] for a data shard whose parity will be derived. For a few seconds afterwards,
    /// the server answers a [`Request::Fetch`] with this passcode.
    PutSource(ShardId, Passcode),
    /// Compute a parity shard and store it durably; needs a ticket to write. Answered like
    /// [`Request::Put`].
    Derive(Derive),
    /// Read a whole shard from memory. Only servers may ask, and they need no ticket. Answered by
    /// [`Response::Image`].
    Fetch(ShardId, Passcode),
    /// Notice which shards have lost their files, because a [`Request::Verify`] that is not deep
    /// trusts the server's index. Each call lists one of [`NAME_PARTS`] parts of the disk, and
    /// needs a ticket to read. Answered by [`Response::Compared`].
    CompareNames { part: u8 },
}

/// A large disk takes too long to list for one [`Request::CompareNames`].
pub const NAME_PARTS: u8 = 16;

/// A secret random number with which a mount lets one stripe's parity servers read its data shards.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Passcode(pub u128);

/// See [`Request::Derive`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Derive {
    pub shard: ShardId,
    /// The hash that the shard must have.
    pub hash: ShardHash,
    pub passcode: Passcode,
    /// The server of each data shard, by shard index.
    pub sources: Vec<ServerId>,
}

/// A server's reply to a [`Request`].
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    /// The tickets are valid.
    Admitted,
    /// The shard is durable.
    Stored {
        /// The hash of the stored shard.
        hash: ShardHash,
        /// The server's epoch when it stored the shard. The client includes it in the commit.
        epoch: Epoch,
    },
    /// The blocks are the payload; here are their checksums as the writer made them (CRC32C seeded
    /// with stripe, index and block number: `codec::checksum`). The reader checks them.
    Blocks {
        /// One checksum per block.
        checksums: Vec<u32>,
    },
    /// The payload is the shard's whole image. The reader checks it.
    Image,
    /// One verdict per requested shard.
    Verdicts(Vec<Verdict>),
    /// The reply to [`Request::Ping`].
    Alive {
        /// The responding server.
        server: ServerId,
        epoch: Epoch,
    },
    /// The call was refused.
    Refused(Refusal),
    Recovery(recovery::Response),
    /// The reply to [`Request::CompareNames`].
    Compared,
}

/// Why a server refused a call.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode, thiserror::Error)]
pub enum Refusal {
    /// There is no such shard here.
    #[error("no such shard on this server")]
    NotFound,
    /// The shard exists, but its data on disk is corrupt.
    #[error("the shard is damaged on disk")]
    Damaged,
    /// Different content is already stored under that id.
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
    /// The caller should retry later, for one of three reasons. The server has not reached a leader
    /// for ~10 s and serves only reads; it has not registered yet and cannot verify tickets; or it
    /// is still scanning its disk.
    #[error("the server is still starting, or has lost touch with the monitors")]
    NoLeader,
    /// The caller has presented no ticket for this request, or a ticket that was not issued to it.
    /// It should ask the monitors for new tickets.
    #[error("the monitors have not allowed that")]
    NoTicket,
    /// The caller's ticket has expired. It should ask the monitors for a new one.
    #[error("the ticket from the monitors has expired")]
    Expired,
    /// The caller's certificate does not allow it.
    #[error("that certificate does not allow this")]
    Forbidden,
    /// The server does not derive this shard now, and the caller should put it.
    #[error("the server does not derive shards at the moment")]
    Declined,
    /// So many mounts are copying that the servers' links are the bottleneck, and derives only add
    /// to their load.
    #[error("too many mounts are copying for the server to derive shards")]
    Crowded,
}

/// The result of verifying one shard.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Verdict {
    /// The shard exists. After a deep check, every block also matches its checksum.
    Present {
        hash: ShardHash,
    },
    Missing,
    Damaged {
        /// The blocks with a wrong checksum; empty if the damage is in the header or the checksum
        /// table.
        blocks: Vec<u32>,
    },
    /// The disk could not be read.
    Unknown,
}
