//! The server's RPC service: authorizes each call, and runs it on the right thread pool.

use std::io;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::metrics;
use super::scheduler::Scheduler;
use super::served::Call;
use super::shared::Shared;
use super::store::DiskState;
use super::unsent::{Unsent, hold};
use super::workers::{Panicked, Workers};
use okapifs_protocol::crypto::{Identity, Role};
use okapifs_protocol::types::{Operation, SessionId, StripeId};
use okapifs_protocol::wire::shards::{NAME_PARTS, Refusal, Request, Response, ShardId, Verdict};
use okapifs_protocol::wire::{decode, encode, recovery};
use okapifs_runtime::net::recovery::adopt;
use okapifs_runtime::net::rpc;
use okapifs_runtime::{is_small, task};

/// The maximum number of shards in one [`Request::Verify`].
const VERIFY_MAX: usize = 4096;
/// The maximum number of shards in a deep verification, which reads all their blocks.
const VERIFY_DEEP_MAX: usize = 64;
/// The number of threads for puts, which is also the most shards that can share one sync.
const WRITERS: usize = 16;
/// The number of threads for reads.
const READERS: usize = 8;
/// Copying up to this many blocks from memory is faster than waking a reader thread.
const AT_ONCE_BLOCKS_MAX: u32 = 16;

#[derive(Clone, Copy)]
struct Asker<'a> {
    connection: u64,
    identity: &'a Identity,
}

/// Answers the calls of clients, other servers and administrative commands.
pub(super) struct Service {
    shared: Arc<Shared>,
    scheduler: Scheduler,
    writers: Workers,
    readers: Workers,
    /// The single thread for deep verifications, which reads whole shards one at a time.
    scrubber: Workers,
    unsent: Unsent,
}

impl Service {
    pub(super) fn new(shared: Arc<Shared>) -> std::io::Result<Self> {
        Ok(Self {
            shared,
            scheduler: Scheduler::new(),
            writers: Workers::new("writer", WRITERS)?,
            readers: Workers::new("reader", READERS)?,
            scrubber: Workers::new("scrubber", 1)?,
            unsent: Unsent::default(),
        })
    }

    /// Answers a call. A read first waits until enough of the connection's earlier replies have
    /// been sent.
    async fn answer_within_bounds(
        &self,
        caller: &rpc::Caller,
        request: Request,
        payload: Bytes,
    ) -> Result<(Response, Bytes), Refusal> {
        let asker = Asker { connection: caller.id, identity: &caller.identity };
        let count = match request {
            Request::Get { count, .. } => count,
            Request::Image { .. } => u32::MAX,
            _ => return self.answer(asker, request, payload).await,
        };
        let credit = self.unsent.take(caller.id, || caller.is_closed(), count).await;
        // The connection is closed, so this refusal is never delivered.
        let credit = credit.ok_or(Refusal::Forbidden)?;
        let (response, data) = self.answer(asker, request, payload).await?;
        Ok((response, hold(credit, data)))
    }

