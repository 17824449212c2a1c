//! Asks the servers for verdicts on their shards.
//!
//! A check can take days, so servers restart, move and join while it runs. A server that stops
//! answering gets a few seconds to return. After that it is tried only now and then, so that it
//! cannot cost a timeout for each of its stripes.
//!
//! Without `--data`, a server answers from its index, which still has the shards whose files were
//! removed. So its verdicts count only after it has compared its disk with that index.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use anyhow::Context;
use futures::future::join_all;
use tokio::time::Instant;

use crate::admin::extents::server_text;
use crate::admin::{Admin, payload};
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::level::COMPARE_NAMES_LEVEL;
use okapifs_protocol::types::{
    PlacementMap, ServerId, ShardIndex, SignedTicket, StripeRecord, TICKET_LIFE,
};
use okapifs_protocol::wire;
use okapifs_protocol::wire::admin::ServerStatus;
use okapifs_protocol::wire::shards::{self, NAME_PARTS, ShardId, Verdict};
use okapifs_runtime::net::rpc::Connection;
use okapifs_text::print;

/// How long a server may take to verify a batch.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for connecting to a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the check waits for a server that was answering until now.
const RESTART_TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest pause between two attempts to reach a server.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The pause for a silent server, as a multiple of the time that the last attempt took.
const RETRY_FACTOR: u32 = 10;

pub(super) struct Servers {
    credentials: Credentials,
    placement: PlacementMap,
    /// The same servers with their names.
    named: Vec<ServerStatus>,
    deep: bool,
    /// The servers that answered the last request.
    links: BTreeMap<ServerId, Link>,
    /// The time of the next attempt for each server that did not.
    silent: BTreeMap<ServerId, Instant>,
    /// How many of the [`NAME_PARTS`] each server has compared.
    compared: BTreeMap<ServerId, u8>,
    /// The servers that answer, but cannot list their disks.
    pub(super) failed_to_list: BTreeSet<ServerId>,
}

#[derive(Clone)]
struct Link {
    connection: Connection,
    /// When the server got the tickets that let this command read.
    admitted: Instant,
}

impl Servers {
    pub(super) async fn of(
        admin: &Admin,
        credentials: Credentials,
        deep: bool,
    ) -> anyhow::Result<Self> {
        let (placement, named) = (admin.placement().await?, admin.status().await?.servers);
        Ok(Self {
            credentials,
            placement,
            named,
            deep,
            links: BTreeMap::new(),
            silent: BTreeMap::new(),
            compared: BTreeMap::new(),
            failed_to_list: BTreeSet::new(),
        })
    }

    pub(super) fn name(&self, server: ServerId) -> String {
        server_text(&self.named, server)
    }

    /// Returns only the name of a server, or `None` if it has been removed.
    pub(super) fn short_name(&self, server: ServerId) -> Option<&str> {
        self.named.iter().find(|it| it.id == server).map(|it| &*it.name)
    }

