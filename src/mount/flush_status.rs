//! The protocol by which a mount's daemon tells `umount` that all written data is durable.
//!
//! The kernel does not notify a FUSE filesystem before it is unmounted, and afterwards there is no
//! path through which to query it. So the daemon also listens on a socket. The socket is named
//! after the mounted filesystem's device number, which stat(2) returns, so callers need not know a
//! run directory. It is an abstract socket (unix(7)): it has no file and disappears with the
//! process.
//!
//! The kernel reuses a device number at once, while the daemon of the unmounted filesystem may
//! still be flushing. So the name also has a generation, and `umount` connects to the highest one.
//! That may be another filesystem's daemon while this one restarts, or once this one is unmounted.
//! The sentinel outlives both events, so it selects its daemon by the journal, whose inode number
//! ends the name: `0:52+1/4711`. The previous release omits the journal, and a generation of zero.
//!
//! ```text
//!   umount                               the mount's daemon
//!   connects, unmounts, asks ─────────►  flushes its data to the cluster
//!                    ◄── one dot per second while the flush makes progress, and always
//!                        for a stop or an abort
//!                    ◄── one line that describes any unsaved data, empty if there is none,
//!                        and beginning with `!` if that data is lost
//! ```
//!
//! A mount can keep running after it was unmounted, because it is visible in another mount
//! namespace or has open files. In that case the reply covers all data that was written before the
//! request.
//!
//! `okapifs suspend` and the [sentinel](super::sentinel) use the same protocol with other
//! [`Occasion`]s.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read, Write};
use std::os::fd::BorrowedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use rustix::net::sockopt::socket_peercred;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::watch;

use super::lender::Lender;
use okapifs_agent::processes::Running;
use okapifs_client::{Fs, Trouble};
use okapifs_runtime::system::run_socket::Responder;

/// How often the daemon reports progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// A daemon that is silent for this long is making no progress. This is longer than an exiting
/// mount keeps retrying.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(18);
/// How long a machine that is about to sleep waits for unsaved data. The suspend must finish before
/// the caller gives up, so that no part of it runs after the machine wakes up.
const SUSPEND_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a daemon waits for an announced signal, or for its final replies to be sent.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The prefix of the socket names.
const PREFIX: &str = "okapifs-mount-";

/// The reason for a request, which is sent as a single byte.
#[derive(Clone, Copy)]
pub enum Occasion {
    Unmount = b'?' as isize,
    /// The daemon is about to get SIGTERM, so the caller wants the result of its final flush.
    Stop = b't' as isize,
    /// `umount -f` is about to abort the connection to the kernel.
    Abort = b'a' as isize,
    /// The machine is about to sleep.
    Suspend = b's' as isize,
    /// The machine has woken up.
    Resume = b'r' as isize,
    /// A program has called sync(2).
    Sync = b'y' as isize,
}

/// The progress of a mount's shutdown.
#[derive(Clone, Debug)]
enum Stage {
    /// Programs may still write.
    Mounted,
    /// The mount is flushing all data to the cluster.
    Ending,
    /// The flush has ended.
    Ended(Option<Trouble>),
}

/// The daemon's side of the protocol.
pub(crate) struct FlushReporter {
    stage: watch::Sender<Stage>,
    listening: Responder,
}

impl FlushReporter {
    /// Answers from now on for the filesystem with that device number, `MAJOR:MINOR`. The mount
    /// works without this, so a failure is only logged. Must run in a tokio runtime.
    pub(crate) fn listen(device: &str, fs: &Arc<Fs>, lender: Lender) -> Option<Self> {
        let journal = fs.journal().descriptor().map_or(Ok(0), journal_number);
        let bound = journal.and_then(|journal| bind(device, journal));
        let ((stage, told), fs) = (watch::channel(Stage::Mounted), Arc::clone(fs));
        let answer = move |asker| answer(asker, Arc::clone(&fs), lender.clone(), told.clone());
        let listening = bound.and_then(|listener| Responder::on(listener, answer));
        let warn =
            |error| log::warn!("umount will not be able to wait until all data is saved: {error}");
        Some(Self { stage, listening: listening.map_err(warn).ok()? })
    }

    /// Records that programs can no longer write, and that the final flush begins.
    pub(crate) fn begins(&self) {
        self.stage.send_replace(Stage::Ending);
    }

    /// Tells all waiting commands about any unsaved data, just before the process exits.
    pub(crate) async fn ends(self, trouble: Option<Trouble>) {
        self.stage.send_replace(Stage::Ended(trouble));
        drop(self.listening);
        if tokio::time::timeout(CLOSE_TIMEOUT, self.stage.closed()).await.is_err() {
            log::warn!("the umount command is not listening");
        }
    }
}