    async fn answer(
        &self,
        asker: Asker<'_>,
        request: Request,
        payload: Bytes,
    ) -> Result<(Response, Bytes), Refusal> {
        let response = match request {
            Request::Admit(tickets) => {
                let (admission, now) = (&self.shared.admission, self.shared.clock.now());
                admission.admit(asker.connection, asker.identity, &tickets, now)?;
                Response::Admitted
            }
            Request::Put(id) => self.put(asker, id, async { Ok(payload) }).await?,
            Request::PutSource(id, passcode) => {
                let stored = self.put(asker, id, async { Ok(payload.clone()) }).await?;
                self.shared.deriver.keep(&asker.identity.name, id, passcode, payload);
                stored
            }
            Request::Derive(wanted) => {
                let (shard, writer) = (wanted.shard, &asker.identity.name);
                self.put(asker, shard, self.shared.deriver.derive(writer, wanted)).await?
            }
            Request::Fetch(id, passcode) if asker.identity.role == Role::Server => {
                return Ok((Response::Image, self.shared.deriver.source(id, passcode)?));
            }
            Request::Fetch(..) => return Err(Refusal::Forbidden),
            Request::Get { shard, first, count } => {
                let holder = self.check(asker, Operation::Read, shard.stripe)?;
                let _call = self.serve(holder);
                return self.get(shard, first, count).await;
            }
            Request::Image { shard, urgent } => {
                self.check(asker, Operation::Read, shard.stripe)?;
                return self.image(shard, urgent).await;
            }
            Request::Verify { shards, deep } => {
                for shard in &shards {
                    self.check(asker, Operation::Read, shard.stripe)?;
                }
                self.verify(shards, deep).await?
            }
            Request::CompareNames { part } => {
                self.check(asker, Operation::Read, StripeId(1))?;
                let shared = Arc::clone(&self.shared);
                let compared = self.scrubber.run(move || compare_names(&shared, part)).await;
                compared.map_err(|Panicked| Refusal::Disk)??;
                Response::Compared
            }
            Request::Recovery(request) => {
                let (shared, caller) = (Arc::clone(&self.shared), asker.identity.clone());
                let answer =
                    task::blocking(move || answer_recovery(&shared, &caller, request)).await;
                let answer = answer.map_err(io::Error::other).flatten();
                Response::Recovery(
                    answer.unwrap_or_else(|error| recovery::Response::Unable(error.to_string())),
                )
            }
            Request::Ping if asker.identity.role == Role::Monitor && !payload.is_empty() => {
                // This is a monitor's check. The echo shows that large packets pass both ways.
                return match self.shared.disk_state() {
                    DiskState::Working => {
                        Ok((self.ping().unwrap_or_else(Response::Refused), payload))
                    }
                    DiskState::Failing | DiskState::Dead => Err(Refusal::Disk),
                };
            }
            Request::Ping => self.ping()?,
        };
        Ok((response, Bytes::new()))
    }

    fn ping(&self) -> Result<Response, Refusal> {
        // A client avoids a server that has refused a put until it answers a ping.
        let standing = self.shared.standing.read().filter(|it| !it.is_scanning);
        let member = standing.ok_or(Refusal::NoLeader)?.member;
        Ok(Response::Alive { server: member.server, epoch: member.epoch })
    }

    /// Counts a call as client activity until the guard is dropped. Calls without a session do not
    /// count, because no user program waits for them.
    fn serve(&self, session: SessionId) -> Option<Call<'_>> {
        (session != SessionId(0)).then(|| self.shared.throttle.serve())
    }

    /// Refuses an operation that the caller has no ticket for. Returns the ticket's session.
    fn check(
        &self,
        asker: Asker<'_>,
        operation: Operation,
        stripe: StripeId,
    ) -> Result<SessionId, Refusal> {
        let now = self.shared.clock.now();
        self.shared.admission.check(asker.connection, operation, stripe, now)
    }

    /// Stores a shard. `image` is awaited only if the caller may write it.
    async fn put(
        &self,
        asker: Asker<'_>,
        id: ShardId,
        image: impl Future<Output = Result<Bytes, Refusal>>,
    ) -> Result<Response, Refusal> {
        // Take the epoch before writing. If the server registers again meanwhile, the older epoch
        // is the safe one to report.
        let standing = self.shared.may_put().ok_or(Refusal::NoLeader)?;
        let holder = self.check(asker, Operation::Write, id.stripe)?;
        let _call = self.serve(holder);
        let image = image.await?;
        let _running = self.scheduler.begin(is_small(image.len() as u64)).await;
        let shared = Arc::clone(&self.shared);
        let put = self.writers.run(move || {
            // A janitor has to write before it can free space. A fast server is emptied otherwise.
            let stored = match holder == SessionId(0) && shared.store.packs_usage().is_none() {
                true => shared.store.put(id, &image),
                false => shared.store.put_new(id, &image),
            };
            stored.inspect(|_| shared.unlisted.lock().stored(id))
        });
        let hash = put.await.map_err(|Panicked| Refusal::Disk)??;
        Ok(Response::Stored { hash, epoch: standing.member.epoch })
    }

    async fn get(&self, id: ShardId, first: u32, count: u32) -> Result<(Response, Bytes), Refusal> {
        if count <= AT_ONCE_BLOCKS_MAX
            && let Some((checksums, data)) = self.shared.store.try_get(id, first, count)
        {
            return Ok((Response::Blocks { checksums }, data));
        }
        let shared = Arc::clone(&self.shared);
        let get = self.readers.run(move || shared.store.get(id, first, count));
        let (checksums, data) = get.await.map_err(|Panicked| Refusal::Disk)??;
        Ok((Response::Blocks { checksums }, data))
    }

    async fn image(&self, id: ShardId, urgent: bool) -> Result<(Response, Bytes), Refusal> {
        let shared = Arc::clone(&self.shared);
        let piece = self.shared.throttle.begin(urgent).await;
        let read = self.readers.run(move || shared.store.remains(id));
        let image = read.await.map_err(|Panicked| Refusal::Disk)??;
        // The throttled piece lasts until the image is sent. A read from the page cache is almost
        // free, but the sending slows clients down.
        Ok((Response::Image, hold(piece, image)))
    }

    async fn verify(&self, shards: Vec<ShardId>, deep: bool) -> Result<Response, Refusal> {
        let (workers, max) = match deep {
            true => (&self.scrubber, VERIFY_DEEP_MAX),
            false => (&self.readers, VERIFY_MAX),
        };
        if shards.len() > max {
            return Err(Refusal::Malformed);
        }
        let shared = Arc::clone(&self.shared);
        let verify = workers.run(move || verdicts(&shared, &shards, deep));
        let verdicts = verify.await.map_err(|Panicked| Refusal::Disk)?;
        Ok(Response::Verdicts(verdicts))
    }
}

