//! The socket pair between a daemon and its keeper. It carries the mount's descriptors to the
//! process that is started, and tells each process when the other has died.

use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::sync::{Arc, Weak};
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::sockopt::socket_peercred;

use super::background::reap;
use super::channel::{receive_byte, send_bytes};
use okapifs_agent::processes::{Running, in_own_session};
use okapifs_client::Fs;
use okapifs_client::journal::Journal;
use okapifs_fuse::Connection;

/// The running binary, even if the file at its path has been replaced.
pub(super) const THIS_PROGRAM: &str = "/proc/self/exe";

/// A process with a stuck thread keeps its socket open, so its state is checked this often.
const CHECK_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 500_000_000 };
const SENTINEL_TIMEOUT: Timespec = Timespec { tv_sec: 5, tv_nsec: 0 };
/// The shortest time between the starts of two keepers.
const REPLACEMENT_INTERVAL: Duration = Duration::from_millis(200);

/// The descriptors that both processes hold.
pub(super) struct Descriptors {
    pub(super) connection: Connection,
    /// `None` for a mount that cannot survive its daemon.
    pub(super) state: Option<State>,
}

pub(super) struct State {
    pub(super) device: OwnedFd,
    pub(super) journal: OwnedFd,
    pub(super) run_lock: OwnedFd,
    /// A keeper gets this too if it starts during the handover.
    pending: Weak<Pending>,
}

/// A handover whose predecessor may or may not give the mount up. The successor and its keeper each
/// learn the outcome from this, so it does not depend on the successor's survival.
pub(super) struct Pending {
    predecessor: Partner,
    /// The predecessor's journal.
    journal: OwnedFd,
}

/// The process at the other end.
pub(super) struct Partner {
    process: Running,
    socket: UnixStream,
}

/// The daemon's handle on its keeper, which it replaces whenever it dies. That continues when this
/// value is dropped.
pub(super) struct Lifeline {
    /// `None` once it is dismissed.
    keeper: Arc<Mutex<Option<Running>>>,
    kit: Arc<Descriptors>,
    /// The socket to the first keeper.
    first: UnixStream,
}

impl Descriptors {
    pub(super) fn state(&self) -> io::Result<&State> {
        self.state.as_ref().ok_or_else(|| io::Error::other("the keeper has sent no journal"))
    }

    pub(super) fn new(
        fs: &Fs,
        (device, connection): (OwnedFd, Connection),
        pending: Weak<Pending>,
    ) -> io::Result<Self> {
        let Some(journal) = fs.journal().descriptor() else {
            return Ok(Self { connection, state: None });
        };
        let (journal, run_lock) = (journal.try_clone_to_owned()?, fs.share_run_lock()?);
        Ok(Self { connection, state: Some(State { device, journal, run_lock, pending }) })
    }
}

impl Pending {
    /// `channel` is the successor's end, on which only the last message is still to come.
    pub(super) fn new(channel: OwnedFd, journal: OwnedFd) -> io::Result<Self> {
        Ok(Self { predecessor: Partner::creator_of(channel)?, journal })
    }

    /// Waits for the predecessor's decision, and returns true if it has given the mount to this
    /// process. The result is valid only until the successor reads the last message.
    pub(super) fn is_given_to(&self, pid: u32) -> io::Result<bool> {
        loop {
            let is_final = self.predecessor.hangs_up_soon();
            let is_given = Journal::is_given_to(&self.journal, pid)?;
            if is_given || is_final {
                return Ok(is_given);
            }
        }
    }

    /// A dead daemon's socket stays open while one of its threads waits for the mount to be served.
    pub(super) async fn until_predecessor_dies(&self) {
        while self.predecessor.process.is_alive() {
            tokio::time::sleep(CHECK_INTERVAL.try_into().expect("it is positive")).await;
        }
    }
}

