//! Mock servers, which register, send heartbeats, list shards and answer pings, but store nothing.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::bail;
use okapifs_protocol::types::{Epoch, OpSeq, Program, ServerId, ShardHash};
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_protocol::wire::servers::{
    Heartbeat, Inventory, Listing, Register, Scrubbed, Usage, Witnessed,
};
use okapifs_protocol::wire::shards::{self, ShardId};
use okapifs_runtime::net::load_credentials;
use okapifs_runtime::net::rpc::{Connection, serve_echo};
use okapifs_runtime::random::{Random, SystemRandom};
use parking_lot::Mutex;

use crate::common::client::{call, connect};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
const SHARDS_PER_PORTION: usize = 4096;
const USAGE: Usage = Usage { used_bytes: 1 << 40, capacity_bytes: 20 << 40 };

pub(crate) struct Mock {
    pub(crate) address: String,
    pub(crate) domain: String,
    /// The directory with its certificate.
    pub(crate) home: PathBuf,
    /// In ascending order.
    pub(crate) shards: Mutex<Vec<(ShardId, ShardHash)>>,
    pub(crate) is_stopped: AtomicBool,
    /// Why the mock last lost its connection.
    pub(crate) trouble: Mutex<Option<String>>,
}

type Member = (ServerId, Epoch);

impl Mock {
    /// Answers the monitors' pings as a server does during its scan.
    pub(crate) async fn answer_pings(self: Arc<Self>) {
        let header = encode(&shards::Response::Refused(shards::Refusal::NoLeader));
        let serving = async {
            anyhow::Ok(serve_echo(&self.address, load_credentials(&self.home)?, header)?.1.await?)
        };
        if let Err(error) = serving.await {
            println!("the mock at {} answers no pings: {error:#}", self.address);
        }
    }

    /// Serves until the mock is stopped. When a monitor fails, it continues with the next one.
    pub(crate) async fn run(self: Arc<Self>, monitors: Vec<String>) {
        // Spreads the heartbeats of all mocks over the interval.
        tokio::time::sleep(HEARTBEAT_INTERVAL * (SystemRandom.u64() % 1000) as u32 / 1000).await;
        let mut member = None;
        for address in monitors.iter().cycle() {
            match self.serve(address, &mut member).await {
                Ok(()) => return,
                Err(error) => *self.trouble.lock() = Some(format!("{error:#}")),
            }
            tokio::time::sleep(HEARTBEAT_INTERVAL / 4).await;
        }
    }

    async fn serve(&self, monitor: &str, member: &mut Option<Member>) -> anyhow::Result<()> {
        let connection = connect(monitor, &self.home).await?;
        while !self.is_stopped.load(Ordering::Relaxed) {
            *member = match *member {
                None => Some(self.register(&connection).await?),
                Some(known) => self.beat(&connection, known).await?.then_some(known),
            };
            tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        }
        Ok(())
    }

    async fn register(&self, connection: &Connection) -> anyhow::Result<Member> {
        let register = Register {
            address: self.address.clone(),
            domain: self.domain.clone(),
            node: self.domain.clone(),
            pid: 0,
            instance: SystemRandom.u64(),
            dir: String::new(),
            usage: USAGE,
            program: Program::this(),
            witnessed: Witnessed::default(),
        };
        match call(connection, &Request::Register(register)).await? {
            Response::Registered(registered) => Ok((registered.server, registered.epoch)),
            other => bail!("a registration was answered with {other:?}"),
        }
    }

    /// Sends a heartbeat, and a listing if the leader wants one. Returns false if the mock must
    /// register again.
    async fn beat(&self, connection: &Connection, member: Member) -> anyhow::Result<bool> {
        let heartbeat = Heartbeat {
            server: member.0,
            epoch: member.1,
            usage: USAGE,
            trouble: None,
            reaped: Vec::new(),
            lost: Vec::new(),
            restored: Vec::new(),
            unrestored: Vec::new(),
            deletes: true,
            scrub: Scrubbed::default(),
            serves_clients: false,
        };
        let reply = match call(connection, &Request::Heartbeat(heartbeat)).await? {
            Response::HeartbeatReply(reply) | Response::DeletionOrders(reply, _) => reply,
            other => bail!("a heartbeat was answered with {other:?}"),
        };
        if let Some(listing) = reply.list {
            self.list(connection, member, listing, reply.state).await?;
        }
        Ok(!reply.register)
    }

    async fn list(
        &self,
        connection: &Connection,
        (server, epoch): Member,
        listing: Listing,
        as_of: OpSeq,
    ) -> anyhow::Result<()> {
        let mut from = listing.first();
        while from < listing.end() {
            let (shards, to) = self.portion(from, listing.end());
            let inventory = Inventory { server, epoch, as_of, from, to, shards };
            match call(connection, &Request::Inventory(inventory)).await? {
                Response::Compared(compared) => from = compared.to,
                other => bail!("a listing was answered with {other:?}"),
            }
        }
        Ok(())
    }

    /// Returns the first shards of `from..end`, and the end of the range that they cover.
    fn portion(&self, from: ShardId, end: ShardId) -> (Vec<(ShardId, ShardHash)>, ShardId) {
        let all = self.shards.lock();
        let position = |bound| all.partition_point(|(id, _)| *id < bound);
        let wanted = &all[position(from)..position(end)];
        let to = wanted.get(SHARDS_PER_PORTION).map_or(end, |(id, _)| *id);
        (wanted.iter().take(SHARDS_PER_PORTION).copied().collect(), to)
    }
}
