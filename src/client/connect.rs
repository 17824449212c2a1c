//! Client startup and shutdown.

use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

use super::activity::Activity;
use super::config::{Config, ConnectError, Remember, View};
use super::deferred_ops::sender;
use super::files::Files;
use super::fs::{Fs, KERNEL_EXPIRY, keep_snapshots};
use super::grants::Grants;
use super::journal::{Duty, Journal};
use super::locks::Locks;
use super::mutex::Mutex;
use super::net::avoided::Avoided;
use super::net::counts::{Counted, Counts};
use super::net::link::{Monitors, Shards};
use super::net::monitors::MonitorLink;
use super::net::servers::ServerLinks;
use super::parked::{Spool, park};
use super::read::blocks::Blocks;
use super::read::reader::Reader;
use super::reconnect::{self, Reconnector};
use super::session::Session;
use super::write::flusher::Flusher;
use super::write::pipeline;
use super::write::placer::Placer;
use crate::memory::MemoryBudget;
use okapifs_protocol::types::{Errno, FileKind, Incarnation, Ino, Program, SessionId};
use okapifs_protocol::wire::metadata::{ClientInfo, Notice, Request, Response};
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::{Answer, Query};
use okapifs_runtime::clock::{Clock, SleeplessClock};
use okapifs_runtime::net::monitors::MonitorLinks;
use okapifs_runtime::net::renewal::Renewal;
use okapifs_runtime::system::lock::{LockError, RunLock};
use okapifs_runtime::system::node;
use okapifs_runtime::task;

/// How long the client keeps trying to reach a monitor at startup.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait, after the first monitor connects, for the connections to the others.
const MONITOR_LIST_DELAY: Duration = Duration::from_secs(10);
/// The time allowed for releasing grants and leases at shutdown, once nothing unsaved is left.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a mount that is shutting down keeps trying while the cluster accepts no data. This is
/// longer than a leader election, but short enough for a machine that is powering off.
const STALL_TIMEOUT: Duration = Duration::from_secs(14);

/// Tells the user that some changes of a mount are not in the cluster.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Trouble {
    /// This machine still has them.
    #[error("{0}")]
    Kept(String),
    #[error("{0}")]
    Lost(String),
}

impl Trouble {
    /// Describes a flush that has failed. The data that the cluster has refused is parked.
    pub fn refused(errno: Errno) -> Self {
        Self::Kept(format!(
            "some written data could not be saved ({errno}); the mount's log names the files"
        ))
    }
}

impl Fs {
    /// Connects to a cluster, closes the sessions of this machine's dead processes, and opens a new
    /// session.
    ///
    /// # Errors
    ///
    /// Returns a [`ConnectError`], whose message says what to do.
    pub async fn connect(config: Config) -> Result<Arc<Self>, ConnectError> {
        Self::connect_with(config, &View::default(), MemoryBudget::default()).await
    }

    /// Like [`Self::connect`], but with a given view of the snapshots and memory budget.
    pub async fn connect_with(
        config: Config,
        view: &View,
        memory: MemoryBudget,
    ) -> Result<Arc<Self>, ConnectError> {
        Self::connect_through(config, view, memory, |link| link).await
    }

    /// Like [`Self::connect_with`], but lets a test `wrap` the link to the monitors.
    pub async fn connect_through(
        config: Config,
        view: &View,
        memory: MemoryBudget,
        wrap: impl FnOnce(Arc<dyn Monitors>) -> Arc<dyn Monitors>,
    ) -> Result<Arc<Self>, ConnectError> {
        let Reached { link, notices, client, run_lock } = reach(&config).await?;
        let counts = Arc::default();
        let monitors: Arc<dyn Monitors> =
            Counted::<dyn Monitors>::new(wrap(Arc::clone(&link) as _), &counts);
        close_dead_sessions(&*monitors, &client).await;
        let clock: Arc<dyn Clock> = Arc::new(SleeplessClock);
        let (session, lost) = Session::open(
            Arc::clone(&monitors),
            clock,
            client,
            view.hold.clone(),
            Journal::create(),
        )
        .await?;
        let fs = Self::assemble(config, memory, session, (monitors, counts), notices, lost);
        fs.attach_through(&link, None);
        match fs.start(view, run_lock).await {
            Ok(()) => {
                fs.tend_spool();
                Ok(fs)
            }
            Err(error) => {
                fs.session.end().await;
                Err(error)
            }
        }
    }