/// Judges these shards. The index speaks for a shard only while the disk is known to work.
fn verdicts(shared: &Shared, shards: &[ShardId], deep: bool) -> Vec<Verdict> {
    let (store, state) = (&shared.store, shared.disk_state());
    if state == DiskState::Dead {
        // A read could hang.
        return vec![Verdict::Unknown; shards.len()];
    }
    // The watchdog needs some seconds to notice a failure, so one shard serves as a sample.
    let is_readable = |id: &ShardId| matches!(store.look(*id), Verdict::Present { .. });
    let is_trusted = deep || state == DiskState::Working && shards.first().is_none_or(is_readable);
    let verdict = |id: &ShardId| match store.verify(*id, deep) {
        Verdict::Present { .. } if !is_trusted => store.look(*id),
        verdict => verdict,
    };
    shards.iter().map(verdict).collect()
}

fn compare_names(shared: &Shared, part: u8) -> Result<(), Refusal> {
    if shared.disk_state() == DiskState::Dead {
        // A read could hang.
        return Err(Refusal::Disk);
    }
    let mut directories = (0..=u8::MAX).filter(|directory| directory % NAME_PARTS == part);
    directories.try_for_each(|directory| shared.store.compare_names(directory)).map_err(|error| {
        log::warn!("a directory of shards cannot be listed: {error}");
        Refusal::Disk
    })
}

