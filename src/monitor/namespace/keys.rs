//! The layout of the key space.
//!
//! A key consists of a tag and fields. Numbers are big-endian, so keys sort in numeric order and
//! the records of one inode, directory or stripe are adjacent:
//!
//! ```text
//! A/ kind:1 start:8           Range      ids leased to a session; kind I (inodes) or S (stripes)
//! B/ volume:8                 Volume     policy of a volume
//! BC/ volume:8                ContainerVolume
//! BH/ volume:8                HoldRecord the mount that has a claim to itself
//! BK/ volume:8                Claim      a container volume's claim in Kubernetes
//! C/ session:8                Session
//! CS/ session:8               SessionSubtree  the directory to which a session is restricted
//! D/ parent:8 hash:8 name     Entry      the hash is the readdir position, see `name_hash`
//! E/ca                        Authority  the cluster's certificate authority, its key encrypted
//! E/client/ name              Client     a client's permissions
//! E/machine/ name             MachineRecord  by the name of the machine's client
//! E/master                    Master     identifies the master key; not the key itself
//! E/member/ role:1 name       Member     a public key; the role is stored as its first letter
//! E/terms/ hash:32            TokenTerms
//! E/token/ hash:32            Token      by the SHA-256 of its secret
//! E/volumes/ name             VolumeHome where a client may manage container volumes
//! F/ stripe:8 ino:8 window:8  Reference  window = file offset / 16 MiB
//! G/ server:8 stripe:8 i:1    DeadShard  a shard that a server must delete
//! H/ key birth:8              Old        an old value of that key, while a snapshot shows it
//! HG/ key                     Guard      permissions that guard a snapshot or a key's old versions
//! I/ ino:8                    Inode
//! J/ session:8                Evicted
//! JW/ session:8               EvictedGrants
//! K/ ino:8                    Locks      all locks on a file, so that locking takes one read
//! KC/ ino:8                   Courtesy   ended locks that their mounts may reclaim
//! KD/ ino:8                   LockDelegation
//! L/ volume:8 died:8 key birth:8  Dead   the records of H in the order they were replaced
//! LP/ ino:8 parent:8 name     LinkName
//! M/ monitor:8                Monitor
//! N/ volume:8 op:8            Snapshot
//! NB/ volume:8 op:8           Holding    how much that snapshot is the last one to show
//! ND/ volume:8                EarlyDrop  history that was dropped early
//! NH/ volume:8                History    how long automatic snapshots are kept
//! NK/ volume:8 name           ClaimSnapshot
//! NM/ id:4                    MirrorRecord  a copy outside the cluster
//! NP/ volume:8                Protection
//! O/ session:8 ino:8          Orphan
//! P/ ino:8 offset:8           Piece      one extent of a file
//! Q/ session:8 slot:2         SlotReply
//! QA/ id:16                   Receipt    the outcome of an administrator's command
//! R/ server:8 stripe:8        Shard      a shard that a server holds
//! S/ stripe:8                 Stripe
//! U/ volume:8                 Usage
//! UC/ volume:8                Census     how far the usage of users and groups is counted
//! UI/ volume:8 session:8      InodeReservation
//! UO/ volume:8 kind:1 id:4    OwnerUsage kind 1 is a user, and 2 a group
//! UQ/ volume:8 kind:1 id:4    OwnerQuota kind 0 is the default for users
//! UR/ session:8 volume:8      Reservation
//! V/ volume:8                 Encryption only for encrypted volumes
//! W/ ino:8                    Grant
//! X/ ino:8 name               Xattr
//! Y/ server:8                 Server
//! YA/ server:8                Goodbye    a lent server that is away
//! YD/ server:8                Described  a server's own description
//! YE/ number:8                EventRecord   the latest events
//! YM/ server:8                DriveRecord   the model and serial number of a server's drive
//! YS/ server:8                AnnouncedStop a draining server that is also in maintenance
//! Z/ stripe:8 i:1             Move       a shard that is being moved to another server
//! meta/cluster                Cluster
//! meta/events                 Counter    the latest event
//! meta/feature_level          Counter    the level that all members support
//! meta/holdings_since         Counter    the action from which NB counts
//! meta/op_seq                 Counter    the latest action
//! meta/recovery               Recovery   the latest recovery from the loss of the monitors
//! meta/running_time           RunningTime
//! meta/next_I, meta/next_S    Counter    the next range of inode numbers or stripe ids
//! ```
//!
//! [`Key`] and [`Span`] carry the type of their records, so code cannot read an extent as an inode.
//! `G` keys begin with the server, because the lookup is always for the shards that one server must
//! delete.

