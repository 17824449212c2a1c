//! The task that keeps the server registered: sends the calls that [`super::membership`] decides on
//! to the current leader.
//!
//! It uses the disk only through [`Errands`], because a slow disk must not delay heartbeats.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::errands::Errands;
use super::membership::{Member, Membership, Step};
use super::reaper::Reaper;
use super::rebuilder::Rebuilder;
use super::scanner::Scanning;
use super::shared::Shared;
use super::store::{DiskState, Identity};
use super::witness::Witness;
use okapifs_protocol::types::{OpSeq, Program, ServerId};
use okapifs_protocol::wire::lending::Lending;
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::recovery::Following;
use okapifs_protocol::wire::servers::{
    self, Compared, Description, Heartbeat, Inventory, Usage, Witnessed,
};
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::net::monitors::{AskError, MonitorLinks};
use okapifs_runtime::net::rpc::ConnectError;
use okapifs_runtime::sometimes;

/// How long the monitors may take to answer; they may have to elect a leader.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of shards in one inventory request. Each shard costs the leader about four
/// reads, and all servers send their inventories at once when the leader changes.
const PORTION_SHARDS: usize = 2048;
/// The minimum time between two writes of the metadata state to the identity file.
const STATE_WRITE_INTERVAL: Duration = Duration::from_secs(10);
/// The identity file is rewritten at least this often, to detect an unwritable disk before a put
/// needs it.
const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The interval for a failing disk. One quick write can withdraw that verdict.
const FAILING_DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server that stops waits for its notes to be written.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a server cannot join the cluster.
#[derive(Debug, thiserror::Error)]
pub enum JoinError {
    /// No monitor is reachable, and retrying will not help.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// The server was permanently removed from the cluster.
    #[error("this server was removed from the cluster for good: its directory may be removed")]
    Removed,
    /// A monitor refused the registration.
    #[error("the monitors do not accept this server: {0}")]
    Refused(Refusal),
    /// The directory belongs to another server.
    #[error(
        "this directory belongs to server {of}, but the certificate is for server {ours}: start it with its original certificate, because its shards are listed under that name"
    )]
    OtherServer {
        /// The server that the directory belongs to.
        of: ServerId,
        /// The server that the certificate is for.
        ours: ServerId,
    },
}

/// The details that a server reports when it registers.
pub(super) struct Register {
    pub(super) address: String,
    pub(super) domain: String,
    pub(super) node: String,
    pub(super) instance: u64,
    pub(super) dir: String,
}

/// The task that keeps a server registered.
pub(super) struct MemberTask {
    pub(super) register: Register,
    pub(super) monitors: Vec<String>,
    pub(super) says_goodbye: bool,
    pub(super) description: Description,
    pub(super) shared: Arc<Shared>,
    pub(super) reaper: Reaper,
    pub(super) rebuilder: Rebuilder,
    pub(super) scanning: watch::Receiver<Option<Scanning>>,
    pub(super) gauge: Gauge,
}

/// Measures the disk's usage, and remembers the latest result.
#[derive(Default)]
pub(super) struct Gauge {
    errands: Errands,
    latest: Arc<Mutex<Option<Usage>>>,
}

/// The latest attempts to write the notes.
#[derive(Default)]
struct Noted {
    identity_at: Option<Duration>,
    witness: Witness,
}

/// The connections to the monitors.
struct Link {
    monitors: Arc<MonitorLinks>,
    is_complaining: bool,
    /// The description that the monitors have accepted since the last registration.
    described: Option<Description>,
}

/// The reason why a call to the monitors failed.
enum CallFailure {
    /// A temporary failure: a retry may succeed.
    Later(String),
    /// A permanent failure.
    Never(JoinError),
}