async fn answer(
    mut asker: tokio::net::UnixStream,
    fs: Arc<Fs>,
    lender: Lender,
    stage: watch::Receiver<Stage>,
) -> io::Result<()> {
    must_be_ours(asker.peer_cred()?.uid())?;
    let occasion = asker.read_u8().await?;
    let settled = async {
        if occasion == Occasion::Resume as u8 {
            lender.keep();
            return None;
        }
        if occasion == Occasion::Sync as u8 {
            if let Err(error) = fs.save_or_park().await {
                log::error!("sync(2) returns with changes unsaved: {error}");
            }
            return None;
        }
        if occasion == Occasion::Abort as u8 {
            return fs.prepare_for_abort().await;
        }
        if occasion == Occasion::Stop as u8 {
            // If no signal follows, this daemon answers as it does to `umount`.
            let mut stage = stage.clone();
            let ending = stage.wait_for(|stage| !matches!(stage, Stage::Mounted));
            drop(tokio::time::timeout(CLOSE_TIMEOUT, ending).await);
        }
        if occasion != Occasion::Suspend as u8 {
            return settle(&fs, stage).await;
        }
        let settled = tokio::time::timeout(SUSPEND_TIMEOUT, settle(&fs, stage)).await;
        tokio::join!(fs.suspend(), lender.release());
        let asleep = "some written data stays in memory until the machine wakes up";
        settled.unwrap_or_else(|_| Some(Trouble::Kept(asleep.to_owned())))
    };
    tokio::pin!(settled);
    // These waits have their own limits, and the caller must not miss the report of a loss.
    let is_limited = occasion == Occasion::Stop as u8 || occasion == Occasion::Abort as u8;
    let mut left = fs.unsaved();
    loop {
        if let Ok(trouble) = tokio::time::timeout(PROGRESS_INTERVAL, &mut settled).await {
            let line = match trouble {
                None => "\n".to_owned(),
                Some(Trouble::Kept(text)) => format!("{text}\n"),
                Some(Trouble::Lost(text)) => format!("!{text}\n"),
            };
            return asker.write_all(line.as_bytes()).await;
        }
        if std::mem::replace(&mut left, fs.unsaved()) != left || is_limited {
            asker.write_all(b".").await?;
        }
    }
}

/// Waits until all earlier writes are durable. Returns a description of any unsaved data.
async fn settle(fs: &Fs, stage: watch::Receiver<Stage>) -> Option<Trouble> {
    let synced = async {
        let synced = fs.commit_all().await;
        if matches!(*stage.borrow(), Stage::Mounted) {
            return synced.err().map(Trouble::refused);
        }
        // The mount is shutting down, and the result of its final flush is more accurate.
        std::future::pending().await
    };
    let mut ended = stage.clone();
    tokio::select! {
        trouble = synced => trouble,
        stage = ended.wait_for(|stage| matches!(stage, Stage::Ended(_))) => match stage.as_deref() {
            Ok(Stage::Ended(trouble)) => trouble.clone(),
            _ => Some(Trouble::Kept("the mount's process has ended; see its log".to_owned())),
        },
    }
}

/// The unmounting command's side of the protocol.
pub struct FlushWaiter(UnixStream);

impl FlushWaiter {
    /// Connects to the daemon of the filesystem with this device number.
    pub fn find(device: &str) -> io::Result<Self> {
        Self::newest(|socket| socket.device == device)
    }

    /// Connects to the daemon whose journal has this [number](journal_number).
    pub(super) fn of_journal(journal: u64) -> io::Result<Self> {
        Self::newest(|socket| socket.journal == journal)
    }

    /// Connects to the daemon with this process ID, even if no path leads to its mount any more.
    pub fn of_process(pid: u32) -> Option<Self> {
        Self::all().ok()?.into_iter().find(|daemon| daemon.pid().is_ok_and(|its| its == pid))
    }

    fn newest(is_wanted: impl Fn(&Socket) -> bool) -> io::Result<Self> {
        let mut wanted = sockets()?.into_iter().rev().filter(is_wanted);
        let newest = wanted.find_map(|socket| Self::connect(&socket.name).ok());
        newest.ok_or_else(|| io::Error::from(io::ErrorKind::ConnectionRefused))
    }

