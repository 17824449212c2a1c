//! Test doubles: monitors that keep one client's files in memory, and servers that keep shards in
//! memory and fail on demand.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;

use crate::client::net::link::{Get, Monitors, Put, ShardError, Shards};
use crate::codec::checksum;
use crate::codec::shard::Head;
use crate::types::limits::BLOCK;
use crate::types::{
    Attr, ClientPolicy, ClusterId, DataVersion, Epoch, Errno, Extent, FileKind, Incarnation, Ino,
    Levels, OpSeq, PlacementMap, RoomKind, Sealing, ServerDuty, ServerEntry, ServerId, ServerState,
    SessionId, ShardHash, Slot, StorageClass, StripeId, StripePiece, StripeRecord, Timestamp,
    VolumeEntry, VolumeId, VolumePolicy, Weight, Width,
};
use crate::wire::compaction::{Moved, Portion, Relocate};
use crate::wire::keys::Lent;
use crate::wire::leases::{Aftermath, Leased};
use crate::wire::metadata::{self, Credit, Renew, Renewed, Request, Response, SessionOpened};
use crate::wire::mutations::{CloneRange, Commit, CommitPiece, Mutation, Op, PieceOutcome, Reply};
use crate::wire::queries::{Answer, Extents, MapSlice, Query, Space};
use crate::wire::shards::{Refusal, ShardId};

/// More room than any test fills.
pub(super) fn credit() -> Credit {
    Credit { kind: RoomKind { class: StorageClass::NONE, copies: 2 }, bytes: 1 << 40 }
}

/// Where a file of that name lies: but for the root volume there is one that waits for servers of its class (`ssd`), of which
/// there should be room, and one whose servers are full (`archive`).
fn volume_of(name: &[u8]) -> VolumeId {
    let is_in = |(_, class): &(VolumeId, StorageClass)| {
        class.name().is_some_and(|class| name.starts_with(class.as_bytes()))
    };
    volumes().into_iter().find(is_in).map_or(VolumeId::ROOT, |(id, _)| id)
}

fn volumes() -> [(VolumeId, StorageClass); 2] {
    let class = |name: &str| name.parse().expect("a class");
    [(VolumeId(2), class("ssd")), (VolumeId(3), class("archive"))]
}

fn credits() -> Vec<Credit> {
    let [(_, class), _] = volumes();
    vec![credit(), Credit { kind: RoomKind { class, ..credit().kind }, ..credit() }]
}

/// Monitors of a 2+1 cluster of three servers that know one client.
#[derive(Default)]
pub(super) struct FakeMonitors {
    state: Mutex<State>,
    ops: AtomicU64,
    /// So many commits are refused as a whole.
    pub(super) refuse_commits: AtomicU32,
    /// For so many pieces there is no room in the volume.
    pub(super) over_quota: AtomicU32,
    /// The session is evicted again when it opens a file, so many times.
    pub(super) evict_openers: AtomicU32,
    /// The session is evicted when it commits, so many times, after that was done and before it is answered.
    pub(super) evict_committers: AtomicU32,
    /// The same for truncations.
    pub(super) evict_truncators: AtomicU32,
    /// The session is evicted when it asks for old replies, this many times.
    pub(super) evict_askers: AtomicU32,
    /// The replies of evicted sessions are no longer kept.
    pub(super) has_forgotten: AtomicBool,
    /// The root volume is encrypted with it.
    pub(super) key: Mutex<Option<Lent>>,
    /// Sessions that were evicted.
    evicted: AtomicU64,
    /// Requests that were answered.
    pub(super) requests: AtomicU64,
    /// Of them, those that told of reads.
    pub(super) told_reads: AtomicU64,
}

#[derive(Default)]
struct State {
    files: BTreeMap<Ino, FakeFile>,
    stripes: BTreeMap<StripeId, StripeRecord>,
    /// What snapshots show of files, each as it was then.
    kept: Vec<(Ino, BTreeMap<u64, Extent>)>,
    next: u64,
    /// Replies that were given to nobody, by slot.
    unheard: BTreeMap<Slot, Result<Reply, Errno>>,
}

struct FakeFile {
    attr: Attr,
    name: Vec<u8>,
    extents: BTreeMap<u64, Extent>,
    held: bool,
}

/// Whether there was one left.
fn take_one(left: &AtomicU32) -> bool {
    let take = |left: u32| left.checked_sub(1);
    left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, take).is_ok()
}