use std::marker::PhantomData;

use md5::{Digest, Md5};
use smallvec::SmallVec;

use super::records::{
    AnnouncedStop, Authority, Census, Claim, ClaimSnapshot, Client, Cluster, ContainerVolume,
    Counter, Courtesy, Dead, DeadShard, Described, DriveRecord, EarlyDrop, Encryption, Entry,
    EventRecord, Evicted, EvictedGrants, Goodbye, Grant, Guard, History, HoldRecord, Holding,
    Inode, InodeReservation, LinkName, LockDelegation, Locks, MachineRecord, Master, Member,
    MirrorRecord, Monitor, Move, Old, Orphan, OwnerQuota, OwnerUsage, Piece, Protection, Range,
    Receipt, Record, Recovery, Reference, Reservation, RunningTime, Server, Session,
    SessionSubtree, Shard, SlotReply, Snapshot, Stripe, Token, TokenTerms, Usage, Volume,
    VolumeHome, Xattr,
};
use crate::store::{Slice, prefix_end};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{
    Ino, MonitorId, OpSeq, ServerId, SessionId, ShardIndex, Slot, StripeId, TokenHash, VolumeId,
    limits,
};
use okapifs_protocol::wire::quotas::Account;
use okapifs_protocol::wire::shards::ShardId;

/// Bytes of file offset that one `F` record covers (*format*).
pub(super) const WINDOW_BYTES: u64 = 16 << 20;

/// Bits of a directory position that distinguish names with equal hashes (*format*).
pub(super) const RANK_BITS: u32 = 8;

/// The length of a key that contains a typical name. Few keys are longer.
const TYPICAL_BYTES: usize = 64;

/// A key under which an `R` is stored.
pub(super) struct Key<R> {
    bytes: Slice,
    record: PhantomData<fn() -> R>,
}

/// A range of keys that all hold records of type `R`.
pub(super) struct Span<R> {
    pub(super) from: Slice,
    pub(super) to: Slice,
    record: PhantomData<fn() -> R>,
}

/// A record type with its own key family.
pub(super) trait Keyed: Record {
    /// The prefix of its keys.
    const TAG: &'static str;
    /// The fields of its keys.
    type Id;

    /// Parses a key. Returns `None` if it is malformed.
    fn id(fields: &mut Fields<'_>) -> Option<Self::Id>;
}

/// The unparsed rest of a key.
pub(super) struct Fields<'a>(&'a [u8]);

/// The two kinds of ids that sessions lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum IdKind {
    /// Inode numbers.
    Inodes,
    /// Stripe ids.
    Stripes,
}

impl<R> Key<R> {
    fn new(bytes: Slice) -> Self {
        Self { bytes, record: PhantomData }
    }

    /// Returns the key's bytes.
    pub(super) fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the key in the store's representation.
    pub(super) fn stored(&self) -> Slice {
        self.bytes.clone()
    }
}

impl<R> Span<R> {
    fn of_prefix(prefix: Key<R>) -> Self {
        Self { to: prefix_end(&prefix.bytes).into(), from: prefix.bytes, record: PhantomData }
    }

    /// Excludes the keys before `key`.
    fn starting_at(self, key: Key<R>) -> Self {
        Self { from: key.bytes, ..self }
    }

    /// Excludes the keys before that stored key, if it is in the span.
    pub(super) fn after(self, key: &[u8]) -> Self {
        Self { from: self.from.max(key.into()), ..self }
    }

    /// Excludes `key` and the keys after it.
    pub(super) fn until(self, key: Key<R>) -> Self {
        Self { to: key.bytes, ..self }
    }
}

impl<'a> Fields<'a> {
    /// Returns the fields of a key of an `R`, or `None` if the key belongs to another record type.
    pub(super) fn of<R: Keyed>(key: &'a [u8]) -> Option<Self> {
        key.strip_prefix(R::TAG.as_bytes()).map(Self)
    }

    fn array<const N: usize>(&mut self) -> Option<[u8; N]> {
        let (head, tail) = self.0.split_first_chunk()?;
        self.0 = tail;
        Some(*head)
    }

    fn u8(&mut self) -> Option<u8> {
        self.array().map(u8::from_be_bytes)
    }

    fn u16(&mut self) -> Option<u16> {
        self.array().map(u16::from_be_bytes)
    }

    fn u64(&mut self) -> Option<u64> {
        self.array().map(u64::from_be_bytes)
    }