impl MemberTask {
    /// Registers, and sends heartbeats until `shutdown` becomes true. `ready` is called at the
    /// first registration.
    pub(super) async fn run(
        self,
        monitors: Arc<MonitorLinks>,
        ready: impl FnOnce(ServerId),
        mut shutdown: watch::Receiver<bool>,
    ) -> Result<(), JoinError> {
        let identity = self.shared.store.identity();
        let mut membership = Membership::new(identity.state, identity.deleting_held);
        complain_about(true, membership.deletes());
        let mut link = Link { monitors, is_complaining: false, described: None };
        let mut ready = Some(ready);
        let (mut noted, mut settling, mut had_stalled) = (Noted::default(), None, false);
        let mut recoveries = self.shared.credentials.watch_recovery();
        self.follow(&mut membership);
        loop {
            membership.report_reaped(self.reaper.take_deleted());
            if membership.are_losses_acknowledged() {
                self.shared.unlisted.lock().regained(self.shared.store.take_regained());
            }
            membership.report_lost(self.shared.store.take_lost());
            let (restored, unrestored) = self.rebuilder.take_done();
            membership.report_rebuilds(restored, unrestored);
            let now = self.shared.clock.monotonic();
            membership.scanned(self.scanning.borrow().map(|scan| scan.advanced_at));
            if !std::mem::replace(&mut had_stalled, membership.has_scan_stalled(now)) && had_stalled
            {
                log::error!(
                    "the scan has made no progress for a minute, so this server counts as down until it does: check the disk"
                );
            }
            membership.set_disk_dead(self.shared.disk_state() == DiskState::Dead);
            membership.list_if_idle(now, || self.shared.unlisted.lock().due(now));
            let step = membership.next(now);
            let done = tokio::select! {
                biased;
                Ok(()) = recoveries.changed() => None,
                _ = shutdown.wait_for(|is_over| *is_over) => break,
                done = self.step(step, &mut membership, &mut link) => Some(done),
            };
            let Some(done) = done else {
                self.follow(&mut membership);
                continue;
            };
            match done {
                Ok(()) => {}
                Err(CallFailure::Never(error @ JoinError::Removed)) => return Err(error),
                Err(CallFailure::Never(error)) if ready.is_some() => return Err(error),
                Err(CallFailure::Never(error)) => self.retry(&mut membership, &mut link, &error),
                Err(CallFailure::Later(why)) => self.retry(&mut membership, &mut link, &why),
            }
            let standing = membership.standing();
            // Call `ready` first. Publishing the standing lets the scan read large shards, which
            // must not delay `ready`.
            if let Some(standing) = standing
                && let Some(ready) = ready.take()
            {
                ready(standing.member.server);
            }
            *self.shared.standing.write() = standing;
            if let Some(standing) = standing {
                self.shared.witness.lock().hear(&mut settling, membership.seen(), standing.heard);
                self.note(&membership, standing.member, &link, &mut noted).await;
            }
        }
        self.leave(&membership, &link).await;
        Ok(())
    }

    /// Says goodbye and saves the notes. A server with a dead disk does neither, because the
    /// monitors must not wait for its return.
    async fn leave(&self, membership: &Membership, link: &Link) {
        let standing =
            membership.standing().filter(|_| self.shared.disk_state() != DiskState::Dead);
        let Some(standing) = standing else { return };
        if self.says_goodbye {
            say_goodbye(link, standing.member).await;
        }
        let saving = async {
            self.shared.notes.finish().await;
            self.note(membership, standing.member, link, &mut Noted::default()).await;
            self.shared.notes.finish().await;
        };
        if tokio::time::timeout(STOP_TIMEOUT, saving).await.is_err() {
            log::warn!("the server's identity was not saved in time; check the disk");
        }
    }

    /// Switches to the recovered monitors if this server has recorded a recovery.
    fn follow(&self, membership: &mut Membership) {
        let Some((notice, _)) = self.shared.followed() else { return };
        *self.shared.standing.write() = None;
        self.shared.admission.reset();
        self.reaper.cancel();
        self.rebuilder.order(servers::Restores::default());
        let store = &self.shared.store;
        if membership.seen() == OpSeq(0) && store.scan_stage().is_none() && store.count() == 0 {
            // A new server has nothing from before the recovery.
            self.shared.witness.lock().released = notice.incarnation;
        }
        membership.follow(&notice, self.shared.witness.lock().released != notice.incarnation);
    }