impl FakeMonitors {
    /// Stripes that exist, by width.
    pub(super) fn widths(&self) -> Vec<(u8, u8)> {
        let width = |record: &StripeRecord| (record.width.data, record.width.parity);
        self.state.lock().stripes.values().map(width).collect()
    }

    /// Whether the exclusive grant of a file is out.
    pub(super) fn is_held(&self, ino: Ino) -> bool {
        self.state.lock().files[&ino].held
    }

    /// How many extents a file has.
    pub(super) fn extents(&self, ino: Ino) -> usize {
        self.state.lock().files[&ino].extents.len()
    }

    /// A snapshot shows a file as it is.
    pub(super) fn keep(&self, ino: Ino) {
        let mut state = self.state.lock();
        let extents = state.files[&ino].extents.clone();
        state.kept.push((ino, extents));
    }

    /// Files that are what snapshots show of another, the oldest first.
    pub(super) fn bring_back(&self, ino: Ino) -> Vec<Ino> {
        let mut state = self.state.lock();
        let mut files = Vec::new();
        for (_, extents) in state.kept.clone().into_iter().filter(|(of, _)| *of == ino) {
            state.next += 1;
            let copy = Ino(state.next);
            let attr = Attr { ino: copy, ..state.files[&ino].attr.clone() };
            state.files.insert(copy, FakeFile { attr, name: Vec::new(), extents, held: false });
            files.push(copy);
        }
        files
    }

    /// All of a file, and what snapshots show of it, to be written anew.
    pub(super) fn portion(&self, ino: Ino) -> Portion {
        let state = self.state.lock();
        let live = state.files[&ino].extents.values().map(|extent| (ino, *extent));
        let kept = state.kept.iter().filter(|(of, _)| *of == ino);
        let kept = kept.flat_map(|(_, extents)| extents.values());
        let extents = live.chain(kept.map(|extent| (ino.past(), *extent))).collect();
        let stripes = state.stripes.values().cloned().collect();
        Portion { volume: VolumeId::ROOT, extents, stripes, is_urgent: false, is_busy: false }
    }

    /// Stripes that files refer to.
    pub(super) fn live_stripes(&self) -> HashSet<StripeId> {
        let state = self.state.lock();
        let kept = state.kept.iter().flat_map(|(_, extents)| extents.values());
        let extents = state.files.values().flat_map(|file| file.extents.values()).chain(kept);
        extents.map(|extent| extent.stripe).collect()
    }

    /// A file's attributes, as everybody else sees them.
    pub(super) fn attr(&self, ino: Ino) -> Attr {
        self.state.lock().files[&ino].attr.clone()
    }

    /// Gives the client's session up, and all that it holds.
    pub(super) fn evict(&self) {
        let mut state = self.state.lock();
        self.evicted.fetch_add(1, Ordering::Relaxed);
        state.files.values_mut().for_each(|file| file.held = false);
    }

    /// Takes a file away from the client.
    pub(super) fn revoke(&self, ino: Ino) {
        self.state.lock().files.get_mut(&ino).expect("it is there").held = false;
    }

    /// Another client cuts that file to nothing.
    pub(super) fn cut_by_another(&self, ino: Ino) {
        let mut state = self.state.lock();
        let file = state.files.get_mut(&ino).expect("it is there");
        assert!(!file.held);
        file.extents.clear();
        file.attr.size = 0;
        file.attr.dv = file.attr.dv.next();
    }

    pub(super) fn set_by_another(&self, ino: Ino, set: impl FnOnce(&mut Attr)) {
        let mut state = self.state.lock();
        let attr = &mut state.files.get_mut(&ino).expect("it is there").attr;
        attr.ctime.seconds += 1;
        set(attr);
    }

    /// Another client removes that file.
    pub(super) fn remove_by_another(&self, ino: Ino) {
        self.state.lock().files.remove(&ino);
    }

    /// The client's session.
    pub(super) fn session(&self) -> SessionId {
        SessionId(1 + self.evicted.load(Ordering::Relaxed))
    }

    pub(super) fn placement() -> PlacementMap {
        let server = |id| ServerEntry {
            id: ServerId(id),
            epoch: Epoch(1),
            address: String::new(),
            domain: id.to_string(),
            state: ServerState::Up,
            duty: ServerDuty::Serve,
            weight: Weight::default(),
            class: StorageClass::default(),
            free_bytes: 1 << 40,
        };
        let servers = (1..=3).map(server).collect();
        let policy = VolumePolicy::of_width(Width { data: 2, parity: 1 });
        let mut volumes = vec![VolumeEntry::new(VolumeId::ROOT, &policy)];
        let of_class = |(id, class)| VolumeEntry { id, class, ..volumes[0] };
        volumes.extend(self::volumes().map(of_class));
        PlacementMap { version: 1, volumes, servers }
    }