    fn account(&mut self) -> Option<Account> {
        let (kind, id) = (self.u8()?, self.array().map(u32::from_be_bytes)?);
        [Account::EachUser, Account::User(id), Account::Group(id)].get(usize::from(kind)).copied()
    }

    fn rest(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.0).to_vec()
    }

    /// Parses a record's key followed by a birth.
    fn versioned(&mut self) -> Option<(Slice, OpSeq)> {
        let (key, birth) = std::mem::take(&mut self.0).split_last_chunk()?;
        Some((key.into(), OpSeq(u64::from_be_bytes(*birth))))
    }

    fn text(&mut self) -> Option<String> {
        String::from_utf8(self.rest()).ok()
    }

    /// Returns true if the whole key has been parsed.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl IdKind {
    fn letter(self) -> u8 {
        match self {
            Self::Inodes => b'I',
            Self::Stripes => b'S',
        }
    }

    /// Returns the number of ids in a range. Ranges begin at multiples of this number.
    pub(super) fn range(self) -> u64 {
        match self {
            Self::Inodes => limits::INODE_RANGE,
            Self::Stripes => limits::STRIPE_RANGE,
        }
    }
}

/// Returns the position of a name in its directory (*format*): the first 55 bits of the name's MD5
/// followed by [`RANK_BITS`] zero bits, and at least 256. The zero bits are used to number names
/// with equal hashes, so that a listing can stop between two of them. The hash is cryptographic so
/// that more than 256 such names cannot be found in practice.
pub(super) fn name_hash(name: &[u8]) -> u64 {
    let digest = Md5::digest(name);
    let first = u64::from_be_bytes(digest[..8].try_into().expect("8 of 16 bytes"));
    (first >> (RANK_BITS + 1) << RANK_BITS).max(1 << RANK_BITS)
}