    /// Builds a client on the journal of a process that has died. This waits for no monitor, so
    /// that programs can be killed and the filesystem unmounted while the cluster is unreachable.
    pub fn restart(
        config: Config,
        view: &View,
        memory: MemoryBudget,
        journal: Journal,
        run_lock: OwnedFd,
    ) -> Result<Arc<Self>, ConnectError> {
        let client = describe(&config, Path::new(""))?;
        let (links, notices) =
            MonitorLinks::start(&config.monitors, config.credentials.clone(), Incarnation(0));
        links.learn(&journal.settings().monitors);
        let (link, counts) = (MonitorLink::over(links, journal.level()), Arc::default());
        maintain(&config, renewal(&config), &link);
        let monitors: Arc<dyn Monitors> =
            Counted::<dyn Monitors>::new(Arc::clone(&link) as _, &counts);
        let (session, lost) = Session::from_journal(
            Arc::clone(&monitors),
            Arc::new(SleeplessClock),
            client,
            view.hold.clone(),
            journal,
        );
        let fs = Self::assemble(config, memory, session, (monitors, counts), notices, lost);
        fs.start_again(view, run_lock);
        fs.tend_spool();
        fs.attach_through(&link, Some(Instant::now() + KERNEL_EXPIRY));
        Ok(fs)
    }

    /// Lets the link attach the session. That ends the leases of an earlier process, so it waits
    /// for the `expiry` of the names that the kernel got under them.
    fn attach_through(&self, link: &MonitorLink, expiry: Option<Instant>) {
        let (session, files) = (Arc::clone(&self.session), Arc::clone(&self.files));
        let (locks, told) = (Arc::clone(&self.locks), Arc::clone(&self.session));
        link.when_attached(Box::new(move |opened| told.learn_settings(opened)));
        let clearing = Arc::clone(&self.session);
        link.watch_progress(Box::new(move || (clearing.id(), clearing.leases.kernel_progress())));
        link.attach_with(Box::new(move || {
            locks.waits.say_again();
            session.doubt_keys();
            let (session, files) = (Arc::clone(&session), Arc::clone(&files));
            async move {
                session.leases.clear(&files, session.monotonic()).await;
                if let Some(expiry) = expiry {
                    sleep_until(expiry).await;
                }
                files.attach(&session)
            }
            .boxed()
        }));
    }

    /// Flushes all data, releases all grants and ends the session. Data that the cluster does not
    /// accept is saved on this machine.
    pub async fn shutdown(&self) -> Option<Trouble> {
        self.journal().set_duty(Duty::Closing);
        let trouble = self.save_and_close().await;
        self.journal().set_duty(Duty::Closed);
        self.release_run_lock();
        trouble
    }

    async fn save_and_close(&self) -> Option<Trouble> {
        let saving = async {
            self.take_mapped_pages().await;
            self.commit_all().await
        };
        let synced = tokio::select! {
            synced = saving => synced,
            () = self.is_stalled() => {
                let lost = self.take_last_pages().await;
                return match (self.park_unsaved().await, lost) {
                    (Some(parked), Some(lost)) => Some(Trouble::Lost(format!("{parked}; {lost}"))),
                    (parked, lost) => parked.or(lost),
                };
            }
        };
        // No data is lost if this times out, because the monitors end the session on their own.
        if tokio::time::timeout(CLOSE_TIMEOUT, self.give_back()).await.is_err() {
            log::warn!(
                "the monitors do not answer, so this mount's session stays open until it times out"
            );
        }
        self.delete_copy().await;
        let errno = synced.err()?;
        log::error!("not everything that was written could be saved: {errno}");
        Some(Trouble::refused(errno))
    }

    /// Parks the changes that the cluster does not accept.
    async fn park_unsaved(&self) -> Option<Trouble> {
        self.session.mute();
        let dir = self.flusher.spool.dir().display();
        let why = "the cluster cannot be reached, so the latest writes are not in it";
        let parked = |next| Trouble::Kept(format!("{why}: they are parked in {dir}{next}"));
        let trouble = if self.journal().is_complete() {
            match self.park_for_good().await {
                Ok(None) => return None,
                Ok(Some(entry)) if entry.awaits_replay() => {
                    parked(", and the next mount here saves them")
                }
                Ok(Some(_)) => parked(": see `okapifs parked list`"),
                Err(error) => Trouble::Lost(format!(
                    "{why}: they are lost, because they cannot be parked: {error}"
                )),
            }
        } else {
            for unsaved in self.session.deferred.lock().stop() {
                log::error!("{} may be lost", reconnect::described(&unsaved.step));
            }
            if !self.reconnector.is_loaded() {
                park(self.journal(), &self.config.run_dir);
            }
            self.grants.keep_all(self.files.all()).await;
            parked(": see `okapifs parked list`")
        };
        log::error!("{trouble}");
        Some(trouble)
    }