    fn answer(&self, request: &Request) -> Response {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let opens = |query: &Query| matches!(query, Query::Open { .. });
        if matches!(request, Request::Query { queries, .. } if queries.iter().any(opens))
            && take_one(&self.evict_openers)
        {
            self.evict();
        }
        match request {
            Request::Renew(Renew { session, .. })
            | Request::Mutate { session, .. }
            | Request::Query { session, .. }
                if *session != self.session() =>
            {
                Response::Refused(metadata::Refusal::SessionClosed)
            }
            Request::OpenSession { .. } => Response::Session(SessionOpened {
                session: self.session(),
                cluster: ClusterId(7),
                monitors: vec![],
                lease_ms: 12_000,
                placement: Self::placement(),
                credits: credits(),
                policy: ClientPolicy::default(),
                tickets: vec![],
            }),
            Request::OldReplies { .. } if take_one(&self.evict_askers) => {
                self.evict();
                Response::Refused(metadata::Refusal::SessionClosed)
            }
            Request::OldReplies { .. } if self.has_forgotten.load(Ordering::Relaxed) => {
                Response::Refused(metadata::Refusal::Forbidden)
            }
            Request::OldReplies { operations, .. } => {
                let unheard = std::mem::take(&mut self.state.lock().unheard);
                let reply = |(slot, _): &(Slot, _)| unheard.get(slot).cloned();
                Response::OldReplies(operations.iter().map(reply).collect())
            }
            Request::Renew(_) => Response::Renewed(Renewed {
                placement: None,
                credits: credits(),
                space: space(),
                prolonged: true,
                tickets: None,
            }),
            Request::Mutate { mutations, .. } => {
                let is_read = |one: &Mutation| matches!(one.op, Op::Accessed { .. });
                self.told_reads.fetch_add(mutations.iter().any(is_read).into(), Ordering::Relaxed);
                let done =
                    mutations.iter().map(|mutation| (mutation.slot, self.mutate(&mutation.op)));
                let replies: Vec<_> = done.collect();
                let commits = mutations.iter().any(|mutation| matches!(mutation.op, Op::Commit(_)));
                let truncates = mutations.iter().any(|one| matches!(one.op, Op::Truncate { .. }));
                if commits && take_one(&self.evict_committers)
                    || truncates && take_one(&self.evict_truncators)
                {
                    self.evict();
                    self.state.lock().unheard.extend(replies);
                    return Response::Refused(metadata::Refusal::SessionClosed);
                }
                let replies = replies.into_iter().map(|(_, reply)| reply).collect();
                Response::Mutated(replies, Aftermath::default())
            }
            Request::Query { queries, .. } => {
                let answers = queries.iter().map(|query| self.query(query)).collect();
                Response::Answers(answers, Leased::default())
            }
            _ => Response::Done,
        }
    }