impl Partner {
    pub(super) fn start(command: &mut Command, kit: &Descriptors) -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        let state = kit.state.iter().flat_map(|it| [&it.device, &it.journal, &it.run_lock]);
        let mut all = vec![kit.connection.as_fd()];
        all.extend(state.map(AsFd::as_fd));
        let pending = kit.state.as_ref().and_then(|state| state.pending.upgrade());
        if let Some(pending) = &pending {
            all.extend([pending.predecessor.socket.as_fd(), pending.journal.as_fd()]);
        }
        send_bytes(&socket, &[0], &all)?;
        in_own_session(command);
        let child = command.stdin(OwnedFd::from(theirs)).stdout(Stdio::null()).spawn();
        // The command's copy of the other end would hide the child's death.
        command.stdin(Stdio::null());
        let child = child?;
        let process = Running::unready(child.id());
        reap(child);
        Ok(Self { process, socket })
    }

    /// Returns the process that has [started](Self::start) this one.
    pub(super) fn parent() -> io::Result<(Self, Descriptors, Option<Pending>)> {
        // The process would otherwise be named after `THIS_PROGRAM`.
        rustix::thread::set_name(c"okapifs")?;
        let parent = Self::creator_of(io::stdin().as_fd().try_clone_to_owned()?)?;
        let mut all = receive_byte(&parent.socket)?.1.into_iter();
        let connection = all.next().ok_or(io::ErrorKind::InvalidData)?.into();
        let state = |[device, journal, run_lock]: [OwnedFd; 3]| State {
            device,
            journal,
            run_lock,
            pending: Weak::new(),
        };
        let state = Vec::from_iter(all.by_ref().take(3)).try_into().ok().map(state);
        let pending =
            all.next().zip(all.next()).map(|(channel, journal)| Pending::new(channel, journal));
        Ok((parent, Descriptors { connection, state }, pending.transpose()?))
    }

    fn creator_of(socket: OwnedFd) -> io::Result<Self> {
        let pid = socket_peercred(&socket)?.pid.as_raw_nonzero().get().cast_unsigned();
        Ok(Self { process: Running::unready(pid), socket: socket.into() })
    }

    /// Returns a function that ends the partner's [`Lifeline::wait_for_sentinel`].
    pub(super) fn notifier(&self) -> io::Result<impl FnOnce() + Send + use<>> {
        let socket = self.socket.try_clone()?;
        // The write fails only if the partner has died.
        Ok(move || drop((&socket).write_all(&[0])))
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.pid
    }

    pub(super) fn wait_for_death(&self) {
        while !self.hangs_up_soon() {}
    }

    /// Returns true if the process is dead, or closes its end within [`CHECK_INTERVAL`].
    fn hangs_up_soon(&self) -> bool {
        let mut closed = [PollFd::new(&self.socket, PollFlags::RDHUP)];
        self.process.is_zombie() || poll(&mut closed, Some(&CHECK_INTERVAL)) == Ok(1)
    }
}

impl Lifeline {
    /// Watches the keeper that has started this daemon, or else starts one with `command`.
    pub(super) fn new(
        keeper: Option<Partner>,
        command: impl Fn() -> Command + Send + 'static,
        kit: Descriptors,
    ) -> io::Result<Self> {
        let mut partner = keeper.map_or_else(|| Partner::start(&mut command(), &kit), Ok)?;
        let (keeper, kit) = (Arc::new(Mutex::new(Some(partner.process.clone()))), Arc::new(kit));
        let first = partner.socket.try_clone()?;
        let kept = Self { keeper: Arc::clone(&keeper), kit: Arc::clone(&kit), first };
        thread::Builder::new().name("keeper".to_owned()).spawn(move || {
            loop {
                partner.wait_for_death();
                {
                    let Some(current) = &mut *keeper.lock() else { return };
                    log::warn!("the mount's keeper has died: starting a new one");
                    match Partner::start(&mut command(), &kit) {
                        Ok(next) => (*current, partner) = (next.process.clone(), next),
                        Err(error) => log::error!("the keeper cannot be started: {error}"),
                    }
                }
                thread::sleep(REPLACEMENT_INTERVAL);
            }
        })?;
        Ok(kept)
    }

    /// Waits until sync(2) reaches the mount, or the keeper has found that it cannot.
    pub(super) fn wait_for_sentinel(&self) -> io::Result<()> {
        let mut told = [PollFd::new(&self.first, PollFlags::IN)];
        Ok(rustix::io::retry_on_intr(|| poll(&mut told, Some(&SENTINEL_TIMEOUT))).map(drop)?)
    }

    pub(super) fn connection(&self) -> &Connection {
        &self.kit.connection
    }

    /// Ends the keeper, and waits until it holds no lock.
    pub(super) fn dismiss(&self) -> io::Result<()> {
        let keeper = self.keeper.lock().take();
        keeper.map_or(Ok(()), |keeper| keeper.stop(Duration::ZERO).map(drop))
    }
}
