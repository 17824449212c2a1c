//! The client's link to the monitors, which follows the leader across failovers.
//!
//! Callers never see a broken connection or a change of leader. A call waits until a monitor is
//! available, and is resent at once when its connection breaks or the leader changes. The session's
//! slots make this safe even if the old leader has already applied the request.
//!
//! The session is attached to a new leader before any other request is sent, so that the leader
//! knows which files this client has open. Before that, the client clears its metadata cache,
//! because a new leader knows nothing of its leases. The same happens when the leader has detached
//! the session. Clearing a large cache takes seconds, so meanwhile the link sends empty parts of the
//! attachment. They postpone the session's eviction, but extend no lease.
//!
//! [`okapifs_runtime::net::monitors`] chooses the target monitor. This module adds the sequence that
//! follows a change of target:
//!
//! ```text
//!  a new target ──▶ not served: calls in flight are abandoned, later ones wait
//!                     │ attach, in parts, to the new target
//!                     ▼
//!                   served: every unanswered request is sent again
//! ```
//!
//! An outage of the monitors is logged once when it begins and once when it ends.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::sync::{mpsc, watch};

use super::link::Monitors;
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::timing::{BUSY_RENEWAL_INTERVAL, CALL_TIMEOUT, OPERATION_TIMEOUT};
use okapifs_protocol::types::{Incarnation, LeaseStamp, Levels, SessionId};
use okapifs_protocol::wire;
use okapifs_protocol::wire::metadata::{Attach, Notice, Refusal, Request, Response, SessionOpened};
use okapifs_runtime::backoff::Backoff;
use okapifs_runtime::net::monitors::{MonitorLinks, Target};
use okapifs_runtime::net::rpc::{CallError, ConnectError};
use okapifs_runtime::task;

/// The timeout for requests that a monitor can answer at once. After it, the client tries another
/// monitor.
const PROMPT_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay before reconnecting after a monitor has refused an expired certificate.
const EXPIRED_RETRY_DELAY: Duration = Duration::from_secs(2);

/// See [`MonitorLink::keep_copied`].
const COPY_INTERVAL: Duration = Duration::from_secs(5);

type AttachWith = Box<dyn Fn() -> BoxFuture<'static, Vec<Attach>> + Send + Sync>;
type Progress = Box<dyn Fn() -> (SessionId, u64) + Send + Sync>;
type Attached = Box<dyn Fn(&SessionOpened) + Send + Sync>;

pub(crate) struct MonitorLink {
    pub(crate) links: MonitorLinks,
    served: watch::Sender<Option<Served>>,
    attach: OnceLock<AttachWith>,
    progress: OnceLock<Progress>,
    attached: OnceLock<Attached>,
    /// The level of the connection on which a leader last answered. A connection to a monitor that
    /// is still starting may have a higher level.
    level: AtomicU32,
    /// How many replies were [`Response::Uncopied`], and how many of them are copied by now.
    uncopied: AtomicU64,
    copied: AtomicU64,
    is_muted: watch::Sender<bool>,
}

/// A target to which the session is attached.
#[derive(Clone)]
struct Served {
    target: Target,
    /// Unique for each attachment.
    number: u64,
}

impl MonitorLink {
    /// Connects to `addresses`, trying for up to `timeout` until a monitor answers. The receiver
    /// gets the monitors' notices.
    pub(crate) async fn connect(
        addresses: &[String],
        credentials: Credentials,
        timeout: Duration,
    ) -> Result<(Arc<Self>, mpsc::UnboundedReceiver<Notice>), ConnectError> {
        let (links, told) = MonitorLinks::start(addresses, credentials, Incarnation(0));
        links.connected(timeout).await?;
        // The reply that opens the session sets the level, before any caller needs it.
        Ok((Self::over(links, Levels::OURS.oldest), told))
    }

    /// Uses links that need not be connected yet. `level` is the cluster's level until a leader
    /// answers.
    pub(crate) fn over(links: MonitorLinks, level: u32) -> Arc<Self> {
        let link = Arc::new(Self {
            links,
            served: watch::Sender::new(None),
            attach: OnceLock::new(),
            progress: OnceLock::new(),
            attached: OnceLock::new(),
            level: AtomicU32::new(level),
            uncopied: AtomicU64::new(0),
            copied: AtomicU64::new(0),
            is_muted: watch::Sender::new(false),
        });
        task::spawn(Arc::clone(&link).keep());
        task::spawn(Arc::clone(&link).keep_copied());
        link
    }

    /// Sets the callback that produces the `Attach` messages for each new leader. Its future
    /// resolves once they are accurate.
    pub(crate) fn attach_with(&self, attach: AttachWith) {
        assert!(self.attach.set(attach).is_ok(), "it is set once");
    }

    /// Sets the callback that returns the session, and a counter that rises while the future of
    /// [`Self::attach_with`] makes progress.
    pub(crate) fn watch_progress(&self, progress: Progress) {
        assert!(self.progress.set(progress).is_ok(), "it is set once");
    }

    /// Sets the callback that receives a monitor's reply to an attachment.
    pub(crate) fn when_attached(&self, attached: Attached) {
        assert!(self.attached.set(attached).is_ok(), "it is set once");
    }