    fn mutate(&self, op: &Op) -> Result<Reply, Errno> {
        let birth = OpSeq(self.ops.fetch_add(1, Ordering::Relaxed));
        let mut state = self.state.lock();
        match op {
            Op::LeaseInodes | Op::LeaseStripes { .. } => {
                state.next += 1000;
                Ok(Reply::Range { first: state.next, count: 1000 })
            }
            Op::Create(create) => {
                let file = FakeFile {
                    attr: Attr {
                        volume: volume_of(&create.name),
                        ..new_file(create.ino, create.mode)
                    },
                    name: create.name.clone(),
                    extents: BTreeMap::new(),
                    held: create.open,
                };
                let attr = file.attr.clone();
                state.files.insert(create.ino, file);
                Ok(Reply::Inode(attr))
            }
            Op::Acquire { ino } => {
                let file = state.files.get_mut(ino).ok_or(Errno::Stale)?;
                assert!(!file.held, "it is acquired only when it is not held");
                file.held = true;
                Ok(Reply::Inode(file.attr.clone()))
            }
            Op::Release { ino } => {
                state.files.get_mut(ino).ok_or(Errno::Stale)?.held = false;
                Ok(Reply::Done)
            }
            Op::Truncate { ino, size, mtime } => {
                let file = state.files.get_mut(ino).ok_or(Errno::Stale)?;
                assert!(file.held);
                cut(&mut file.extents, *size, u64::MAX);
                file.attr.size = *size;
                file.attr.mtime = mtime.unwrap_or(file.attr.mtime);
                file.attr.dv = file.attr.dv.next();
                Ok(Reply::Inode(file.attr.clone()))
            }
            Op::Punch { ino, offset, length, mtime } => {
                let file = state.files.get_mut(ino).ok_or(Errno::Stale)?;
                assert!(file.held);
                cut(&mut file.extents, *offset, offset + length);
                file.attr.mtime = *mtime;
                file.attr.dv = file.attr.dv.next();
                Ok(Reply::Inode(file.attr.clone()))
            }
            Op::SetAttr { ino, changes } => {
                let file = state.files.get_mut(ino).ok_or(Errno::Stale)?;
                changes.apply_to(&mut file.attr);
                Ok(Reply::Inode(file.attr.clone()))
            }
            Op::SetHeld(files) => {
                for set in files {
                    if let Some(file) = state.files.get_mut(&set.ino).filter(|file| file.held) {
                        set.apply_to(&mut file.attr);
                    }
                }
                Ok(Reply::Done)
            }
            Op::Accessed { ino, time } => {
                let file = state.files.get_mut(ino).ok_or(Errno::Stale)?;
                file.attr.atime = *time;
                Ok(Reply::Inode(file.attr.clone()))
            }
            Op::Clone(range) => {
                let CloneRange { from, from_offset, to, to_offset, length, mtime } = *range;
                assert!(state.files[&from].held && state.files[&to].held);
                let mut extents = state.files[&from].extents.clone();
                cut(&mut extents, 0, from_offset);
                cut(&mut extents, from_offset + length, u64::MAX);
                let file = state.files.get_mut(&to).ok_or(Errno::Stale)?;
                cut(&mut file.extents, to_offset, to_offset + length);
                for extent in extents.into_values() {
                    let offset = extent.offset - from_offset + to_offset;
                    file.extents.insert(offset, Extent { offset, birth, ..extent });
                }
                file.attr.size = file.attr.size.max(to_offset + length);
                file.attr.mtime = mtime;
                file.attr.dv = file.attr.dv.next();
                Ok(Reply::Inode(file.attr.clone()))
            }
            Op::Commit(commit) => self.commit(&mut state, commit, birth),
            Op::Relocate(moves) => Ok(relocate(&mut state, moves)),
            _ => Err(Errno::NotSupported),
        }
    }

    fn commit(&self, state: &mut State, commit: &Commit, birth: OpSeq) -> Result<Reply, Errno> {
        if take_one(&self.refuse_commits) {
            return Err(Errno::Stale);
        }
        assert_eq!(commit.epochs.len(), commit.stripe.width.total());
        let known = state.stripes.insert(commit.stripe.id, commit.stripe.clone());
        assert!(known.is_none(), "a stripe id is used once");
        let State { files, .. } = state;
        let outcome = |piece: &CommitPiece| {
            let Some(file) = files.get_mut(&piece.piece.ino) else {
                return PieceOutcome::FileGone;
            };
            if !file.held {
                return PieceOutcome::GrantRevoked;
            }
            if take_one(&self.over_quota) {
                return PieceOutcome::OverQuota;
            }
            let (offset, length) = (piece.piece.file_offset, piece.piece.length);
            cut(&mut file.extents, offset, offset + u64::from(length));
            let (stripe, stripe_offset) = (commit.stripe.id, piece.piece.stripe_offset);
            file.extents.insert(offset, Extent { offset, length, stripe, stripe_offset, birth });
            file.attr.size = file.attr.size.max(offset + u64::from(length));
            file.attr.mtime = piece.mtime.unwrap_or(file.attr.mtime);
            file.attr.dv = file.attr.dv.next();
            file.attr.md5 = piece.md5;
            file.held = !piece.release;
            PieceOutcome::Accepted { dv: file.attr.dv, birth }
        };
        Ok(Reply::Committed(commit.pieces.iter().map(outcome).collect()))
    }

