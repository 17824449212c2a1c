//! Keeps a lent server running for exactly as long as its machine has a mount.
//!
//! Such a machine has no agent, so every mount supervises the server. Once a second, the mount
//! checks whether the client lends any space, starts the server if it is not running, and holds a
//! shared lock on the file `wanted`. The server waits for an exclusive lock on that file. It
//! therefore exits with the last mount, however that mount ends, and mounts do not need to know
//! about each other.
//!
//! ```text
//! CONFIG/lent/   a link to the server's directory, which also contains `wanted` and `log`
//! ```

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::oneshot;

use okapifs_agent::processes::in_own_session;
use okapifs_agent::restarts::Failures;
use okapifs_config::{ConfigFile, ServerFile};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::lock::RunLock;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a server may take to announce its shutdown and exit.
const END_TIMEOUT: Duration = Duration::from_secs(5);
const END_INTERVAL: Duration = Duration::from_millis(20);

/// The directory of the server that a client lends, if it lends one.
#[derive(Clone)]
pub struct LentDir(PathBuf);

impl LentDir {
    pub fn of(config_dir: &Path) -> Self {
        Self(config_dir.join("lent"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the server's configuration, or `None` if no server should run.
    pub fn file(&self) -> anyhow::Result<Option<ServerFile>> {
        match self.0.join(ServerFile::NAME).exists() {
            true => Ok(Some(ServerFile::load(&self.0)?).filter(|file| !file.removed)),
            false => Ok(None),
        }
    }

    /// Opens the file on which each mount that needs the server holds a shared lock.
    pub fn wanted(&self) -> io::Result<File> {
        self.open("wanted")
    }

    pub(crate) fn is_running(&self) -> bool {
        !RunLock::is_free(&self.0.join("lock"))
    }

    /// Waits for the server to exit. Returns false on a timeout.
    pub async fn has_ended(&self) -> bool {
        let ending = async {
            while self.is_running() {
                tokio::time::sleep(END_INTERVAL).await;
            }
        };
        tokio::time::timeout(END_TIMEOUT, ending).await.is_ok()
    }

    fn open(&self, name: &str) -> io::Result<File> {
        File::options().create(true).append(true).open(self.0.join(name))
    }
}

enum Order {
    Keep,
    /// The reply is true if no other mount needs the server.
    Release(oneshot::Sender<bool>),
}

/// Keeps the lent server running, until its last clone is dropped.
#[derive(Clone)]
pub struct Lender {
    dir: LentDir,
    orders: mpsc::Sender<Order>,
}

impl Lender {
    pub fn start(config_dir: &Path, program: PathBuf) -> anyhow::Result<Self> {
        let (orders, told) = mpsc::channel();
        let dir = LentDir::of(config_dir);
        let supervisor =
            Supervisor { program, config_dir: config_dir.to_owned(), wanted: None, child: None };
        let thread = thread::Builder::new().name("lender".to_owned());
        thread.spawn(move || supervisor.run(&told)).context("no thread can be started")?;
        Ok(Self { dir, orders })
    }

    /// Releases the server and waits until it has shut down, unless another mount still needs it.
    pub(crate) async fn release(&self) {
        let (answer, was_last) = oneshot::channel();
        self.order(Order::Release(answer));
        let ending = async { was_last.await == Ok(true) && self.dir.has_ended().await };
        // The thread may be blocked on a hung disk.
        tokio::time::timeout(END_TIMEOUT, ending).await.ok();
    }

    pub(crate) fn keep(&self) {
        self.order(Order::Keep);
    }

    fn order(&self, order: Order) {
        self.orders.send(order).expect("the thread listens until the senders are gone");
    }
}

struct Supervisor {
    /// The binary's path, which leads to the new binary after an upgrade.
    program: PathBuf,
    config_dir: PathBuf,
    wanted: Option<File>,
    child: Option<Child>,
}

impl Supervisor {
    fn run(mut self, told: &mpsc::Receiver<Order>) {
        let (mut keeps, since) = (true, Instant::now());
        let (mut failures, mut not_before) = (Failures::default(), Duration::ZERO);
        loop {
            if keeps
                && since.elapsed() >= not_before
                && let Err(error) = self.look()
            {
                log::error!("the lent server does not run: {error:#}");
                not_before = since.elapsed() + failures.failed(since.elapsed(), SystemRandom.u64());
            }
            match told.recv_timeout(LOOK_INTERVAL) {
                Ok(Order::Keep) => keeps = true,
                Ok(Order::Release(answer)) => {
                    keeps = false;
                    let was_last = self.wanted.take().is_some_and(|file| file.try_lock().is_ok());
                    answer.send(was_last).ok();
                }
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn look(&mut self) -> anyhow::Result<()> {
        let dir = LentDir::of(&self.config_dir);
        let ended = self.child.as_mut().map(Child::try_wait).transpose()?.flatten();
        self.child.take_if(|_| ended.is_some());
        if dir.file()?.is_none() {
            self.wanted = None;
            return Ok(());
        }
        // Reopened each time, because the directory may have been replaced.
        let wanted = dir.wanted()?;
        wanted.lock_shared()?;
        self.wanted = Some(wanted);
        if let Some(status) = ended.filter(|status| !status.success()) {
            anyhow::bail!("it exited ({status}): see {}", dir.path().join("log").display());
        }
        if self.child.is_none() && !dir.is_running() {
            let mut command = Command::new(&self.program);
            command.arg("lent-server").arg(&self.config_dir).current_dir("/");
            command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(dir.open("log")?);
            in_own_session(&mut command);
            self.child = Some(command.spawn()?);
        }
        Ok(())
    }
}