    fn connect(name: &str) -> io::Result<Self> {
        // A blocking connect would wait for ever at another user's socket whose backlog is full.
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let stream =
            UnixStream::from(socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?);
        connect(
            &stream,
            &SocketAddrUnix::new_abstract_name(format!("{PREFIX}{name}").as_bytes())?,
        )?;
        must_be_ours(socket_peercred(&stream)?.uid.as_raw())?;
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(PROGRESS_TIMEOUT))?;
        Ok(Self(stream))
    }

    /// Connects to the daemons of all mounts in our network namespace, wherever they are mounted.
    pub fn all() -> io::Result<Vec<Self>> {
        // A daemon that has exited, or that belongs to another user, holds none of our data.
        Ok(sockets()?.iter().filter_map(|socket| Self::connect(&socket.name).ok()).collect())
    }

    fn pid(&self) -> io::Result<u32> {
        Ok(socket_peercred(&self.0)?.pid.as_raw_nonzero().get().cast_unsigned())
    }

    /// Sends the question, and returns the daemon's process ID and the stream of its reply.
    pub(super) fn ask(mut self, occasion: Occasion) -> io::Result<(u32, UnixStream)> {
        self.0.write_all(&[occasion as u8])?;
        Ok((self.pid()?, self.0))
    }

    /// Waits until all written data is durable. Use [`is_loss`] to examine an error.
    pub fn until_safe(self, occasion: Occasion) -> anyhow::Result<()> {
        let unheard = "the mount's process exited unexpectedly: the latest writes may be lost";
        let (_, reply) = self.ask(occasion).context(unheard)?;
        let mut said = Vec::new();
        for byte in BufReader::new(reply).bytes() {
            match byte {
                Ok(b'\n') if said.is_empty() => return Ok(()),
                Ok(b'\n') => match said.strip_prefix(b"!") {
                    Some(loss) => bail!(Trouble::Lost(String::from_utf8_lossy(loss).into_owned())),
                    None => bail!("{}", String::from_utf8_lossy(&said)),
                },
                Ok(b'.') if said.is_empty() => {}
                Ok(byte) => said.push(byte),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    bail!(
                        "the cluster is not accepting the latest writes; the mount's process keeps trying"
                    )
                }
                Err(error) => return Err(error).context(unheard),
            }
        }
        bail!(unheard)
    }
}

/// Returns true if an error of [`FlushWaiter::until_safe`] means that data is lost, and not parked.
pub fn is_loss(error: &anyhow::Error) -> bool {
    matches!(error.downcast_ref(), Some(Trouble::Lost(_)))
}

/// Returns true if the device's newest daemon has died, and still has its socket open.
pub(super) fn is_daemon_stuck(device: &str) -> bool {
    let pid = FlushWaiter::find(device).and_then(|daemon| daemon.pid());
    pid.is_ok_and(|pid| Running::unready(pid).is_zombie())
}

/// Returns the number that a journal has in the names of its daemons' sockets.
pub(super) fn journal_number(journal: BorrowedFd<'_>) -> io::Result<u64> {
    Ok(rustix::fs::fstat(journal)?.st_ino)
}

/// A daemon's socket. A later generation sorts higher.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Socket {
    generation: u64,
    device: String,
    /// Zero if the daemon has no journal, or does not name it.
    journal: u64,
    /// The whole name, without [`PREFIX`].
    name: String,
}

impl Socket {
    fn parse(name: &str) -> Option<Self> {
        let (rest, journal) = name.split_once('/').unwrap_or((name, "0"));
        let (device, generation) = rest.split_once('+').unwrap_or((rest, "0"));
        let (generation, journal) = (generation.parse().ok()?, journal.parse().ok()?);
        Some(Self { generation, device: device.to_owned(), journal, name: name.to_owned() })
    }
}

/// Binds the newest socket of a device.
fn bind(device: &str, journal: u64) -> io::Result<UnixListener> {
    let newest = sockets()?.into_iter().rfind(|socket| socket.device == device);
    let generation = newest.map_or(0, |socket| socket.generation.saturating_add(1));
    UnixListener::bind_addr(&address(&format!("{device}+{generation}/{journal}"))?)
}

/// Returns the sockets of all daemons.
fn sockets() -> io::Result<BTreeSet<Socket>> {
    let (table, mark) = (std::fs::read("/proc/net/unix")?, format!(" @{PREFIX}"));
    let socket = |line: &str| Socket::parse(line.split_once(&mark)?.1);
    Ok(String::from_utf8_lossy(&table).lines().filter_map(socket).collect())
}

fn address(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(format!("{PREFIX}{name}"))
}

/// Requires the peer to run as our user, because any user can bind an abstract socket or connect to
/// it.
pub(super) fn must_be_ours(peer: u32) -> io::Result<()> {
    match peer == rustix::process::geteuid().as_raw() {
        true => Ok(()),
        false => Err(io::Error::from(io::ErrorKind::PermissionDenied)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_found(device: &str, listener: &UnixListener) -> bool {
        listener.set_nonblocking(true).expect("a socket");
        let _waiter = FlushWaiter::find(device).expect("a daemon listens");
        listener.accept().is_ok()
    }

    #[test]
    fn umount_reaches_the_newest_daemon_of_a_reused_device_number() {
        let device = &format!("test:{}", std::process::id());
        let first = UnixListener::bind_addr(&address(device).unwrap()).expect("as 0.4.0 names it");
        assert!(is_found(device, &first));
        let second = bind(device, 0).expect("the first daemon is still flushing");
        assert!(is_found(device, &second));
        drop(first);
        let third = bind(device, 0).expect("the second daemon is still flushing");
        assert!(is_found(device, &third));
        assert!(FlushWaiter::find(&format!("{device}0")).is_err(), "another device");
    }

    #[test]
    fn a_socket_that_accepts_nobody_does_not_block_the_search() {
        let device = &format!("full:{}", std::process::id());
        let (daemon, full) = (bind(device, 0).unwrap(), bind(device, 0).unwrap());
        rustix::net::listen(&full, 0).unwrap();
        let _waiting = FlushWaiter::find(device).expect("the backlog holds one");
        assert!(is_found(device, &daemon));
    }
}