    /// Sends this server's description, unless the monitors have it.
    async fn describe(&self, server: ServerId, link: &mut Link) {
        let following = self.shared.followed().and_then(|(notice, spares)| {
            let (_, backed_up) = self.shared.set_aside.lock().filter(|(id, _)| *id == notice.id)?;
            let latest = self.shared.witness.lock().latest_before(notice.first_state());
            Some(Following { recovery: notice.id, latest: latest.max(backed_up), spares })
        });
        let description = Description { following, ..self.description.clone() };
        if link.described.as_ref() == Some(&description) {
            return;
        }
        let request = Request::Describe { server, description: description.clone() };
        match link.monitors.ask(&request, ANSWER_TIMEOUT, ANSWER_TIMEOUT).await {
            Ok(Response::Done) => link.described = Some(description),
            other => {
                log::debug!("the description is sent again after the next heartbeat: {other:?}");
            }
        }
    }

    async fn step(
        &self,
        step: Step,
        membership: &mut Membership,
        link: &mut Link,
    ) -> Result<(), CallFailure> {
        match step {
            Step::Wait(time) => {
                let mut scanning = self.scanning.clone();
                let has_scan_ended = async { scanning.wait_for(Option::is_none).await.is_ok() };
                tokio::select! {
                    () = tokio::time::sleep(time) => {}
                    true = has_scan_ended, if membership.is_scanning() => {}
                    () = self.rebuilder.has_news() => membership.report_soon(),
                }
                Ok(())
            }
            Step::Register => self.register(membership, link).await,
            Step::Heartbeat { member, reaped, lost, restored, unrestored, deletes } => {
                let heartbeat = Heartbeat {
                    server: member.server,
                    epoch: member.epoch,
                    usage: self.usage().await?,
                    trouble: self.trouble().await,
                    reaped,
                    lost,
                    restored,
                    unrestored,
                    deletes,
                    scrub: *self.shared.scrubbed.lock(),
                    serves_clients: self.shared.throttle.serves_clients(),
                };
                self.heartbeat(heartbeat, membership, link).await?;
                self.describe(member.server, link).await;
                Ok(())
            }
            Step::List { member, from, end } => {
                self.list(member, (from, end), membership, link).await
            }
        }
    }

    async fn register(
        &self,
        membership: &mut Membership,
        link: &mut Link,
    ) -> Result<(), CallFailure> {
        let sent = self.shared.clock.monotonic();
        let identity = self.shared.store.identity();
        let witnessed = Witnessed {
            member: identity.server.map(|server| (server, identity.epoch)),
            state: membership.seen(),
            stripe: self.shared.store.latest_stripe().unwrap_or_default(),
        };
        if membership.is_scanning() {
            sometimes!("a server registers while it scans");
        }
        let is_fast = self.shared.store.packs_usage().is_some();
        let variant = if is_fast { Request::RegisterFast } else { Request::Register };
        let request = variant(servers::Register {
            address: self.register.address.clone(),
            domain: self.register.domain.clone(),
            node: self.register.node.clone(),
            pid: std::process::id(),
            // The scan's end raises the epoch, so that clients stop avoiding this server.
            instance: self.register.instance.wrapping_add((!membership.is_scanning()).into()),
            dir: self.register.dir.clone(),
            usage: self.usage().await?,
            program: Program::this(),
            witnessed,
        });
        let answer = match self.call(link, request).await? {
            Response::Registered(answer) => answer,
            Response::Refused(Refusal::Revoked) => {
                return Err(CallFailure::Never(JoinError::Removed));
            }
            Response::Refused(refusal @ (Refusal::Forbidden | Refusal::Malformed(_))) => {
                return Err(CallFailure::Never(JoinError::Refused(refusal)));
            }
            other => return Err(unexpected(&other)),
        };
        if self.shared.followed().is_some_and(|(notice, _)| answer.state < notice.first_state()) {
            return Err(CallFailure::Later("a retired monitor has answered".to_owned()));
        }
        link.described = None;
        let ours = answer.server;
        match identity.server {
            Some(of) if of != ours => {
                return Err(CallFailure::Never(JoinError::OtherServer { of, ours }));
            }
            // `okapifs up` issues certificates itself, and only a renewal tells the monitors the
            // key. They need it to readmit this server after its machine is lost.
            None if self.description.client.is_some() => {
                let request = self.shared.credentials.request();
                let request = request.map_err(|error| CallFailure::Later(error.to_string()))?;
                let answer = self.call(link, Request::RenewCertificate { request }).await?;
                if let Response::Refused(refusal) = answer {
                    log::warn!("the monitors may not have recorded this server's key: {refusal}");
                }
            }
            _ => {}
        }
        log::info!("registered as server {ours}, epoch {}", answer.epoch);
        let was = membership.deletes();
        link.monitors.learn(&answer.monitors);
        self.shared.admission.learn(ours, answer.key);
        membership.registered(sent, self.shared.clock.monotonic(), &answer);
        complain_about(was, membership.deletes());
        Ok(())
    }