/// Any member may compare notices, but only the holder of the authority's key may read backups.
fn answer_recovery(
    shared: &Shared,
    caller: &Identity,
    request: recovery::Request,
) -> io::Result<recovery::Response> {
    let Shared { credentials, reporter, .. } = shared;
    Ok(match request {
        recovery::Request::Compare(shown) => {
            shown.iter().try_for_each(|shown| adopt(credentials, shown))?;
            recovery::Response::Notice(credentials.recovery())
        }
        _ if caller.role != Role::Monitor || caller.name != recovery::OPERATOR => {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        recovery::Request::Survey { roster } => recovery::Response::Report(recovery::Report {
            name: credentials.identity().name.clone(),
            notice: credentials.recovery(),
            ..reporter.report(&roster)?
        }),
        recovery::Request::Read { backup, offset } => {
            let (changes, next) = reporter.read(backup, offset)?;
            recovery::Response::Changes { changes, next }
        }
    })
}

impl rpc::Service for Service {
    async fn call(
        self: Arc<Self>,
        caller: Arc<rpc::Caller>,
        header: Vec<u8>,
        payload: Bytes,
    ) -> rpc::Answer {
        let answered = match decode(&header) {
            Ok(request) => {
                let (kind, begun) = (metrics::kind(&request), Instant::now());
                let answered = self.answer_within_bounds(&caller, request, payload).await;
                metrics::answered(kind, begun.elapsed());
                answered
            }
            Err(error) => {
                log::warn!("{} sent a call that cannot be understood: {error}", caller.identity);
                Err(Refusal::Malformed)
            }
        };
        let (response, payload) =
            answered.unwrap_or_else(|refusal| (Response::Refused(refusal), Bytes::new()));
        if caller.is_closed() {
            // This call may have stored tickets after the connection closed.
            self.shared.admission.forget(caller.id);
        }
        rpc::Answer { header: encode(&response), payload: vec![payload] }
    }

    fn closed(&self, caller: &rpc::Caller) {
        self.unsent.forget(caller.id);
        self.shared.admission.forget(caller.id);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use parking_lot::{Mutex, RwLock};

    use super::*;
    use crate::admission::Admission;
    use crate::backup::reporter::Reporter;
    use crate::deriver::Deriver;
    use crate::membership::{Member, Standing};
    use crate::store::Store;
    use crate::throttle::Throttle;
    use okapifs_protocol::codec::shard::build;
    use okapifs_protocol::crypto::{Authority, Credentials};
    use okapifs_protocol::types::{
        ClusterId, Codec, Epoch, ServerId, ShardHash, SignedTicket, Ticket, TicketKey, Timestamp,
    };
    use okapifs_protocol::wire::shards::{Derive, Passcode};
    use okapifs_runtime::clock::Clock;
    use okapifs_runtime::fixtures::{ident, shard};
    use okapifs_runtime::sim::ManualClock;
    use okapifs_runtime::sim::disk::SimDisk;

    const CLUSTER: ClusterId = ClusterId(1);
    const KEY: TicketKey = TicketKey([7; 32]);

    fn service(standing: Option<Standing>) -> Service {
        service_with_capacity(standing, None)
    }

    fn service_with_capacity(standing: Option<Standing>, capacity: Option<u64>) -> Service {
        let disk = Arc::new(SimDisk::new(1 << 30));
        let clock = Arc::new(ManualClock::new(Timestamp::default()));
        let authority = Authority::create(CLUSTER, Timestamp::default()).unwrap();
        let issued = authority.issue(Role::Server, "s", Timestamp::default()).unwrap();
        let shared = Shared {
            reporter: Reporter::new(disk.clone(), CLUSTER),
            store: Store::open(disk, CLUSTER, capacity).unwrap(),
            credentials: Credentials::from_pem(
                authority.cert_pem(),
                &issued.cert_pem,
                &issued.key_pem,
            )
            .unwrap(),
            witness: Mutex::default(),
            witness_file: Mutex::default(),
            notes: Default::default(),
            verdict: Mutex::default(),
            set_aside: Mutex::default(),
            throttle: Arc::new(Throttle::new(Arc::clone(&clock) as Arc<dyn Clock>, 10, None)),
            clock,
            standing: RwLock::new(standing),
            admission: Admission::default(),
            deriver: Deriver::new(false),
            scrubbed: Mutex::default(),
            unlisted: Mutex::default(),
            sharers: Arc::new(|| 1),
        };
        shared.admission.learn(ServerId(7), KEY);
        Service::new(Arc::new(shared)).unwrap()
    }

    fn client() -> Identity {
        Identity { cluster: CLUSTER, role: Role::Client, name: "c".to_owned() }
    }

    async fn ask(
        service: &Service,
        request: Request,
        payload: Bytes,
    ) -> Result<(Response, Bytes), Refusal> {
        let identity = client();
        service.answer(Asker { connection: 1, identity: &identity }, request, payload).await
    }

    fn ticket(operation: Operation, from: u64, to: u64) -> SignedTicket {
        ticket_of(SessionId(2), operation, from, to)
    }

    fn ticket_of(session: SessionId, operation: Operation, from: u64, to: u64) -> SignedTicket {
        let ticket = Ticket {
            server: ServerId(7),
            session,
            operation,
            from: StripeId(from),
            to: StripeId(to),
            expires: Timestamp { seconds: 60, nanos: 0 },
        };
        KEY.sign(ticket, &client())
    }

    fn image_of(shard: ShardId) -> Request {
        Request::Image { shard, urgent: false }
    }

    async fn admit(service: &Service, tickets: &[SignedTicket]) {
        let admitted = ask(service, Request::Admit(tickets.to_vec()), Bytes::new()).await;
        assert_eq!(admitted, Ok((Response::Admitted, Bytes::new())));
    }

    fn standing() -> Standing {
        Standing {
            member: Member { server: ServerId(7), epoch: Epoch(3) },
            heard: Duration::ZERO,
            deletes: true,
            is_scanning: false,
        }
    }

    fn image() -> (ShardId, Bytes) {
        let payload = Bytes::from(vec![9; 8192]);
        (shard(5), build(ident(CLUSTER, 5, 1, 0), Codec::ReedSolomon, &payload, &[])[0].bytes())
    }

    #[tokio::test]
    async fn a_shard_is_put_read_and_verified() {
        let service = service(Some(standing()));
        admit(&service, &[ticket(Operation::Write, 5, 6), ticket(Operation::Read, 5, 6)]).await;
        let (id, image) = image();
        let put = ask(&service, Request::Put(id), image.clone()).await;
        let (Response::Stored { hash, epoch }, _) = put.unwrap() else { panic!("not stored") };
        assert_eq!(epoch, Epoch(3));
        let get = Request::Get { shard: id, first: 1, count: 1 };
        let (_, data) = ask(&service, get, Bytes::new()).await.unwrap();
        assert_eq!(data, vec![9; 4096]);
        let (answer, whole) = ask(&service, image_of(id), Bytes::new()).await.unwrap();
        assert!(answer == Response::Image && whole == image);
        let verify = Request::Verify { shards: vec![id], deep: true };
        let verified = ask(&service, verify, Bytes::new()).await;
        let present = Response::Verdicts(vec![Verdict::Present { hash }]);
        assert_eq!(verified, Ok((present, Bytes::new())));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_server_with_the_passcode_fetches_a_shard_and_only_briefly() {
        let (service, (id, image)) = (service(Some(standing())), image());
        let (passcode, identity) = (Passcode(5), &Identity { role: Role::Server, ..client() });
        let fetch = |passcode| {
            let asker = Asker { connection: 2, identity };
            service.answer(asker, Request::Fetch(id, passcode), Bytes::new())
        };
        admit(&service, &[ticket(Operation::Write, 5, 6)]).await;
        ask(&service, Request::PutSource(id, passcode), image.clone()).await.unwrap();
        assert_eq!(fetch(passcode).await, Ok((Response::Image, image)));
        assert_eq!(fetch(Passcode(6)).await, Err(Refusal::NotFound));
        let by_client = ask(&service, Request::Fetch(id, passcode), Bytes::new()).await;
        assert_eq!(by_client, Err(Refusal::Forbidden));
        tokio::time::sleep(Duration::from_secs(6)).await;
        assert_eq!(fetch(passcode).await, Err(Refusal::NotFound));
    }

    #[tokio::test]
    async fn a_derive_needs_a_ticket_and_a_connection() {
        let (service, (hash, passcode)) =
            (service(Some(standing())), (ShardHash([1; 16]), Passcode(5)));
        let derive = Derive { shard: shard(5), hash, passcode, sources: vec![ServerId(8)] };
        let derive = || ask(&service, Request::Derive(derive.clone()), Bytes::new());
        assert_eq!(derive().await, Err(Refusal::NoTicket));
        admit(&service, &[ticket(Operation::Write, 5, 6)]).await;
        assert_eq!(derive().await, Err(Refusal::Declined));
    }

    #[tokio::test]
    async fn programs_are_clients_and_the_janitor_is_none() {
        let service = service(Some(standing()));
        let (id, image) = image();
        let (mine, nobodys) =
            (ticket(Operation::Write, 5, 6), ticket_of(SessionId(0), Operation::Write, 5, 6));
        for (ticket, is_client) in [(nobodys, false), (mine, true)] {
            admit(&service, &[ticket]).await;
            ask(&service, Request::Put(id), image.clone()).await.unwrap();
            assert_eq!(service.shared.throttle.serves_clients(), is_client);
        }
    }

    #[tokio::test]
    async fn the_janitor_may_use_the_reserve_and_a_mount_may_not() {
        let (id, image) = image();
        let service = service_with_capacity(Some(standing()), Some(image.len() as u64));
        for (session, refusal) in [(2, Some(Refusal::Full)), (0, None)] {
            admit(&service, &[ticket_of(SessionId(session), Operation::Write, 5, 6)]).await;
            assert_eq!(ask(&service, Request::Put(id), image.clone()).await.err(), refusal);
        }
    }

    #[tokio::test]
    async fn only_a_monitors_check_is_echoed_and_learns_of_a_failing_disk() {
        let (service, payload) = (service(None), Bytes::from(vec![7; 16 << 10]));
        let identity = &Identity { role: Role::Monitor, ..client() };
        let check =
            || service.answer(Asker { connection: 1, identity }, Request::Ping, payload.clone());
        assert_eq!(check().await, Ok((Response::Refused(Refusal::NoLeader), payload.clone())));
        service.shared.verdict.lock().state = DiskState::Failing;
        assert_eq!(check().await, Err(Refusal::Disk));
        assert_eq!(ask(&service, Request::Ping, payload.clone()).await, Err(Refusal::NoLeader));
    }

    #[tokio::test]
    async fn puts_need_a_leader_and_sense() {
        let (id, image) = image();
        let without = service(None);
        let rights = [ticket(Operation::Write, 5, 6), ticket(Operation::Read, 5, 6)];
        admit(&without, &rights).await;
        let put = ask(&without, Request::Put(id), image.clone());
        assert_eq!(put.await, Err(Refusal::NoLeader));
        let verify = Request::Verify { shards: vec![id; 65], deep: true };
        assert_eq!(ask(&without, verify, Bytes::new()).await, Err(Refusal::Malformed));
        let with_leader = service(Some(standing()));
        admit(&with_leader, &rights).await;
        let torn = ask(&with_leader, Request::Put(id), image.slice(..8192));
        assert_eq!(torn.await, Err(Refusal::Malformed));
    }

    #[tokio::test]
    async fn nothing_is_given_or_taken_without_a_ticket_for_it() {
        let service = service(Some(standing()));
        let (id, image) = image();
        let put = Request::Put(id);
        let get = Request::Get { shard: id, first: 0, count: 1 };
        let verify = Request::Verify { shards: vec![id], deep: false };
        let compare = Request::CompareNames { part: 0 };
        let none = [put.clone(), get.clone(), verify.clone(), image_of(id), compare];
        for request in none {
            let refused = ask(&service, request, image.clone()).await;
            assert_eq!(refused, Err(Refusal::NoTicket));
        }
        // The ranges of other sessions, and a ticket for the other operation.
        admit(&service, &[ticket(Operation::Write, 0, 5), ticket(Operation::Write, 6, 9)]).await;
        assert_eq!(ask(&service, put.clone(), image.clone()).await, Err(Refusal::NoTicket));
        admit(&service, &[ticket(Operation::Read, 0, 9)]).await;
        assert_eq!(ask(&service, put.clone(), image.clone()).await, Err(Refusal::NoTicket));
        assert_eq!(ask(&service, get, Bytes::new()).await, Err(Refusal::NotFound));
        admit(&service, &[ticket(Operation::Write, 5, 6)]).await;
        assert_eq!(ask(&service, verify, Bytes::new()).await, Err(Refusal::NoTicket));
        ask(&service, put, image).await.unwrap();
        let ping = ask(&service, Request::Ping, Bytes::new()).await;
        assert!(matches!(ping, Ok((Response::Alive { .. }, _))));
    }
}
