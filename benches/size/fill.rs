//! Fills a cluster through the protocol, with stripes of zeros that are never sent to a server.
//!
//! | path | content, for N stripes |
//! |---|---|
//! | `flat/` | N/10 files, each with one stripe of 2 MiB |
//! | `tree/` | the other files, a thousand in each directory |
//! | `vm/image` | 2 N blocks and N random overwrites of one block, with 30 snapshots between them |

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use okapifs_protocol::codec::shard::StripeIdent;
use okapifs_protocol::types::limits::{BLOCK, SESSION_SLOTS};
use okapifs_protocol::types::{
    Codec, FileKind, Incarnation, Ino, ServerEntry, ShardHash, ShardIndex, ShardPlace, StripeId,
    StripePiece, StripeRecord, Width,
};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::mutations::{Commit, CommitPiece, Op, PieceOutcome, Reply};
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::net::load_credentials;
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

use crate::common::client::Client;
use crate::common::lane::{Lane, create, only};
use crate::heads;

pub(crate) const SNAPSHOTS: u64 = 30;
const STRIPE_BYTES: u32 = 2 << 20;
const FILES_PER_DIRECTORY: u64 = 1000;
const OVERWRITES_PER_STRIPE: usize = 128;
/// The monitors must apply this many stripes of overwrites within one request's timeout.
const OVERWRITE_BATCH: usize = 16;
const BATCH: usize = SESSION_SLOTS as usize;

/// A shard that is about to be committed. Its data consists of zeros.
pub(crate) struct Shard<'a> {
    pub(crate) server: &'a ServerEntry,
    pub(crate) id: ShardId,
    pub(crate) hash: ShardHash,
    pub(crate) head: &'a [u8],
    pub(crate) data_bytes: u32,
}

/// Gives a shard to its server. Shards arrive in the order of their IDs.
pub(crate) type Deliver<'a> = &'a dyn Fn(Shard<'_>) -> anyhow::Result<()>;

pub(crate) struct Filler<'a> {
    client: Client,
    lane: Lane,
    /// The identity of all stripes, apart from their IDs.
    ident: StripeIdent,
    unused_ids: Range<u64>,
    /// The servers of each failure domain.
    domains: Vec<Vec<ServerEntry>>,
    random: SeededRandom,
    deliver: Deliver<'a>,
}

/// Returns the size of `vm/image` in a cluster of this many stripes.
pub(crate) fn image_bytes(stripes: u64) -> u64 {
    (2 * stripes * u64::from(BLOCK)).next_multiple_of(STRIPE_BYTES.into())
}

impl<'a> Filler<'a> {
    /// Opens a session with the cluster in `dir`, and turns its history off, because the number of
    /// automatic snapshots would depend on the machine's speed.
    pub(crate) async fn open(
        dir: &Path,
        width: Width,
        deliver: Deliver<'a>,
    ) -> anyhow::Result<Self> {
        let client = Client::open(dir).await?;
        client.end_history().await?;
        let admin::Response::Placement(map) = client.admin(admin::Request::Placement).await? else {
            bail!("the monitors sent no placement map");
        };
        let mut domains = BTreeMap::<_, Vec<_>>::new();
        for server in map.servers {
            domains.entry(server.domain.clone()).or_default().push(server);
        }
        let cluster = load_credentials(&dir.join("client"))?.identity().cluster;
        let ident =
            StripeIdent { cluster, incarnation: Incarnation(0), stripe: StripeId(1), width };
        heads::verify(ident, STRIPE_BYTES, &[whole_stripe(Ino::ROOT, 0)])?;
        let (lane, random) = (Lane::new(0), SeededRandom::new(1));
        let domains = domains.into_values().collect();
        Ok(Self { client, lane, ident, unused_ids: 0..0, domains, random, deliver })
    }

    pub(crate) async fn close(self) -> anyhow::Result<()> {
        self.client.close().await
    }

    /// Creates `flat/` and `tree/`.
    pub(crate) async fn add_files(&mut self, count: u64) -> anyhow::Result<()> {
        let flat = self.create(Ino::ROOT, "flat", FileKind::Directory).await?;
        self.fill_directory(flat, count / 10).await?;
        let tree = self.create(Ino::ROOT, "tree", FileKind::Directory).await?;
        for first in (count / 10..count).step_by(FILES_PER_DIRECTORY as usize) {
            let directory = self.create(tree, &first.to_string(), FileKind::Directory).await?;
            self.fill_directory(directory, FILES_PER_DIRECTORY.min(count - first)).await?;
        }
        Ok(())
    }