    /// Prepares for the machine to sleep: releases all grants and leases, so that other mounts need
    /// not wait for this one. File locks are kept.
    pub async fn suspend(&self) {
        let releasing = async {
            self.locks.return_delegations().await;
            let directories = self.session.deferred.lock().take_idle(Duration::MAX);
            let releases = directories.into_iter().map(|ino| Op::Release { ino }).collect();
            // If a release is refused, the delegation has already ended with its session.
            self.session.mutate_all(self.session.id(), releases).await;
            self.session.return_inodes(Duration::ZERO).await;
            let mut held = self.files.all();
            held.retain(|file| !file.state().grant.is_unheld());
            self.grants
                .recall(held.iter().map(|file| (file.ino, Some(Arc::clone(file)))).collect());
            for file in held {
                file.when(|state| state.grant.is_unheld().then_some(())).await;
            }
        };
        // Releasing a grant yields a lease, so leases are returned second. They are returned even
        // if a file is still waiting for servers.
        let grants = tokio::time::timeout(CLOSE_TIMEOUT / 2, releasing).await;
        if grants.and(tokio::time::timeout(CLOSE_TIMEOUT / 2, self.return_leases()).await).is_err()
        {
            log::warn!(
                "not all leases were released: other mounts may wait for this one while it sleeps"
            );
        }
    }

    pub(super) async fn return_leases(&self) {
        let (session, files) = (Arc::clone(&self.session), Arc::clone(&self.files));
        // A separate task, because leases that have left the cache must reach the monitors, however
        // late. A panic in it ends the process.
        task::spawn(async move { session.leases.give_all_back(&session, &files).await }).await.ok();
    }

    /// Returns the number of written bytes that are not yet committed.
    pub fn unsaved(&self) -> u64 {
        self.flusher.uncommitted()
    }

    /// Resolves when the cluster has accepted no data for [`STALL_TIMEOUT`].
    pub(crate) async fn is_stalled(&self) {
        let (mut left, mut ticks) = (self.unsaved(), 0);
        while ticks < STALL_TIMEOUT.as_secs() {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let now = self.unsaved();
            ticks = if now == left { ticks + 1 } else { 0 };
            left = now;
        }
    }

    async fn give_back(&self) {
        self.accesses.tell().await;
        let held = self.files.all();
        for file in &held {
            let mut state = file.change();
            state.lease.waive();
            state.grant.recall();
        }
        self.grants.release(held).await;
        // A recovery has ended this session anyway.
        self.session.await_copy().await.ok();
        self.session.end().await;
    }