macro_rules! keyed {
    ($($record:ident $tag:literal -> $id:ty = $make:expr;)*) => {
        $(impl Keyed for $record {
            const TAG: &'static str = $tag;
            type Id = $id;

            fn id(fields: &mut Fields<'_>) -> Option<$id> {
                let make: fn(&mut Fields<'_>) -> Option<$id> = $make;
                make(fields)
            }
        })*

        /// The prefixes of all namespace keys except the bookkeeping (`meta/`).
        pub(super) const TAGS: &[&str] = &[$($tag),*];
    };
}

keyed! {
    Range "A/" -> (IdKind, u64) = |f| Some((kind_of(f.u8()?)?, f.u64()?));
    Volume "B/" -> VolumeId = |f| f.u64().map(VolumeId);
    ContainerVolume "BC/" -> VolumeId = |f| f.u64().map(VolumeId);
    HoldRecord "BH/" -> VolumeId = |f| f.u64().map(VolumeId);
    Claim "BK/" -> VolumeId = |f| f.u64().map(VolumeId);
    Session "C/" -> SessionId = |f| f.u64().map(SessionId);
    SessionSubtree "CS/" -> SessionId = |f| f.u64().map(SessionId);
    Entry "D/" -> (Ino, u64, Vec<u8>) = |f| Some((Ino(f.u64()?), f.u64()?, f.rest()));
    Authority "E/ca" -> () = |_| Some(());
    Client "E/client/" -> String = |f| f.text();
    Master "E/master" -> () = |_| Some(());
    MachineRecord "E/machine/" -> String = |f| f.text();
    Member "E/member/" -> (Role, String) = |f| Some((role_of(f.u8()?)?, f.text()?));
    TokenTerms "E/terms/" -> TokenHash = |f| f.array().map(TokenHash);
    Token "E/token/" -> TokenHash = |f| f.array().map(TokenHash);
    VolumeHome "E/volumes/" -> String = |f| f.text();
    Reference "F/" -> (StripeId, Ino, u64) = |f| {
        Some((StripeId(f.u64()?), Ino(f.u64()?), f.u64()?))
    };
    DeadShard "G/" -> (ServerId, ShardId) = |f| {
        let server = ServerId(f.u64()?);
        let stripe = StripeId(f.u64()?);
        Some((server, ShardId { stripe, index: ShardIndex(f.u8()?) }))
    };
    Old "H/" -> (Slice, OpSeq) = |f| f.versioned();
    Guard "HG/" -> Vec<u8> = |f| Some(f.rest());
    Inode "I/" -> Ino = |f| f.u64().map(Ino);
    Evicted "J/" -> SessionId = |f| f.u64().map(SessionId);
    EvictedGrants "JW/" -> SessionId = |f| f.u64().map(SessionId);
    Locks "K/" -> Ino = |f| f.u64().map(Ino);
    Courtesy "KC/" -> Ino = |f| f.u64().map(Ino);
    LockDelegation "KD/" -> Ino = |f| f.u64().map(Ino);
    Dead "L/" -> (VolumeId, OpSeq, Slice, OpSeq) = |f| {
        let (volume, died) = (VolumeId(f.u64()?), OpSeq(f.u64()?));
        let (key, birth) = f.versioned()?;
        Some((volume, died, key, birth))
    };
    LinkName "LP/" -> (Ino, Ino, Vec<u8>) = |f| Some((Ino(f.u64()?), Ino(f.u64()?), f.rest()));
    Move "Z/" -> ShardId = |f| {
        Some(ShardId { stripe: StripeId(f.u64()?), index: ShardIndex(f.u8()?) })
    };
    Monitor "M/" -> MonitorId = |f| f.u64().map(MonitorId);
    History "NH/" -> VolumeId = |f| f.u64().map(VolumeId);
    Snapshot "N/" -> (VolumeId, OpSeq) = |f| Some((VolumeId(f.u64()?), OpSeq(f.u64()?)));
    Holding "NB/" -> (VolumeId, OpSeq) = |f| Some((VolumeId(f.u64()?), OpSeq(f.u64()?)));
    EarlyDrop "ND/" -> VolumeId = |f| f.u64().map(VolumeId);
    Protection "NP/" -> VolumeId = |f| f.u64().map(VolumeId);
    ClaimSnapshot "NK/" -> (VolumeId, String) = |f| Some((VolumeId(f.u64()?), f.text()?));
    MirrorRecord "NM/" -> u32 = |f| f.array().map(u32::from_be_bytes);
    Orphan "O/" -> (SessionId, Ino) = |f| Some((SessionId(f.u64()?), Ino(f.u64()?)));
    Piece "P/" -> (Ino, u64) = |f| Some((Ino(f.u64()?), f.u64()?));
    SlotReply "Q/" -> (SessionId, Slot) = |f| Some((SessionId(f.u64()?), Slot(f.u16()?)));
    Receipt "QA/" -> u128 = |f| f.array().map(u128::from_be_bytes);
    Shard "R/" -> (ServerId, StripeId) = |f| Some((ServerId(f.u64()?), StripeId(f.u64()?)));
    Stripe "S/" -> StripeId = |f| f.u64().map(StripeId);
    Encryption "V/" -> VolumeId = |f| f.u64().map(VolumeId);
    Usage "U/" -> VolumeId = |f| f.u64().map(VolumeId);
    Census "UC/" -> VolumeId = |f| f.u64().map(VolumeId);
    OwnerUsage "UO/" -> (VolumeId, Account) = |f| Some((VolumeId(f.u64()?), f.account()?));
    OwnerQuota "UQ/" -> (VolumeId, Account) = |f| Some((VolumeId(f.u64()?), f.account()?));
    InodeReservation "UI/" -> (VolumeId, SessionId) = |f| {
        Some((VolumeId(f.u64()?), SessionId(f.u64()?)))
    };
    Reservation "UR/" -> (SessionId, VolumeId) = |f| {
        Some((SessionId(f.u64()?), VolumeId(f.u64()?)))
    };
    Grant "W/" -> Ino = |f| f.u64().map(Ino);
    Xattr "X/" -> (Ino, Vec<u8>) = |f| Some((Ino(f.u64()?), f.rest()));
    Server "Y/" -> ServerId = |f| f.u64().map(ServerId);
    Goodbye "YA/" -> ServerId = |f| f.u64().map(ServerId);
    Described "YD/" -> ServerId = |f| f.u64().map(ServerId);
    EventRecord "YE/" -> u64 = |f| f.u64();
    DriveRecord "YM/" -> ServerId = |f| f.u64().map(ServerId);
    AnnouncedStop "YS/" -> ServerId = |f| f.u64().map(ServerId);
}

/// The key prefixes of the small tables, which have at most a few records per member, session or
/// open file. These records are created and deleted constantly, and are scanned while other
/// requests wait.
pub const SMALL: &[&str] = &[
    Range::TAG,
    Volume::TAG,
    ContainerVolume::TAG,
    Session::TAG,
    SessionSubtree::TAG,
    Evicted::TAG,
    Locks::TAG,
    LockDelegation::TAG,
    Monitor::TAG,
    History::TAG,
    Snapshot::TAG,
    Holding::TAG,
    EarlyDrop::TAG,
    Protection::TAG,
    MirrorRecord::TAG,
    Orphan::TAG,
    Usage::TAG,
    Census::TAG,
    InodeReservation::TAG,
    Reservation::TAG,
    Encryption::TAG,
    Grant::TAG,
    Server::TAG,
    Move::TAG,
];

fn kind_of(letter: u8) -> Option<IdKind> {
    [IdKind::Inodes, IdKind::Stripes].into_iter().find(|kind| kind.letter() == letter)
}

fn letter_of(role: Role) -> u8 {
    role.as_str().as_bytes()[0]
}

fn role_of(letter: u8) -> Option<Role> {
    Role::ALL.into_iter().find(|role| letter_of(*role) == letter)
}

fn key<R: Keyed>(fields: &[&[u8]]) -> Key<R> {
    let mut bytes = SmallVec::<u8, TYPICAL_BYTES>::from(R::TAG.as_bytes());
    for field in fields {
        bytes.extend_from_slice_copy(field);
    }
    Key::new(Slice::new(&bytes))
}

fn be(number: u64) -> [u8; 8] {
    number.to_be_bytes()
}

/// All keys of that record type.
pub(super) fn all<R: Keyed>() -> Span<R> {
    Span::of_prefix(key(&[]))
}

pub(super) fn range(kind: IdKind, start: u64) -> Key<Range> {
    key(&[&[kind.letter()], &be(start)])
}

pub(super) fn ranges(kind: IdKind) -> Span<Range> {
    Span::of_prefix(key(&[&[kind.letter()]]))
}

pub(super) fn volume(volume: VolumeId) -> Key<Volume> {
    key(&[&be(volume.0)])
}

pub(super) fn session(session: SessionId) -> Key<Session> {
    key(&[&be(session.0)])
}

pub(super) fn session_subtree(session: SessionId) -> Key<SessionSubtree> {
    key(&[&be(session.0)])
}

pub(super) fn evicted_grants(session: SessionId) -> Key<EvictedGrants> {
    key(&[&be(session.0)])
}

pub(super) fn evicted(session: SessionId) -> Key<Evicted> {
    key(&[&be(session.0)])
}

pub(super) fn entry(parent: Ino, name: &[u8]) -> Key<Entry> {
    key(&[&be(parent.0), &be(name_hash(name)), name])
}

pub(super) fn entries(parent: Ino) -> Span<Entry> {
    Span::of_prefix(key(&[&be(parent.0)]))
}

/// The entries of a directory whose hash is at least `hash`.
pub(super) fn entries_from(parent: Ino, hash: u64) -> Span<Entry> {
    entries(parent).starting_at(key(&[&be(parent.0), &be(hash)]))
}

pub(super) fn authority() -> Key<Authority> {
    key(&[])
}

pub(super) fn client(name: &str) -> Key<Client> {
    key(&[name.as_bytes()])
}

pub(super) fn machine(id: &str) -> Key<MachineRecord> {
    key(&[id.as_bytes()])
}

pub(super) fn member(role: Role, name: &str) -> Key<Member> {
    key(&[&[letter_of(role)], name.as_bytes()])
}

pub(super) fn members(role: Role) -> Span<Member> {
    Span::of_prefix(key(&[&[letter_of(role)]]))
}

pub(super) fn token(hash: TokenHash) -> Key<Token> {
    key(&[&hash.0])
}

pub(super) fn token_terms(hash: TokenHash) -> Key<TokenTerms> {
    key(&[&hash.0])
}

pub(super) fn volume_home(client: &str) -> Key<VolumeHome> {
    key(&[client.as_bytes()])
}

pub(super) fn container_volume(volume: VolumeId) -> Key<ContainerVolume> {
    key(&[&be(volume.0)])
}

pub(super) fn hold(volume: VolumeId) -> Key<HoldRecord> {
    key(&[&be(volume.0)])
}

pub(super) fn claim(volume: VolumeId) -> Key<Claim> {
    key(&[&be(volume.0)])
}

pub(super) fn claim_snapshot(volume: VolumeId, name: &str) -> Key<ClaimSnapshot> {
    key(&[&be(volume.0), name.as_bytes()])
}

/// The records of a volume's snapshots, starting at the name `from`.
pub(super) fn claim_snapshots(volume: VolumeId, from: &str) -> Span<ClaimSnapshot> {
    Span::of_prefix(claim_snapshot(volume, "")).starting_at(claim_snapshot(volume, from))
}

pub(super) fn reference(stripe: StripeId, ino: Ino, window: u64) -> Key<Reference> {
    key(&[&be(stripe.0), &be(ino.0), &be(window)])
}

pub(super) fn references(stripe: StripeId) -> Span<Reference> {
    Span::of_prefix(key(&[&be(stripe.0)]))
}

pub(super) fn references_from(stripe: StripeId, ino: Ino, window: u64) -> Span<Reference> {
    references(stripe).starting_at(reference(stripe, ino, window))
}

pub(super) fn dead_shard(server: ServerId, shard: ShardId) -> Key<DeadShard> {
    key(&[&be(server.0), &be(shard.stripe.0), &[shard.index.0]])
}

pub(super) fn dead_shards(server: ServerId) -> Span<DeadShard> {
    Span::of_prefix(key(&[&be(server.0)]))
}

/// A server's dead shards, starting at `shard`.
pub(super) fn dead_shards_from(server: ServerId, shard: ShardId) -> Span<DeadShard> {
    dead_shards(server).starting_at(dead_shard(server, shard))
}

/// The old value of a key that was written at `birth`.
pub(super) fn old(of: &[u8], birth: OpSeq) -> Key<Old> {
    key(&[of, &be(birth.0)])
}

/// All old values of the keys in `from <= key < to`.
pub(super) fn olds(from: &[u8], to: &[u8]) -> Span<Old> {
    all().starting_at(key(&[from])).until(key(&[to]))
}

pub(super) fn guard(of: &[u8]) -> Key<Guard> {
    key(&[of])
}

pub(super) fn dead(volume: VolumeId, died: OpSeq, of: &[u8], birth: OpSeq) -> Key<Dead> {
    key(&[&be(volume.0), &be(died.0), of, &be(birth.0)])
}

/// The records of a volume that died after one action, up to and including another.
pub(super) fn deads(volume: VolumeId, after: OpSeq, up_to: OpSeq) -> Span<Dead> {
    let at = |op: u64| key(&[&be(volume.0), &be(op)]);
    all().starting_at(at(after.0.saturating_add(1))).until(at(up_to.0.saturating_add(1)))
}

pub(super) fn master() -> Key<Master> {
    key(&[])
}

pub(super) fn encryption(volume: VolumeId) -> Key<Encryption> {
    key(&[&be(volume.0)])
}

pub(super) fn history(volume: VolumeId) -> Key<History> {
    key(&[&be(volume.0)])
}

pub(super) fn snapshot(volume: VolumeId, op: OpSeq) -> Key<Snapshot> {
    key(&[&be(volume.0), &be(op.0)])
}

pub(super) fn snapshots(volume: VolumeId) -> Span<Snapshot> {
    Span::of_prefix(key(&[&be(volume.0)]))
}

/// The snapshots of a volume with `from <= op < to`.
pub(super) fn snapshots_in(volume: VolumeId, from: OpSeq, to: OpSeq) -> Span<Snapshot> {
    all().starting_at(snapshot(volume, from)).until(snapshot(volume, to))
}

pub(super) fn holding(volume: VolumeId, op: OpSeq) -> Key<Holding> {
    key(&[&be(volume.0), &be(op.0)])
}

pub(super) fn holdings(volume: VolumeId) -> Span<Holding> {
    Span::of_prefix(key(&[&be(volume.0)]))
}

pub(super) fn early_drop(volume: VolumeId) -> Key<EarlyDrop> {
    key(&[&be(volume.0)])
}

pub(super) fn protection(volume: VolumeId) -> Key<Protection> {
    key(&[&be(volume.0)])
}

pub(super) fn mirror(id: u32) -> Key<MirrorRecord> {
    key(&[&id.to_be_bytes()])
}

pub(super) fn inode(ino: Ino) -> Key<Inode> {
    key(&[&be(ino.0)])
}

/// The inodes from `first` up to and including `last`.
pub(super) fn inodes(first: Ino, last: Ino) -> Span<Inode> {
    Span::of_prefix(inode(last)).starting_at(inode(first))
}

pub(super) fn locks(ino: Ino) -> Key<Locks> {
    key(&[&be(ino.0)])
}

pub(super) fn lock_delegation(ino: Ino) -> Key<LockDelegation> {
    key(&[&be(ino.0)])
}

/// The locks of all inodes, starting at `from`.
pub(super) fn locks_from(from: Ino) -> Span<Locks> {
    all().starting_at(locks(from))
}

pub(super) fn courtesy(ino: Ino) -> Key<Courtesy> {
    key(&[&be(ino.0)])
}

pub(super) fn courtesies_from(from: Ino) -> Span<Courtesy> {
    all().starting_at(courtesy(from))
}

pub(super) fn link_name(ino: Ino, parent: Ino, name: &[u8]) -> Key<LinkName> {
    key(&[&be(ino.0), &be(parent.0), name])
}

pub(super) fn link_names(ino: Ino) -> Span<LinkName> {
    Span::of_prefix(key(&[&be(ino.0)]))
}

pub(super) fn link_names_in(ino: Ino, parent: Ino) -> Span<LinkName> {
    Span::of_prefix(key(&[&be(ino.0), &be(parent.0)]))
}

pub(super) fn monitor(monitor: MonitorId) -> Key<Monitor> {
    key(&[&be(monitor.0)])
}

pub(super) fn orphan(session: SessionId, ino: Ino) -> Key<Orphan> {
    key(&[&be(session.0), &be(ino.0)])
}

pub(super) fn orphans(session: SessionId) -> Span<Orphan> {
    Span::of_prefix(key(&[&be(session.0)]))
}

pub(super) fn piece(ino: Ino, offset: u64) -> Key<Piece> {
    key(&[&be(ino.0), &be(offset)])
}

/// Extents of a file that begin at `from <= offset < to`.
pub(super) fn pieces(ino: Ino, from: u64, to: u64) -> Span<Piece> {
    Span::of_prefix(key(&[&be(ino.0)])).starting_at(piece(ino, from)).until(piece(ino, to))
}

pub(super) fn slot(session: SessionId, slot: Slot) -> Key<SlotReply> {
    key(&[&be(session.0), &slot.0.to_be_bytes()])
}

pub(super) fn slots(session: SessionId) -> Span<SlotReply> {
    Span::of_prefix(key(&[&be(session.0)]))
}

pub(super) fn shard(server: ServerId, stripe: StripeId) -> Key<Shard> {
    key(&[&be(server.0), &be(stripe.0)])
}

/// The shards that a server holds, starting at stripe `from`.
pub(super) fn shards_from(server: ServerId, from: StripeId) -> Span<Shard> {
    Span::of_prefix(key(&[&be(server.0)])).starting_at(shard(server, from))
}

pub(super) fn stripe(stripe: StripeId) -> Key<Stripe> {
    key(&[&be(stripe.0)])
}

/// Stripes `from <= id < to`.
pub(super) fn stripes(from: StripeId, to: StripeId) -> Span<Stripe> {
    all().starting_at(stripe(from)).until(stripe(to))
}

/// All stripes, starting at `from`.
pub(super) fn stripes_from(from: StripeId) -> Span<Stripe> {
    all().starting_at(stripe(from))
}

pub(super) fn usage(volume: VolumeId) -> Key<Usage> {
    key(&[&be(volume.0)])
}

pub(super) fn census(volume: VolumeId) -> Key<Census> {
    key(&[&be(volume.0)])
}

/// The key of an [`OwnerUsage`] or an [`OwnerQuota`].
pub(super) fn account<R: Keyed<Id = (VolumeId, Account)>>(volume: VolumeId, of: Account) -> Key<R> {
    let (kind, id) = match of {
        Account::EachUser => (0, 0),
        Account::User(id) => (1, id),
        Account::Group(id) => (2, id),
    };
    key(&[&be(volume.0), &[kind], &id.to_be_bytes()])
}

/// Those records of a volume, starting at the account `from`.
pub(super) fn accounts<R: Keyed<Id = (VolumeId, Account)>>(id: VolumeId, from: Account) -> Span<R> {
    Span::of_prefix(key(&[&be(id.0)])).starting_at(account(id, from))
}

pub(super) fn inode_reservation(volume: VolumeId, session: SessionId) -> Key<InodeReservation> {
    key(&[&be(volume.0), &be(session.0)])
}

/// The reserved inodes of all sessions in a volume.
pub(super) fn inode_reservations(volume: VolumeId) -> Span<InodeReservation> {
    Span::of_prefix(key(&[&be(volume.0)]))
}

pub(super) fn reservation(session: SessionId, volume: VolumeId) -> Key<Reservation> {
    key(&[&be(session.0), &be(volume.0)])
}

/// The quota reservations of a session.
pub(super) fn reservations(session: SessionId) -> Span<Reservation> {
    Span::of_prefix(key(&[&be(session.0)]))
}

pub(super) fn grant(ino: Ino) -> Key<Grant> {
    key(&[&be(ino.0)])
}

/// The grants of all inodes, starting at `from`.
pub(super) fn grants(from: Ino) -> Span<Grant> {
    all().starting_at(grant(from))
}

pub(super) fn xattr(ino: Ino, name: &[u8]) -> Key<Xattr> {
    key(&[&be(ino.0), name])
}

pub(super) fn xattrs(ino: Ino) -> Span<Xattr> {
    Span::of_prefix(key(&[&be(ino.0)]))
}

pub(super) fn server(server: ServerId) -> Key<Server> {
    key(&[&be(server.0)])
}

pub(super) fn announced_stop(server: ServerId) -> Key<AnnouncedStop> {
    key(&[&be(server.0)])
}

pub(super) fn goodbye(server: ServerId) -> Key<Goodbye> {
    key(&[&be(server.0)])
}

pub(super) fn drive(server: ServerId) -> Key<DriveRecord> {
    key(&[&be(server.0)])
}

pub(super) fn described(server: ServerId) -> Key<Described> {
    key(&[&be(server.0)])
}

pub(super) fn event(number: u64) -> Key<EventRecord> {
    key(&[&be(number)])
}

/// All events, starting at that number.
pub(super) fn events_from(number: u64) -> Span<EventRecord> {
    all().starting_at(event(number))
}

pub(super) fn receipt(id: u128) -> Key<Receipt> {
    key(&[&id.to_be_bytes()])
}

pub(super) fn receipts_from(id: u128) -> Span<Receipt> {
    all().starting_at(receipt(id))
}

/// The destination of a shard that is being moved.
pub(super) fn shard_move(shard: ShardId) -> Key<Move> {
    key(&[&be(shard.stripe.0), &[shard.index.0]])
}

pub(super) fn cluster() -> Key<Cluster> {
    Key::new(b"meta/cluster".into())
}

/// The number of the latest event.
pub(super) fn events() -> Key<Counter> {
    Key::new(b"meta/events".into())
}

/// The level that all monitors support.
pub(super) fn feature_level() -> Key<Counter> {
    Key::new(b"meta/feature_level".into())
}

/// The action that raised the level to 4, from which the state counts what snapshots hold.
pub(super) fn holdings_since() -> Key<Counter> {
    Key::new(b"meta/holdings_since".into())
}

pub(super) fn running_time() -> Key<RunningTime> {
    Key::new(b"meta/running_time".into())
}

pub(super) fn recovery() -> Key<Recovery> {
    Key::new(b"meta/recovery".into())
}

pub(super) fn op_seq() -> Key<Counter> {
    Key::new(b"meta/op_seq".into())
}

/// The first id of the next range of that kind.
pub(super) fn next_id(kind: IdKind) -> Key<Counter> {
    Key::new([b"meta/next_".as_slice(), &[kind.letter()]].concat().into())
}

/// Returns the first key after all key families of the namespace.
pub(super) fn end() -> Vec<u8> {
    prefix_end(b"Z")
}

/// Returns the bookkeeping keys that belong to the replicated state. Raft stores its own keys next
/// to them.
pub(super) fn bookkeeping() -> [Slice; 8] {
    [
        cluster().bytes,
        events().bytes,
        feature_level().bytes,
        holdings_since().bytes,
        next_id(IdKind::Inodes).bytes,
        next_id(IdKind::Stripes).bytes,
        op_seq().bytes,
        recovery().bytes,
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_decodes_to_its_original_fields() {
        let made = entry(Ino(7), b"name");
        let mut fields = Fields::of::<Entry>(made.bytes()).unwrap();
        let id = Entry::id(&mut fields).unwrap();
        assert_eq!(id, (Ino(7), name_hash(b"name"), b"name".to_vec()));
        assert!(fields.is_empty());
        assert!(Fields::of::<Inode>(made.bytes()).is_none());
    }

    #[test]
    fn positions_in_a_directory_are_a_format() {
        assert_eq!(name_hash(b""), 0xd41d_8cd9_8f00_b204 >> 9 << 8);
        assert_eq!(name_hash(b"a") & 0xff, 0);
        assert!(name_hash(b"a") < 1 << 63);
    }

    #[test]
    fn roles_are_told_apart_by_their_letters() {
        for role in Role::ALL {
            assert_eq!(role_of(letter_of(role)), Some(role));
        }
    }

    #[test]
    fn no_family_of_keys_lies_inside_another() {
        for (i, one) in TAGS.iter().enumerate() {
            for (j, other) in TAGS.iter().enumerate() {
                assert!(i == j || !one.starts_with(other), "{one} {other}");
            }
        }
    }
}