    /// Creates `vm/image` and the snapshots, whose names are `old-0`, `old-1` and so on.
    pub(crate) async fn add_image(&mut self, overwrites: u64) -> anyhow::Result<()> {
        let directory = self.create(Ino::ROOT, "vm", FileKind::Directory).await?;
        let ino = self.create(directory, "image", FileKind::Regular).await?;
        let bytes = image_bytes(overwrites);
        let offsets = (0..bytes).step_by(STRIPE_BYTES as usize);
        self.write(&[ino], offsets.map(|at| vec![whole_stripe(ino, at)]).collect()).await?;
        for round in 0..SNAPSHOTS {
            let name = format!("old-{round}");
            let snapshot = admin::Request::CreateSnapshot { directory: Ino::ROOT, name };
            match self.client.admin(snapshot).await? {
                admin::Response::Done | admin::Response::SnapshotCreated { .. } => {}
                other => bail!("a snapshot was refused: {other:?}"),
            }
            let piece = |(slot, _)| StripePiece {
                ino,
                file_offset: self.random.u64() % (bytes / u64::from(BLOCK)) * u64::from(BLOCK),
                stripe_offset: (slot % OVERWRITES_PER_STRIPE) as u32 * BLOCK,
                length: BLOCK,
            };
            let share = (round..overwrites).step_by(SNAPSHOTS as usize);
            let pieces = Vec::from_iter(share.enumerate().map(piece));
            for some in pieces.chunks(OVERWRITE_BATCH * OVERWRITES_PER_STRIPE) {
                self.write(&[ino], some.chunks(OVERWRITES_PER_STRIPE).map(Vec::from).collect())
                    .await?;
            }
        }
        Ok(())
    }

    async fn create(&mut self, parent: Ino, name: &str, kind: FileKind) -> anyhow::Result<Ino> {
        let ino = self.new_inode().await?;
        self.apply(vec![create(parent, name.into(), ino, kind)]).await?;
        Ok(ino)
    }

    async fn fill_directory(&mut self, parent: Ino, count: u64) -> anyhow::Result<()> {
        for first in (0..count).step_by(BATCH) {
            let (mut files, mut ops) = (Vec::new(), Vec::new());
            for number in (first..count).take(BATCH) {
                let ino = self.new_inode().await?;
                files.push(ino);
                ops.push(create(parent, number.to_string().into(), ino, FileKind::Regular));
            }
            self.apply(ops).await?;
            self.write(&files, files.iter().map(|ino| vec![whole_stripe(*ino, 0)]).collect())
                .await?;
        }
        Ok(())
    }

    async fn new_inode(&mut self) -> anyhow::Result<Ino> {
        self.lane.lease(&self.client, 1).await?;
        Ok(self.lane.numbers.remove(0))
    }

    /// Commits stripes with these pieces, while it holds the grants of their files.
    async fn write(&mut self, files: &[Ino], stripes: Vec<Vec<StripePiece>>) -> anyhow::Result<()> {
        let mut ops = Vec::from_iter(files.iter().map(|&ino| Op::Acquire { ino }));
        // Leasing IDs must not close the range of a stripe that is still waiting in `ops`.
        let done_below = StripeId(self.unused_ids.start);
        for pieces in stripes {
            let id = self.new_stripe_id(done_below).await?;
            ops.push(Op::Commit(self.store(id, &pieces)?));
        }
        ops.extend(files.iter().map(|&ino| Op::Release { ino }));
        self.apply(ops).await
    }

    async fn new_stripe_id(&mut self, done_below: StripeId) -> anyhow::Result<StripeId> {
        if self.unused_ids.is_empty() {
            let lease = vec![Op::LeaseStripes { done_below }];
            match only(self.lane.send(&self.client, lease).await?)? {
                Reply::Range { first, count } => self.unused_ids = first..first + count,
                other => bail!("a request for stripe IDs was answered with {other:?}"),
            }
        }
        self.unused_ids.next().map(StripeId).context("the monitors leased no stripe IDs")
    }

    /// Delivers a stripe's shards to servers in random domains, and returns its commit.
    fn store(&mut self, id: StripeId, pieces: &[StripePiece]) -> anyhow::Result<Commit> {
        let (width, length) = (self.ident.width, pieces.iter().map(|piece| piece.length).sum());
        let heads = heads::of_zeros(StripeIdent { stripe: id, ..self.ident }, length, pieces);
        let (mut shards, mut epochs) = (Vec::new(), Vec::new());
        for (index, (head, hash)) in heads.into_iter().enumerate() {
            let pick = |count: usize| self.random.u64() as usize % count;
            let unused = index + pick(self.domains.len() - index);
            self.domains.swap(index, unused);
            let server = &self.domains[index][pick(self.domains[index].len())];
            let id = ShardId { stripe: id, index: ShardIndex(u8::try_from(index)?) };
            let data_bytes = width.shard_bytes(length);
            (self.deliver)(Shard { server, id, hash, head: &head, data_bytes })?;
            shards.push(ShardPlace { server: server.id, hash });
            epochs.push(server.epoch);
        }
        let stripe = StripeRecord { id, width, codec: Codec::ReedSolomon, length, shards };
        let piece = |&piece| CommitPiece { piece, mtime: None, md5: None, release: false };
        Ok(Commit { stripe, epochs, pieces: pieces.iter().map(piece).collect() })
    }

    /// Applies the operations in order, and fails if any is refused.
    async fn apply(&mut self, ops: Vec<Op>) -> anyhow::Result<()> {
        for batch in ops.chunks(BATCH) {
            for reply in self.lane.send(&self.client, batch.to_vec()).await? {
                if let Reply::Committed(pieces) = only(vec![reply])? {
                    let is_accepted = |piece| matches!(piece, &PieceOutcome::Accepted { .. });
                    ensure!(pieces.iter().all(is_accepted), "a commit was refused: {pieces:?}");
                }
            }
        }
        Ok(())
    }
}

fn whole_stripe(ino: Ino, file_offset: u64) -> StripePiece {
    StripePiece { ino, file_offset, stripe_offset: 0, length: STRIPE_BYTES }
}