    async fn when_unmuted(&self) {
        // This cannot fail, because `self` owns the sender.
        drop(self.is_muted.subscribe().wait_for(|is_muted| !is_muted).await);
    }

    /// Has uncopied changes copied soon, so that a later fsync with nothing to save returns even
    /// if the monitor is gone by then. Never returns.
    async fn keep_copied(self: Arc<Self>) {
        loop {
            tokio::time::sleep(COPY_INTERVAL).await;
            self.await_copy().await;
        }
    }

    /// Keeps the session attached to the current target. Never returns.
    async fn keep(self: Arc<Self>) {
        let mut targets = self.links.target();
        let mut number = 0;
        // Shared across targets, because each monitor refuses in turn while there is no leader.
        let mut pause = Backoff::ELECTION;
        let mut is_outage_logged = false;
        loop {
            let target = targets.borrow_and_update().clone();
            self.served.send_if_modified(|served| served.take().is_some());
            let work = async {
                match target {
                    Some(target) => {
                        if std::mem::take(&mut is_outage_logged) {
                            log::info!("the monitors are back");
                        }
                        number += 1;
                        self.serve(target, number, &mut pause).await;
                    }
                    None => self.log_outage(&mut is_outage_logged).await,
                }
            };
            tokio::select! {
                biased;
                // `self` owns the sender, so this always means a new target.
                _ = targets.changed() => {}
                () = work => {}
            }
        }
    }

    /// Attaches the session to a target, and serves calls until one finds that it is no longer
    /// attached.
    async fn serve(&self, target: Target, number: u64, pause: &mut Backoff) {
        if self.attach(&target, pause).await {
            pause.reset();
            let mut served = self.served.subscribe();
            self.served.send_replace(Some(Served { target, number }));
            // This cannot fail, because `self` owns the sender.
            drop(served.wait_for(Option::is_none).await);
        } else {
            self.links.silent(&target);
        }
    }

    /// Logs an outage once, while there is no target. Runs until it is cancelled.
    async fn log_outage(&self, is_logged: &mut bool) {
        let mut failure = self.links.failure();
        failure.mark_unchanged();
        // This cannot fail, because `self` owns the sender.
        while failure.changed().await.is_ok() {
            if let Some(error) = &*failure.borrow_and_update()
                && !std::mem::replace(is_logged, true)
            {
                log::warn!("no monitor can be reached, waiting: {error}");
            }
        }
        std::future::pending::<()>().await;
    }

    /// Attaches the session to a target. Returns false if another monitor should be tried.
    async fn attach(&self, target: &Target, pause: &mut Backoff) -> bool {
        let Some(attach) = self.attach.get() else {
            return true;
        };
        self.when_unmuted().await;
        let parts = tokio::select! {
            biased;
            parts = attach() => parts,
            never = self.report_progress(target) => never,
        };
        let mut detached = None;
        if parts.is_empty() {
            // There is no session.
            return true;
        }
        loop {
            self.when_unmuted().await;
            match self.attach_all(target, &parts, detached).await {
                Ok(Response::Session(opened)) => {
                    self.links.learn(&opened.monitors);
                    if let Some(attached) = self.attached.get() {
                        attached(&opened);
                    }
                    return true;
                }
                // The cache is still empty and the parts are still accurate, because no call has
                // been answered since they were made.
                Ok(Response::Refused(Refusal::Detached(stamp))) => {
                    log::warn!("this mount was silent for too long, so it has emptied its cache");
                    detached = Some(stamp);
                }
                // The next call notices and replaces a closed session. All later calls report the
                // other two refusals.
                Ok(Response::Refused(
                    Refusal::SessionClosed | Refusal::NotOwner | Refusal::Revoked,
                )) => return true,
                Ok(Response::Refused(Refusal::Expired)) => {
                    log::warn!("this client's certificate has expired, waiting for a new one");
                    tokio::time::sleep(EXPIRED_RETRY_DELAY).await;
                    return false;
                }
                Ok(Response::Refused(Refusal::NoLeader)) => {
                    // Pause first, because reporting the refusal may change the target and cancel
                    // this future.
                    pause.rest().await;
                    self.links.refused(target);
                }
                Ok(other) => {
                    log::error!("unexpected response from a monitor to a reattachment: {other:?}");
                    return false;
                }
                Err(_) => return false,
            }
        }
    }

    /// Keeps the session alive for as long as the client makes progress in clearing its cache.
    async fn report_progress(&self, target: &Target) -> ! {
        let Some(progress) = self.progress.get() else { std::future::pending().await };
        let (_, mut reported) = progress();
        loop {
            tokio::time::sleep(BUSY_RENEWAL_INTERVAL).await;
            self.when_unmuted().await;
            let (session, steps) = progress();
            if std::mem::replace(&mut reported, steps) == steps {
                continue;
            }
            let empty = Attach { session, pins: Vec::new(), more: true };
            match self.attach_all(target, &[empty], None).await {
                Ok(Response::Refused(Refusal::NoLeader)) => self.links.refused(target),
                // The real parts will get any other refusal again.
                Ok(_) => {}
                Err(_) => self.links.silent(target),
            }
        }
    }