    async fn heartbeat(
        &self,
        heartbeat: Heartbeat,
        membership: &mut Membership,
        link: &mut Link,
    ) -> Result<(), CallFailure> {
        let sent = self.shared.clock.monotonic();
        let request = match self.shared.store.packs_usage() {
            Some(packs) => Request::FastHeartbeat { heartbeat, packs },
            None => Request::Heartbeat(heartbeat),
        };
        let mut answer = match self.call(link, request).await? {
            Response::HeartbeatReply(answer) => answer,
            Response::DeletionOrders(answer, ordered) => {
                if membership.deletes() && !membership.is_scanning() {
                    // The reaper writes the note before it deletes.
                    let mut witness = self.shared.witness.lock();
                    witness.obeyed = witness.obeyed.max(ordered);
                }
                answer
            }
            Response::Refused(Refusal::Revoked) => {
                return Err(CallFailure::Never(JoinError::Removed));
            }
            other => return Err(unexpected(&other)),
        };
        link.monitors.learn(&answer.monitors);
        if !membership.is_scanning() {
            self.rebuilder.order(std::mem::take(&mut answer.restore));
        }
        let was = membership.deletes();
        let spared = self.shared.followed().filter(|_| membership.spares());
        let garbage = membership.heartbeat_answered(sent, self.shared.clock.monotonic(), answer);
        if let Some((notice, _)) = spared.filter(|_| !membership.spares()) {
            self.shared.witness.lock().released = notice.incarnation;
        }
        complain_about(was, membership.deletes());
        self.reaper.delete(garbage);
        Ok(())
    }

    async fn list(
        &self,
        member: Member,
        (from, end): (ShardId, ShardId),
        membership: &mut Membership,
        link: &mut Link,
    ) -> Result<(), CallFailure> {
        let as_of = membership.seen();
        // This need not wait for the reply: a failed listing is repeated or replaced by a full one.
        self.shared.unlisted.lock().cover(from..end);
        let (mut shards, rest) = self.shared.store.inventory(from, PORTION_SHARDS);
        shards.retain(|(shard, _)| *shard < end);
        let to = rest.map_or(end, |rest| rest.min(end));
        let request = Request::Inventory(Inventory {
            server: member.server,
            epoch: member.epoch,
            as_of,
            from,
            to,
            shards,
        });
        let Compared { to, garbage } = match self.call(link, request).await? {
            Response::Compared(compared) => compared,
            other => return Err(unexpected(&other)),
        };
        let was = membership.deletes();
        let (count, now) = (self.shared.store.count(), self.shared.clock.monotonic());
        self.reaper.delete(membership.listed(to, garbage, count, now));
        complain_about(was, membership.deletes());
        Ok(())
    }

    /// Returns the present usage, or an earlier one if the disk is slow or fails.
    async fn usage(&self) -> Result<Usage, CallFailure> {
        let (shared, latest) = (Arc::clone(&self.shared), Arc::clone(&self.gauge.latest));
        let measure = move || match shared.store.usage((shared.sharers)()) {
            Ok(usage) => *latest.lock() = Some(usage),
            Err(error) => log::warn!("the free space is unknown; check the disk: {error}"),
        };
        self.gauge.errands.try_run(measure).await;
        let latest = *self.gauge.latest.lock();
        latest.ok_or_else(|| CallFailure::Later("the disk does not report its free space".into()))
    }