    /// Queries all servers in parallel for their shards of these stripes. The shards of a server
    /// that does not reply get no verdict.
    pub(super) async fn verdicts<'a>(
        &mut self,
        admin: &Admin,
        stripes: impl Iterator<Item = &'a StripeRecord>,
    ) -> anyhow::Result<HashMap<(ServerId, ShardId), Verdict>> {
        self.compare_names(admin, || ()).await?;
        let mut verdicts = self.collect(admin, shards_by_server(stripes)).await?;
        verdicts.retain(|(server, _), _| self.next_part(*server).is_none());
        Ok(verdicts)
    }

    /// Connects to all servers, so that the unreachable ones are named before the long passes.
    pub(super) async fn connect_all(&mut self, admin: &Admin) -> anyhow::Result<()> {
        let nothing = self.placement.servers.iter().map(|server| (server.id, Vec::new())).collect();
        self.collect(admin, nothing).await.map(drop)
    }

    /// Returns the part of its disk that a connected server has to compare next, if any.
    fn next_part(&self, server: ServerId) -> Option<u8> {
        let is_able = self.links.get(&server)?.connection.level() >= COMPARE_NAMES_LEVEL
            && !self.failed_to_list.contains(&server);
        let part = self.compared.get(&server).copied().unwrap_or(0);
        (!self.deep && is_able && part < NAME_PARTS).then_some(part)
    }

    /// Lets each connected server compare the parts of its disk that it has not compared yet.
    pub(super) async fn compare_names(
        &mut self,
        admin: &Admin,
        after_each_part: impl Fn(),
    ) -> anyhow::Result<()> {
        for part in 0..NAME_PARTS {
            let due = self.links.keys().copied().filter(|it| self.next_part(*it) == Some(part));
            let due = Vec::from_iter(due);
            // This renews the connections and their tickets.
            self.collect(admin, due.iter().map(|server| (*server, Vec::new())).collect()).await?;
            let request = &shards::Request::CompareNames { part };
            let links = self.links.iter().filter(|(server, _)| due.contains(server));
            let asking = links.map(|(server, Link { connection, .. })| async move {
                (*server, ask(connection, request, VERIFY_TIMEOUT).await, connection.is_closed())
            });
            for (server, answer, is_closed) in join_all(asking).await {
                match answer {
                    Ok(_) => _ = self.compared.insert(server, part + 1),
                    Err(error) => {
                        log::debug!("server {server} has not listed its disk: {error:#}");
                        self.failed_to_list.extend((!is_closed).then_some(server));
                    }
                }
            }
            after_each_part();
        }
        Ok(())
    }

    async fn collect(
        &mut self,
        admin: &Admin,
        mut wanted: BTreeMap<ServerId, Vec<ShardId>>,
    ) -> anyhow::Result<HashMap<(ServerId, ShardId), Verdict>> {
        wanted.retain(|server, _| self.silent.get(server).is_none_or(|at| *at <= Instant::now()));
        let answered_before = BTreeSet::from_iter(self.links.keys().copied());
        let (mut all, mut deadline) = (HashMap::new(), None);
        loop {
            let began = Instant::now();
            let answers = self.ask_all(admin, &wanted).await?;
            let now = Instant::now();
            let may_wait = now < *deadline.get_or_insert(now + RESTART_TIMEOUT);
            for ((server, shards), answer) in std::mem::take(&mut wanted).into_iter().zip(answers) {
                self.links.remove(&server);
                match answer {
                    Ok((link, verdicts)) => {
                        self.links.insert(server, link);
                        self.silent.remove(&server);
                        all.extend(shards.into_iter().map(|shard| (server, shard)).zip(verdicts));
                    }
                    Err(error) if may_wait && answered_before.contains(&server) => {
                        log::debug!("waiting for server {server}: {error:#}");
                        wanted.insert(server, shards);
                    }
                    Err(error) => {
                        let next = now + RETRY_DELAY.max((now - began) * RETRY_FACTOR);
                        if self.silent.insert(server, next).is_none() {
                            print::note(format_args!(
                                "{} cannot be reached: {error:#}",
                                self.name(server)
                            ));
                        }
                    }
                }
            }
            if wanted.is_empty() {
                return Ok(all);
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Asks each server once, and returns the answers in the order of `wanted`.
    async fn ask_all(
        &mut self,
        admin: &Admin,
        wanted: &BTreeMap<ServerId, Vec<ShardId>>,
    ) -> anyhow::Result<Vec<anyhow::Result<(Link, Vec<Verdict>)>>> {
        // A new connection gets new tickets.
        self.links.retain(|server, link| {
            !wanted.contains_key(server) || link.admitted.elapsed() < TICKET_LIFE / 3
        });
        let mut tickets = Vec::new();
        if !wanted.keys().all(|server| self.links.contains_key(server)) {
            (self.placement, tickets) = (admin.placement().await?, admin.tickets().await?);
        }
        let (this, tickets) = (&*self, &tickets);
        let asking = wanted.iter().map(|(server, shards)| async move {
            let link = match this.links.get(server) {
                Some(link) => link.clone(),
                None => this.connect(admin, *server, tickets).await?,
            };
            let verdicts = verify(&link.connection, shards, this.deep).await?;
            anyhow::Ok((link, verdicts))
        });
        Ok(join_all(asking).await)
    }

    async fn connect(
        &self,
        admin: &Admin,
        server: ServerId,
        tickets: &[SignedTicket],
    ) -> anyhow::Result<Link> {
        let entry = self.placement.servers.iter().find(|entry| entry.id == server);
        let address = &entry.context("it is no longer in the cluster")?.address;
        let (connection, _) = Connection::open(
            address,
            &self.credentials,
            Role::Server,
            admin.incarnation(),
            CONNECT_TIMEOUT,
        )
        .await?;
        let theirs = tickets.iter().filter(|signed| signed.ticket.server == server);
        ask(&connection, &shards::Request::Admit(theirs.copied().collect()), CONNECT_TIMEOUT)
            .await?;
        Ok(Link { connection, admitted: Instant::now() })
    }
}

fn shards_by_server<'a>(
    stripes: impl Iterator<Item = &'a StripeRecord>,
) -> BTreeMap<ServerId, Vec<ShardId>> {
    let mut all: BTreeMap<ServerId, Vec<ShardId>> = BTreeMap::new();
    for stripe in stripes {
        for (index, place) in (0u8..).zip(&stripe.shards) {
            let shard = ShardId { stripe: stripe.id, index: ShardIndex(index) };
            all.entry(place.server).or_default().push(shard);
        }
    }
    all
}

/// Returns a server's verdicts, in the order of `shards`.
async fn verify(
    connection: &Connection,
    shards: &[ShardId],
    deep: bool,
) -> anyhow::Result<Vec<Verdict>> {
    let request = shards::Request::Verify { shards: shards.to_vec(), deep };
    payload!(ask(connection, &request, VERIFY_TIMEOUT).await?, shards::Response::Verdicts)
}

async fn ask(
    connection: &Connection,
    request: &shards::Request,
    timeout: Duration,
) -> anyhow::Result<shards::Response> {
    let (answer, _) = connection.call(wire::encode(request), Vec::new(), timeout).await?;
    match wire::decode(&answer).context("the server sent an invalid response")? {
        shards::Response::Refused(refusal) => Err(refusal.into()),
        answer => Ok(answer),
    }
}