    /// Builds the client from its parts and starts the background tasks.
    fn assemble(
        config: Config,
        memory: MemoryBudget,
        session: Arc<Session>,
        (monitors, counts): (Arc<dyn Monitors>, Arc<Counts>),
        notices: mpsc::UnboundedReceiver<Notice>,
        lost: mpsc::UnboundedReceiver<SessionId>,
    ) -> Arc<Self> {
        let servers =
            ServerLinks::new(config.credentials.clone(), monitors, Arc::clone(&session.tickets));
        let shards: Arc<dyn Shards> = Counted::<dyn Shards>::new(Arc::new(servers), &counts);
        shards.update(&session.placement());
        let avoided = Avoided::new(Arc::clone(&shards));
        let placer = Placer::new(Arc::clone(&session), Arc::clone(&shards), Arc::clone(&avoided));
        let cache_bytes = memory.block_cache_bytes();
        let blocks = Blocks::new(Arc::clone(&session), Arc::clone(&shards), avoided, cache_bytes);
        task::spawn(Arc::clone(&blocks).give_back_idle());
        let (flusher, lanes, clean) = Flusher::new(
            Arc::clone(&session),
            placer,
            Arc::clone(&blocks),
            Arc::new(Spool::new(&config, Arc::clone(&session))),
            memory.unsaved_bytes(),
        );
        task::spawn(pipeline::run_all(Arc::clone(&flusher), lanes));
        let grants = Grants::new(Arc::clone(&session), Arc::clone(&flusher));
        let (files, unpinned) = Files::new(&session.journal, memory.extents());
        let reader = Reader::new(Arc::clone(&session), blocks, Arc::clone(&files));
        task::spawn(session.journal.clone().trim());
        task::spawn(Arc::clone(&session).keep_alive());
        task::spawn(follow_placement(Arc::clone(&session), shards));
        task::spawn(Arc::clone(&flusher).return_reservations());
        task::spawn(Arc::clone(&grants).release_clean(clean));
        task::spawn(Arc::clone(&files).sweep(Arc::clone(&session), memory.checksum_groups()));
        task::spawn(keep_snapshots(Arc::clone(&session)));
        task::spawn(Files::unpin(Arc::clone(&session), unpinned));
        task::spawn(sender::release_idle(Arc::clone(&session)));
        let leases = &session.leases;
        leases.cache.lock().limit_to(memory.cached_inodes());
        task::spawn(Arc::clone(leases).tell(Arc::clone(&session)));
        task::spawn(Arc::clone(leases).evict(Arc::clone(&session), Arc::clone(&files)));
        let locks = Locks::new(Arc::clone(&session), Arc::clone(&files));
        task::spawn(Arc::clone(&locks.waits).keep());
        let loans = Mutex::new(reconnect::Loans::new(&session.journal));
        let (inheritance, is_loading, contained_losses) = Default::default();
        let reconnector = Arc::new(Reconnector {
            session,
            files,
            flusher,
            grants,
            locks,
            loans,
            inheritance,
            is_loading,
            contained_losses,
        });
        let fs = Self::new(config, memory, &reconnector, reader, counts);
        task::spawn(handle_notices(notices, Arc::clone(&reconnector), Arc::clone(&fs.activity)));
        task::spawn(Arc::clone(&reconnector).forget_lost_sessions(lost));
        task::spawn(sender::run(reconnector));
        Arc::new(fs)
    }

    pub(super) async fn find_root(&self) -> Result<Ino, ConnectError> {
        let mut root = Ino::ROOT;
        let names = self.config.subdir.split(|byte| *byte == b'/').filter(|name| !name.is_empty());
        for name in names {
            let query = Query::Lookup { parent: root, name: name.to_vec() };
            let found = match self.session.query(query).await {
                Ok(Answer::Attr(attr)) if attr.kind == FileKind::Directory => Ok(attr.ino),
                Ok(_) => Err(Errno::NotDirectory),
                Err(errno) => Err(errno),
            };
            root = found.map_err(|errno| ConnectError::NoSubdir {
                path: String::from_utf8_lossy(&self.config.subdir).into_owned(),
                errno,
            })?;
        }
        Ok(root)
    }
}

/// A client that has connected to the monitors but has no session yet.
pub(super) struct Reached {
    pub(super) link: Arc<MonitorLink>,
    pub(super) notices: mpsc::UnboundedReceiver<Notice>,
    /// The client's description of itself.
    pub(super) client: ClientInfo,
    /// Shows that the process is alive.
    pub(super) run_lock: RunLock,
}

/// Connects to the monitors with a valid certificate, and starts the task that renews it.
pub(super) async fn reach(config: &Config) -> Result<Reached, ConnectError> {
    let (path, run_lock) = create_run_lock(&config.run_dir)?;
    let (client, renewal) = (describe(config, &path)?, renewal(config));
    renewal.within(CONNECT_TIMEOUT).await?;
    let (link, notices) =
        MonitorLink::connect(&config.monitors, config.credentials.clone(), CONNECT_TIMEOUT).await?;
    maintain(config, renewal, &link);
    Ok(Reached { link, notices, client, run_lock })
}

fn renewal(config: &Config) -> Renewal {
    Renewal::new(config.credentials.clone(), config.config_dir.join("tls"), config.monitors.clone())
}

/// Keeps the certificate and the monitors' addresses up to date.
fn maintain(config: &Config, renewal: Renewal, link: &Arc<MonitorLink>) {
    let known = Arc::clone(link);
    task::spawn(renewal.keep(move || known.links.addresses()));
    if let Some(remember) = config.remember.clone() {
        task::spawn(save_monitors(link.links.reached(), remember));
    }
}

fn describe(config: &Config, run_lock: &Path) -> Result<ClientInfo, ConnectError> {
    let node = node().map_err(ConnectError::NoNode)?;
    Ok(ClientInfo {
        node: node.id,
        boot: node.boot,
        run_lock: run_lock.to_string_lossy().into_owned(),
        host: node.host,
        mountpoint: config.mountpoint.clone(),
        pid: std::process::id(),
        program: Program::this(),
    })
}