    async fn trouble(&self) -> Option<String> {
        if let Some(scan) = *self.scanning.borrow() {
            return Some(scan.progress.to_trouble());
        }
        if self.shared.verdict.lock().is_stalled {
            return Some("writes do not finish".to_owned());
        }
        self.shared.store.last_trouble()?;
        let shared = Arc::clone(&self.shared);
        self.shared.notes.try_run(move || drop(shared.store.trouble())).await;
        self.shared.store.last_trouble()
    }

    /// Sends a request to the current leader.
    async fn call(&self, link: &mut Link, request: Request) -> Result<Response, CallFailure> {
        match link.monitors.ask(&request, ANSWER_TIMEOUT, ANSWER_TIMEOUT).await {
            Ok(response) => {
                if std::mem::take(&mut link.is_complaining) {
                    log::info!("the monitors answer again");
                }
                Ok(response)
            }
            Err(AskError::Unreachable(error)) if !error.may_pass() => {
                Err(CallFailure::Never(error.into()))
            }
            Err(error) => Err(CallFailure::Later(error.to_string())),
        }
    }

    /// Schedules a retry of a failed call. Logs only the first failure in a row.
    fn retry(&self, membership: &mut Membership, link: &mut Link, why: &impl std::fmt::Display) {
        if !std::mem::replace(&mut link.is_complaining, true) {
            log::warn!("no monitor answers, trying again until one does: {why}");
        }
        membership.failed(self.shared.clock.monotonic());
    }

    /// Saves the witness note and the identity file, which the server needs after a restart.
    /// Important changes are saved at once, and the metadata state only periodically.
    async fn note(&self, membership: &Membership, member: Member, link: &Link, noted: &mut Noted) {
        let identity = self.shared.store.identity();
        let now = Identity {
            server: Some(member.server),
            incarnation: link.monitors.incarnation(),
            epoch: member.epoch,
            deleting_held: !membership.deletes(),
            state: membership.seen(),
            ..identity
        };
        let of_state = Identity { state: now.state, ..identity };
        let pause = match self.shared.disk_state() {
            DiskState::Dead => return,
            _ if now != of_state => Duration::ZERO,
            DiskState::Failing => FAILING_DISK_CHECK_INTERVAL,
            DiskState::Working if now == identity => DISK_CHECK_INTERVAL,
            DiskState::Working => STATE_WRITE_INTERVAL,
        };
        let (time, witness) = (self.shared.clock.monotonic(), *self.shared.witness.lock());
        let is_due = noted.identity_at.is_none_or(|at| time - at >= pause);
        let shared = Arc::clone(&self.shared);
        let write = move || {
            shared.save_witness();
            if is_due && let Err(error) = shared.store.set_identity(now) {
                log::error!("the server's identity cannot be written; check the disk: {error}");
            }
        };
        if (is_due || witness != noted.witness) && self.shared.notes.try_run(write).await {
            *noted = Noted { identity_at: is_due.then_some(time).or(noted.identity_at), witness };
        }
    }
}

/// Tells the monitors that this server is stopping. The timeout is short, because the machine's
/// shutdown waits for this call.
async fn say_goodbye(link: &Link, member: Member) {
    let request = Request::Lending(Lending::Goodbye(member.epoch));
    let said = link.monitors.ask(&request, ANSWER_TIMEOUT, ANSWER_TIMEOUT);
    match tokio::time::timeout(ANSWER_TIMEOUT, said).await {
        Ok(Ok(Response::Done)) => log::info!("goodbye was heard"),
        other => log::warn!(
            "the monitors did not acknowledge the shutdown, so this server will be reported as missing: {other:?}"
        ),
    }
}

/// Logs when deletions are suspended or resumed.
fn complain_about(did: bool, does: bool) {
    match (did, does) {
        (true, false) => log::error!(
            "the monitors are at an older state than they reported before (were they restored from a backup?), or list a large share of all shards as garbage, or the identity file was unreadable: nothing is deleted until an administrator allows it (okapifs server allow-deleting)"
        ),
        (false, true) => log::info!("an administrator allows it: deleting goes on"),
        _ => {}
    }
}

fn unexpected(response: &Response) -> CallFailure {
    CallFailure::Later(match response {
        Response::Refused(refusal) => refusal.to_string(),
        _ => "the monitor's reply does not match the request".to_owned(),
    })
}