    fn query(&self, query: &Query) -> Result<Answer, Errno> {
        let state = self.state.lock();
        let file = |ino: &Ino| state.files.get(ino).ok_or(Errno::NotFound);
        match query {
            Query::Lookup { name, .. } => {
                let found = state.files.values().find(|file| file.name == *name);
                found.map(|file| Answer::Attr(file.attr.clone())).ok_or(Errno::NotFound)
            }
            Query::Attr { ino } => Ok(Answer::Attr(file(ino)?.attr.clone())),
            Query::Open { ino, .. } => Ok(Answer::Map(told(&state, file(ino)?, 0, None))),
            Query::Map { ino, offset, known, .. } => {
                Ok(Answer::Map(told(&state, file(ino)?, *offset, *known)))
            }
            Query::Encrypted => {
                let volume = |lent: &Lent| (lent.id.volume, Sealing::Contents);
                Ok(Answer::Encrypted(self.key.lock().iter().map(volume).collect()))
            }
            Query::Key { .. } => self.key.lock().clone().map(Answer::Key).ok_or(Errno::NotFound),
            Query::Space { .. } => Ok(Answer::Space(space())),
            _ => Err(Errno::NotSupported),
        }
    }
}

fn space() -> Space {
    Space { total_bytes: 1 << 40, free_bytes: 1 << 40, inodes: 1, inodes_free: None }
}

fn relocate(state: &mut State, moves: &Relocate) -> Reply {
    let stripe = moves.stripe.id;
    state.stripes.insert(stripe, moves.stripe.clone());
    for Moved { piece, replaces } in &moves.pieces {
        if piece.ino.is_past() {
            relocate_kept(state, stripe, (piece, replaces));
            continue;
        }
        let extents = &mut state.files.get_mut(&piece.ino).expect("it is there").extents;
        for extent in replaces {
            assert_eq!(extents.remove(&extent.offset), Some(*extent), "as it was told");
        }
        let (offset, length, stripe_offset) =
            (piece.file_offset, piece.length, piece.stripe_offset);
        let birth = replaces[0].birth;
        extents.insert(offset, Extent { offset, length, stripe, stripe_offset, birth });
    }
    Reply::Relocated { pieces: moves.pieces.len() as u32 }
}

fn relocate_kept(
    state: &mut State,
    stripe: StripeId,
    (piece, replaces): (&StripePiece, &[Extent]),
) {
    let mut stripe_offset = piece.stripe_offset;
    for extent in replaces {
        let kept = state.kept.iter_mut().filter(|(ino, _)| ino.past() == piece.ino);
        let mut kept = kept.flat_map(|(_, extents)| extents.values_mut());
        let found = kept.find(|kept| *kept == extent).expect("as it was told");
        *found = Extent { stripe, stripe_offset, ..*extent };
        stripe_offset += extent.length;
    }
}

/// At most two extents at a time, so that maps come in portions.
fn told(state: &State, file: &FakeFile, from: u64, known: Option<DataVersion>) -> MapSlice {
    let attr = file.attr.clone();
    if known == Some(attr.dv) {
        return MapSlice { attr, extents: None };
    }
    let mut all = file.extents.values().filter(|extent| extent.end() > from);
    let extents: Vec<Extent> = all.by_ref().take(2).copied().collect();
    let to = all.next().map_or(u64::MAX, |extent| extent.offset);
    let names = |record: &&StripeRecord| extents.iter().any(|extent| extent.stripe == record.id);
    let stripes = state.stripes.values().filter(names).cloned().collect();
    MapSlice { attr, extents: Some(Extents { from, to, extents, stripes }) }
}

fn cut(extents: &mut BTreeMap<u64, Extent>, start: u64, end: u64) {
    for extent in std::mem::take(extents).into_values() {
        for part in [extent.offset..extent.end().min(start), extent.offset.max(end)..extent.end()] {
            if part.start < part.end {
                let skip = (part.start - extent.offset) as u32;
                let cut = Extent {
                    offset: part.start,
                    length: (part.end - part.start) as u32,
                    stripe_offset: extent.stripe_offset + skip,
                    ..extent
                };
                extents.insert(cut.offset, cut);
            }
        }
    }
}

fn new_file(ino: Ino, mode: u16) -> Attr {
    let never = Timestamp::default();
    Attr {
        ino,
        kind: FileKind::Regular,
        mode,
        uid: 0,
        gid: 0,
        size: 0,
        stored: 0,
        nlink: 1,
        rdev: 0,
        atime: never,
        mtime: never,
        ctime: never,
        crtime: never,
        dv: DataVersion(1),
        birth: OpSeq(1),
        volume: VolumeId::ROOT,
        md5: None,
        xattrs: 0,
    }
}

impl Monitors for FakeMonitors {
    fn call<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Response> {
        async {
            tokio::task::yield_now().await;
            self.answer(request)
        }
        .boxed()
    }

    fn level(&self) -> u32 {
        Levels::OURS.newest
    }