    /// Sends a report if the session is attached. A lost report says nothing about the monitor.
    async fn offer(&self, report: &Request) -> Response {
        let served = self.served.borrow().clone().filter(|_| !*self.is_muted.borrow());
        if let Some(Served { target, .. }) = served {
            let outcome = self.call_once(&target, wire::encode(report), PROMPT_TIMEOUT).await;
            if outcome != Ok(Response::Done) {
                log::debug!("a report was dropped: {outcome:?}");
            }
        }
        Response::Done
    }

    async fn call_until_answered(&self, request: &Request) -> Response {
        let header = wire::encode(request);
        let timeout = match request {
            Request::Renew(_) | Request::TimedRenew { .. } => PROMPT_TIMEOUT,
            Request::Mutate { .. }
            | Request::RenameAfter { .. }
            | Request::Chain { .. }
            | Request::AwaitCopy
            | Request::Glimpse { .. }
            | Request::Query { .. } => OPERATION_TIMEOUT,
            _ => CALL_TIMEOUT,
        };
        let mut changes = self.served.subscribe();
        let mut pause = Backoff::ELECTION;
        loop {
            // The wait cannot fail, because `self` owns the sender.
            let served = changes.wait_for(Option::is_some).await.ok().and_then(|it| it.clone());
            let Some(Served { target, number }) = served else { continue };
            let answer = tokio::select! {
                // Check for a new target first, so that a reply from the old one is not taken as
                // current.
                biased;
                _ = changes.changed() => continue,
                answer = async {
                    self.when_unmuted().await;
                    self.call_once(&target, header.clone(), timeout).await
                } => answer,
            };
            match answer {
                Ok(Response::Refused(Refusal::NoLeader)) => {
                    tokio::select! {
                        _ = changes.changed() => {}
                        () = pause.rest() => self.links.refused(&target),
                    }
                }
                Ok(Response::Refused(Refusal::NotAttached)) => {
                    self.served
                        .send_if_modified(|now| now.take_if(|now| now.number == number).is_some());
                    pause.rest().await;
                }
                Ok(response) => {
                    #[cfg(any(test, feature = "testing"))]
                    okapifs_runtime::sim::process::answered(request, &response);
                    self.level.store(target.connection.level(), Ordering::Relaxed);
                    if let Response::Session(opened) = &response {
                        self.links.learn(&opened.monitors);
                    }
                    return response;
                }
                Err(error) => {
                    if error == CallError::Timeout {
                        log::warn!("the monitor does not answer; trying another");
                    }
                    self.links.silent(&target);
                    // `self` owns the sender, so this returns only once the target has changed.
                    drop(changes.changed().await);
                }
            }
        }
    }

    /// Sends all parts of an attachment. Returns the reply to the last part, or the first refusal.
    async fn attach_all(
        &self,
        target: &Target,
        parts: &[Attach],
        detached: Option<LeaseStamp>,
    ) -> Result<Response, CallError> {
        let mut answer = Response::Done;
        for attach in parts.iter().cloned() {
            let request = match detached {
                Some(detached) => Request::Reattach { attach, detached },
                None => Request::Attach(attach),
            };
            answer = self.call_once(target, wire::encode(&request), PROMPT_TIMEOUT).await?;
            if answer != Response::Done {
                break;
            }
        }
        Ok(answer)
    }

    async fn call_once(
        &self,
        target: &Target,
        header: Vec<u8>,
        timeout: Duration,
    ) -> Result<Response, CallError> {
        let (answer, _) = target.connection.call(header, Vec::new(), timeout).await?;
        match wire::decode(&answer) {
            Ok(Response::Uncopied(response)) => {
                self.uncopied.fetch_add(1, Ordering::Relaxed);
                Ok(*response)
            }
            Ok(response) => Ok(response),
            Err(error) => {
                log::error!("a monitor sent an invalid response: {error}");
                Err(CallError::Closed)
            }
        }
    }
}

impl Monitors for MonitorLink {
    fn call<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Response> {
        match request {
            Request::Report { .. } => self.offer(request).boxed(),
            _ => self.call_until_answered(request).boxed(),
        }
    }

    fn await_copy(&self) -> BoxFuture<'_, ()> {
        let replies = self.uncopied.load(Ordering::Relaxed);
        if self.copied.load(Ordering::Relaxed) >= replies {
            return std::future::ready(()).boxed();
        }
        async move {
            match self.call_until_answered(&Request::AwaitCopy).await {
                Response::Done => drop(self.copied.fetch_max(replies, Ordering::Relaxed)),
                // The changes are on the monitor's disk, as they would be without a second place.
                other => log::warn!("the monitor does not wait for a second copy: {other:?}"),
            }
        }
        .boxed()
    }

    fn level(&self) -> u32 {
        self.level.load(Ordering::Relaxed)
    }

    fn incarnation(&self) -> Incarnation {
        self.links.incarnation()
    }

    fn set_muted(&self, is_muted: bool) {
        self.is_muted.send_replace(is_muted);
    }
}