/// Creates the lock that shows that this process is alive. A mount keeps its lock when it is
/// upgraded, so the name may be taken although the process with our ID has exited.
fn create_run_lock(run_dir: &Path) -> Result<(PathBuf, RunLock), LockError> {
    let mut name = format!("mount-{}", std::process::id());
    loop {
        let path = run_dir.join(format!("{name}.lock"));
        match RunLock::create(&path) {
            Err(LockError::Held { .. }) => name.push('+'),
            created => return Ok((path, created?)),
        }
    }
}

/// Saves the monitors' addresses, at startup and whenever they change.
async fn save_monitors(mut reached: watch::Receiver<Vec<String>>, remember: Remember) {
    loop {
        // The connections are made one after another, so wait for the list to be complete.
        tokio::time::sleep(MONITOR_LIST_DELAY).await;
        let (monitors, remember) = (reached.borrow_and_update().clone(), Arc::clone(&remember));
        if !monitors.is_empty() {
            drop(task::blocking(move || remember(&monitors)).await);
        }
        if reached.changed().await.is_err() {
            return;
        }
    }
}

/// Closes the sessions of this node's dead processes at once, so that other mounts need not wait
/// for their leases to expire.
pub(super) async fn close_dead_sessions(monitors: &dyn Monitors, ours: &ClientInfo) {
    let request = Request::SessionsOfNode { node: ours.node.clone() };
    let sessions = match monitors.call(&request).await {
        Response::Sessions(sessions) => sessions,
        other => {
            log::warn!("the monitors did not list this machine's sessions: {other:?}");
            return;
        }
    };
    for entry in sessions {
        let client = &entry.client;
        let dead = client.boot != ours.boot
            || client.run_lock == ours.run_lock
            || RunLock::is_free(Path::new(&client.run_lock));
        if dead {
            log::info!("closing the session {} of dead process {}", entry.session, client.pid);
            let request = Request::EvictDead { session: entry.session, node: ours.node.clone() };
            let response = monitors.call(&request).await;
            if response != Response::Done {
                log::warn!("session {} was not closed: {response:?}", entry.session);
            }
        }
    }
}

pub(super) async fn follow_placement(session: Arc<Session>, shards: Arc<dyn Shards>) {
    let mut placement = session.watch_placement();
    while placement.changed().await.is_ok() {
        let map = Arc::clone(&placement.borrow_and_update());
        shards.update(&map);
    }
}

async fn handle_notices(
    mut notices: mpsc::UnboundedReceiver<Notice>,
    parts: Arc<Reconnector>,
    activity: Arc<Activity>,
) {
    let Reconnector { session, files, grants, locks, .. } = &*parts;
    while let Some(notice) = notices.recv().await {
        match notice {
            Notice::Recall(mut inos) => {
                let directories = inos.extract_if(.., |ino| session.deferred.lock().recall(*ino));
                sender::release(session, directories.collect());
                if !inos.is_empty() {
                    grants.recall(inos.into_iter().map(|ino| (ino, files.find(ino))).collect());
                }
            }
            Notice::Glimpse { glimpse, inos } => {
                let (mut streams, mut others) = (Vec::new(), Vec::new());
                for (ino, file) in inos.into_iter().map(|ino| (ino, files.find(ino))) {
                    match file.as_ref().and_then(|it| it.state().growth(&session.grant_term()?)) {
                        Some(growth) => streams.push(growth),
                        None => others.push((ino, file)),
                    }
                }
                if !others.is_empty() {
                    grants.recall(others);
                }
                if !streams.is_empty() {
                    let report =
                        Request::Glimpsed { session: session.id(), glimpse, files: streams };
                    let session = Arc::clone(session);
                    task::spawn(async move { session.tell(&report).await });
                }
            }
            Notice::Invalidate { stamp, inos } => {
                session.leases.recalled(inos, stamp, files, session.monotonic());
            }
            Notice::RecallLocks(ino) => drop(locks.recall(ino)),
            Notice::Inquiry(inquiry) => drop(task::spawn(Arc::clone(&activity).answer(inquiry))),
            Notice::Count => activity.keep_counting(),
            Notice::Quotas => session.allowances.lock().doubt(),
            Notice::LocksFree(tickets) => locks.waits.free(&tickets),
            Notice::LocksDoubted { ino, doubt } => locks.doubted(ino, doubt),
            // The monitor link has already handled these.
            Notice::Leader { .. } | Notice::Monitors(_) => {}
        }
    }
}