    fn incarnation(&self) -> Incarnation {
        Incarnation(1)
    }
}

/// How a server behaves.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Mood {
    /// It fails every call.
    Dead,
    /// It answers no call.
    Hung,
    /// It takes so long for what it is asked for.
    Slow(Duration),
    /// It flips a bit in the first of the blocks that it gives.
    Lying,
    /// It gives its blocks in another order, or changes one, with checksums that fit.
    Forging,
    /// It has lost that block of every shard.
    Rotten(u32),
    /// It has no room, and is well otherwise.
    Full,
}

/// Servers, by id; each keeps whole images.
#[derive(Default)]
pub(super) struct FakeShards {
    shards: Arc<Mutex<HashMap<(ServerId, ShardId), Bytes>>>,
    moods: Mutex<HashMap<ServerId, Mood>>,
    /// Calls for blocks.
    pub(super) gets: AtomicU64,
    /// Servers that were asked to store something.
    pub(super) written: Mutex<HashSet<ServerId>>,
}

impl FakeShards {
    /// From now on the server behaves like this.
    pub(super) fn set(&self, server: u64, mood: Mood) {
        self.moods.lock().insert(ServerId(server), mood);
    }

    /// Only shards of these stripes are left.
    pub(super) fn reap_all_but(&self, live: &HashSet<StripeId>) {
        self.shards.lock().retain(|(_, shard), _| live.contains(&shard.stripe));
    }

    /// From now on the server is well.
    pub(super) fn heal(&self, server: u64) {
        self.moods.lock().remove(&ServerId(server));
    }

    fn mood(&self, server: ServerId) -> Option<Mood> {
        self.moods.lock().get(&server).copied()
    }
}

impl Shards for FakeShards {
    fn put(&self, server: ServerId, shard: ShardId, image: Vec<Bytes>) -> Put {
        self.written.lock().insert(server);
        let (mood, shards) = (self.mood(server), Arc::clone(&self.shards));
        async move {
            match mood {
                Some(Mood::Dead) => return Err(ShardError::Unreachable),
                Some(Mood::Hung) => std::future::pending().await,
                Some(Mood::Full) => return Err(ShardError::Refused(Refusal::Full)),
                _ => {}
            }
            let hash = hash_of(&image);
            shards.lock().insert((server, shard), image.concat().into());
            Ok((hash, Epoch(1)))
        }
        .boxed()
    }

    fn get(&self, server: ServerId, shard: ShardId, first: u32, count: u32) -> Get {
        self.gets.fetch_add(1, Ordering::Relaxed);
        let (mood, shards) = (self.mood(server), Arc::clone(&self.shards));
        async move {
            match mood {
                Some(Mood::Dead) => return Err(ShardError::Unreachable),
                Some(Mood::Hung) => std::future::pending().await,
                Some(Mood::Slow(takes)) => tokio::time::sleep(takes).await,
                _ => {}
            }
            let image = shards.lock().get(&(server, shard)).cloned();
            let image = image.ok_or(ShardError::Refused(Refusal::NotFound))?;
            let head = Head::parse(&image).expect("what was put parses");
            let data = head.header.head_bytes() as usize + (first * BLOCK) as usize;
            let mut blocks = image[data..data + (count * BLOCK) as usize].to_vec();
            if mood == Some(Mood::Lying) {
                blocks[17] ^= 4;
            }
            if let Some(Mood::Rotten(block)) = mood
                && (first..first + count).contains(&block)
            {
                blocks[((block - first) * BLOCK) as usize] ^= 4;
            }
            let mut checksums = head.checksums[first as usize..(first + count) as usize].to_vec();
            if mood == Some(Mood::Forging) {
                blocks.rotate_left(if count > 1 { BLOCK as usize } else { 1 });
                let mended = |(at, block)| checksum::block(shard.stripe, shard.index, at, block);
                checksums = (first..).zip(blocks.chunks(BLOCK as usize)).map(mended).collect();
            }
            Ok((checksums, blocks.into()))
        }
        .boxed()
    }

    fn ping(&self, server: ServerId) -> BoxFuture<'static, Result<(), ShardError>> {
        let well = matches!(self.mood(server), None | Some(Mood::Full));
        async move { if well { Ok(()) } else { Err(ShardError::Silent) } }.boxed()
    }

    fn update(&self, _placement: &PlacementMap) {}
}

fn hash_of(image: &[Bytes]) -> ShardHash {
    Head::parse(&image.concat()).expect("what is put parses").header.hash
}
