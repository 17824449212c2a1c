//! Starts, identifies, waits for and stops processes.
//!
//! A PID alone does not identify a process, because it may have been reused. So a running process
//! writes a **run file** with its PID *and* its start time (in clock ticks since boot, from
//! `/proc`). It is the same process only if both match. The file is renamed into place when the
//! process is ready and no earlier, so waiting for readiness means waiting for the file. A clean
//! exit removes the file, so a leftover file means that the process died.
//!
//! That leaves the time between the creation of a process and its readiness, during which its
//! parent may die. So each process holds a lock ([`BirthLock`]) on its **birth file** from the
//! moment it is created. While the lock is held, the process is alive and no second instance can be
//! started. The birth file contains the PID, followed by the word `ended` after a clean exit.
//! [`Launch::find`] combines both files.
//!
//! Each process leads its own session. Ctrl-C at the terminal therefore reaches only the command
//! that was typed, which then stops the other processes in order.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use super::logs::last_line;
use okapifs_runtime::system::files::remove_if_exists;
use okapifs_runtime::system::lock::{BirthLock, LockError, PID_BYTES_MAX, RunLock};
use okapifs_runtime::system::proc;
use procfs::process::Stat;
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};

/// The polling interval while waiting for a process to change state.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The suffix of a run file.
const RUN: &str = ".json";
/// The suffix of a birth file.
const BIRTH: &str = ".birth";
/// The last word of a birth file whose process has exited on request.
const ENDED: &str = "ended";

/// How to start a process.
#[derive(Clone, Debug)]
pub struct Launch {
    /// The process's name, which also names its files.
    pub name: String,
    pub program: PathBuf,
    /// Its arguments; `--ready FILE --start N` follow them.
    pub arguments: Vec<OsString>,
    /// The directory of its run file and birth file.
    pub run_dir: PathBuf,
    /// The file to which its standard output and error are appended.
    pub log_file: PathBuf,
}

/// The content of a run file.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Running {
    /// Its process id.
    pub pid: u32,
    /// When it started, in clock ticks since the machine booted.
    pub started: u64,
    /// The `host:port` that it serves on, or a mount's mountpoint. Empty until the process is
    /// ready.
    pub address: String,
    /// The start number that its agent assigned; 0 without an agent.
    pub start: u64,
}

/// Why a process did not become ready.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// An instance is already running.
    #[error("{name} cannot be started: {error}")]
    Runs {
        /// The unit.
        name: String,
        /// Names the holder of the lock.
        error: LockError,
    },
    /// The program could not be run, or its log could not be opened.
    #[error("{name} cannot be started: {source}")]
    Spawn {
        /// The unit.
        name: String,
        source: io::Error,
    },
    /// The process ended before it was ready.
    #[error("{name} did not start: {reason}")]
    Died {
        /// The unit.
        name: String,
        /// The last line of its log.
        reason: String,
    },
    /// The process is still not ready.
    #[error("{name} is not ready after {} s; see {log}", .after.as_secs())]
    TimedOut {
        /// The unit.
        name: String,
        /// The timeout that expired.
        after: Duration,
        log: PathBuf,
    },
}

/// How a process ended after it was asked to stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stopped {
    /// The process had already exited.
    WasDead,
    /// The process exited cleanly.
    Cleanly,
    /// The process was killed, because it did not exit in time.
    Killed,
}

impl Running {
    /// Describes this process, with its address and start number.
    ///
    /// # Errors
    ///
    /// If `/proc` is not mounted.
    pub(crate) fn this_process(address: String, start: u64) -> io::Result<Self> {
        let pid = std::process::id();
        let started = start_time(pid)
            .ok_or_else(|| io::Error::other("/proc/self/stat cannot be read; mount /proc"))?;
        Ok(Self { pid, started, address, start })
    }

    /// Describes a process of which only the PID is known. If it is already dead, the result never
    /// matches a live process, because none started at tick 0.
    pub fn unready(pid: u32) -> Self {
        let started = start_time(pid).unwrap_or(0);
        Self { pid, started, address: String::new(), start: 0 }
    }

    /// Reads a run file. Returns `None` if it is missing or malformed.
    pub fn read(path: &Path) -> Option<Self> {
        serde_json::from_slice(&fs::read(path).ok()?).ok()
    }

    /// Writes a run file atomically.
    pub(crate) fn write(&self, path: &Path) -> io::Result<()> {
        let unfinished = path.with_extension("new");
        let mut file = File::create(&unfinished)?;
        serde_json::to_writer(&mut file, self)?;
        file.write_all(b"\n")?;
        drop(file);
        fs::rename(unfinished, path)
    }

    /// Returns true if the process is still running. A zombie counts as dead.
    pub fn is_alive(&self) -> bool {
        start_time(self.pid) == Some(self.started)
    }

    /// Returns true if the process is running and not exiting. A killed process keeps its locks and
    /// ports while the kernel frees its memory, so this waits up to 10 s for such a process to end.
    pub fn goes_on(&self) -> bool {
        let is_ending = live_stat(self.pid).is_some_and(|stat| proc::is_exiting(&stat));
        self.is_alive() && !(is_ending && self.wait_dead(Duration::from_secs(10)))
    }

    /// Returns true if its main thread has certainly exited. Other threads may be stuck in the
    /// kernel.
    pub fn is_zombie(&self) -> bool {
        proc::stat(&proc::dir(self.pid)).is_some_and(|stat| proc::is_dead(&stat))
    }

    /// Returns true if the process is alive but stopped (SIGSTOP).
    pub(crate) fn is_stopped(&self) -> bool {
        self.is_alive() && live_stat(self.pid).is_some_and(|stat| matches!(stat.state, 'T' | 't'))
    }

    /// Returns the total CPU time of its threads, and the total time that they waited for a CPU.
    /// Both are zero if the kernel does not record them.
    pub(crate) fn had_and_awaited_processor(&self) -> (Duration, Duration) {
        let times = proc::threads(self.pid).into_iter().flatten().filter_map(|thread| {
            let told = fs::read_to_string(thread.join("schedstat")).ok()?;
            let mut times = told.split_whitespace().map_while(|time| time.parse::<u64>().ok());
            Some((times.next()?, times.next()?))
        });
        let (had, awaited) = times.fold((0, 0), |sum, time| (sum.0 + time.0, sum.1 + time.1));
        (Duration::from_nanos(had), Duration::from_nanos(awaited))
    }

    /// Sends SIGTERM, waits up to `grace`, then kills the process.
    pub fn stop(&self, grace: Duration) -> io::Result<Stopped> {
        if !self.is_alive() {
            return Ok(Stopped::WasDead);
        }
        self.signal(Signal::TERM)?;
        // A stopped process would not handle SIGTERM.
        self.signal(Signal::CONT)?;
        if self.wait_dead(grace) {
            return Ok(Stopped::Cleanly);
        }
        self.signal(Signal::KILL)?;
        self.wait_dead(Duration::from_secs(5));
        Ok(Stopped::Killed)
    }

    /// Returns true if the process was started from this path, and the binary there has since been
    /// replaced.
    pub fn is_outdated(&self, program: &Path) -> bool {
        let file = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
        let proc = proc::dir(self.pid);
        let began = fs::read(proc.join("cmdline")).unwrap_or_default();
        let path = began.split(|byte| *byte == 0).next().unwrap_or_default();
        let runs = file(&proc.join("exe"));
        path == program.as_os_str().as_bytes()
            && matches!((runs, file(program)), (Ok(runs), Ok(lies)) if runs != lies)
    }

    /// Sends a signal, if it is still the same process.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        if !self.is_alive() {
            return Ok(());
        }
        match kill_process(pid(self.pid)?, signal) {
            Err(Errno::SRCH) => Ok(()),
            sent => Ok(sent?),
        }
    }

    fn wait_dead(&self, at_most: Duration) -> bool {
        let since = Instant::now();
        while self.is_alive() {
            if since.elapsed() > at_most {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        true
    }
}

impl Launch {
    /// Returns the path of the run file.
    pub(crate) fn run_file(&self) -> PathBuf {
        run_file(&self.run_dir, &self.name)
    }

    /// Returns the running process, no matter what started it, and whether it is ready. A process
    /// that is not ready has no address.
    pub(crate) fn find(&self) -> Option<(Running, bool)> {
        find(&self.run_dir, &self.name)
    }

    /// Returns true if the last process with this name has exited on request.
    pub(super) fn has_ended_cleanly(&self) -> bool {
        let birth = fs::read_to_string(birth_file(&self.run_dir, &self.name)).unwrap_or_default();
        birth.trim_end().ends_with(ENDED)
    }

    /// Starts the process with this start number. It is not ready yet: see [`ready`].
    pub fn start(&self, start: u64) -> Result<Child, StartError> {
        let lock = BirthLock::take(&birth_file(&self.run_dir, &self.name))
            .map_err(|error| StartError::Runs { name: self.name.clone(), error })?;
        self.spawn(start, &lock)
            .map_err(|source| StartError::Spawn { name: self.name.clone(), source })
    }

    fn spawn(&self, start: u64, lock: &BirthLock) -> io::Result<Child> {
        let run_file = self.run_file();
        remove_if_exists(&run_file)?;
        let log = File::options().create(true).append(true).open(&self.log_file)?;
        let mut command = Command::new(&self.program);
        command.args(&self.arguments).arg("--ready").arg(run_file);
        command.arg("--start").arg(start.to_string());
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // The process outlives its parent. It must not keep the parent's working directory busy, or
        // notify the service manager in its parent's name.
        command.current_dir("/").env_remove("NOTIFY_SOCKET");
        in_own_session(&mut command);
        spawn_with(&mut command, lock)
    }

    /// Returns the last line of the log, which usually explains why the process died.
    pub(crate) fn last_words(&self) -> String {
        last_line(&self.log_file).unwrap_or_else(|| "it said nothing".to_owned())
    }

    /// Waits until a child that was just started has written its run file.
    ///
    /// # Errors
    ///
    /// [`StartError::Died`] with the last line of its log, or [`StartError::TimedOut`], in which
    /// case the child is killed.
    pub async fn ready(&self, child: &mut Child, at_most: Duration) -> Result<Running, StartError> {
        let since = Instant::now();
        loop {
            if !matches!(child.try_wait(), Ok(None)) {
                return Err(StartError::Died {
                    name: self.name.clone(),
                    reason: self.last_words(),
                });
            }
            let running = Running::read(&self.run_file());
            if let Some(running) = running.filter(|running| running.pid == child.id()) {
                return Ok(running);
            }
            if since.elapsed() > at_most {
                if let Err(error) = child.kill().and_then(|()| child.wait().map(drop)) {
                    log::warn!("{} cannot be killed: {error}", self.name);
                }
                return Err(StartError::TimedOut {
                    name: self.name.clone(),
                    after: at_most,
                    log: self.log_file.clone(),
                });
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}

/// The renamed files of a process that hands its name to a successor. Dropping this value restores
/// the original names, unless [`stay`](Self::stay) was called.
#[derive(Debug)]
pub struct RenamedFiles {
    run_dir: PathBuf,
    name: String,
    /// The new name. It contains a `~`, which no unit name does.
    other: String,
    stays: bool,
}

impl RenamedFiles {
    /// Renames the files of this process, given its run file. The process keeps its lock on the
    /// renamed birth file.
    ///
    /// # Errors
    ///
    /// If the files cannot be renamed. They then keep their original names.
    pub fn step(run_file: &Path) -> io::Result<Self> {
        Self::put(run_file, std::process::id())
    }

    /// Like [`Self::step`], for the process with this PID.
    ///
    /// # Errors
    ///
    /// If the files cannot be renamed. They then keep their original names.
    pub(super) fn put(run_file: &Path, pid: u32) -> io::Result<Self> {
        let (run_dir, name) = split(run_file)?;
        let other = aside_name(name, pid);
        // From here on, a failure undoes the renames.
        let aside = Self { run_dir: run_dir.into(), name: name.to_owned(), other, stays: false };
        fs::rename(birth_file(run_dir, name), birth_file(run_dir, &aside.other))?;
        fs::rename(run_file, self::run_file(run_dir, &aside.other))?;
        Ok(aside)
    }

    /// Returns the renamed files of a dead process, if it has left any.
    pub fn find(run_file: &Path, pid: u32) -> Option<Self> {
        let (run_dir, name) = split(run_file).ok()?;
        let other = aside_name(name, pid);
        birth_file(run_dir, &other).exists().then(|| Self {
            run_dir: run_dir.into(),
            name: name.to_owned(),
            other,
            stays: true,
        })
    }

    /// Starts the successor, which holds the birth lock of the original name from its creation.
    ///
    /// # Errors
    ///
    /// If another process took the lock first, or if the command cannot be run.
    pub fn have_born(&self, command: &mut Command) -> io::Result<Child> {
        let lock =
            BirthLock::take(&birth_file(&self.run_dir, &self.name)).map_err(io::Error::other)?;
        spawn_with(command, &lock)
    }

    /// Leaves the original name to the successor permanently.
    pub fn stay(&mut self) {
        self.stays = true;
    }

    /// Removes the files when this process exits cleanly.
    pub fn remove(self) -> io::Result<()> {
        remove_all(&self.run_dir, &self.other)
    }

    pub fn take_back(&self) -> io::Result<()> {
        let (run_dir, other) = (&self.run_dir, &self.other);
        fs::rename(birth_file(run_dir, other), birth_file(run_dir, &self.name))?;
        fs::rename(run_file(run_dir, other), run_file(run_dir, &self.name))
    }
}

impl Drop for RenamedFiles {
    fn drop(&mut self) {
        if self.stays {
            return;
        }
        if let Err(error) = self.take_back() {
            log::warn!("{} has not got all of its files back: {error}", self.name);
        }
    }
}

/// Removes the renamed files that a replaced process left behind.
pub(super) fn forget_aside(run_dir: &Path, name: &str, pid: u32) {
    if let Err(error) = remove_all(run_dir, &aside_name(name, pid)) {
        log::debug!("the files of process {pid} were not removed: {error}");
    }
}

fn remove_all(run_dir: &Path, name: &str) -> io::Result<()> {
    for path in [run_file(run_dir, name), birth_file(run_dir, name)] {
        remove_if_exists(&path)?;
    }
    Ok(())
}

/// Returns the directory of a run file, and the name of its process.
fn split(run_file: &Path) -> io::Result<(&Path, &str)> {
    let name = run_file.file_name().and_then(|name| name.to_str()?.strip_suffix(RUN));
    run_file
        .parent()
        .zip(name)
        .ok_or_else(|| io::Error::other(format!("{} is not a run file", run_file.display())))
}

/// Records that this process has inherited the birth lock of a dead one.
pub fn pass_birth_lock(run_file: &Path, pid: u32) -> io::Result<()> {
    let (run_dir, name) = split(run_file)?;
    write_birth(&birth_file(run_dir, name), pid, "")
}

/// Records this process's clean exit, unless its name now belongs to another process.
pub(super) fn record_exit(run_file: &Path) -> io::Result<()> {
    let (run_dir, name) = split(run_file)?;
    let (path, pid) = (birth_file(run_dir, name), std::process::id());
    if BirthLock::holder(&path) == Some(pid) { write_birth(&path, pid, ENDED) } else { Ok(()) }
}

/// Overwrites a birth file in place, which works in a full directory too. The `state` begins beyond
/// the bytes from which any release reads the PID.
fn write_birth(path: &Path, pid: u32, state: &str) -> io::Result<()> {
    let text = format!("{pid:<0$}{state:<1$}\n", PID_BYTES_MAX as usize, ENDED.len());
    File::options().write(true).open(path)?.write_all(text.as_bytes())
}

/// Returns true while a mount's keeper holds the birth lock, and its new daemon is not ready.
pub fn is_restarting(run_dir: &Path, name: &str) -> bool {
    !RunLock::is_free(&birth_file(run_dir, name)) && !matches!(find(run_dir, name), Some((_, true)))
}

fn aside_name(name: &str, pid: u32) -> String {
    format!("{name}~{pid}")
}

/// Spawns `command` so that it holds the lock from its creation.
fn spawn_with(command: &mut Command, lock: &BirthLock) -> io::Result<Child> {
    let descriptor = lock.descriptor();
    // SAFETY: only async-signal-safe functions are called between fork and exec. The descriptor is
    // open, because `lock` is borrowed until the child runs.
    unsafe { command.pre_exec(move || BirthLock::hand_over(descriptor)) };
    command.spawn()
}

/// Returns the running process with this name, and whether it is ready; see [`Launch::find`].
pub fn find(run_dir: &Path, name: &str) -> Option<(Running, bool)> {
    holder(&birth_file(run_dir, name), &run_file(run_dir, name))
}

/// Returns the process that holds the lock, and whether its run file shows that it is ready. A run
/// file from before a reboot could match an unrelated process; the lock cannot.
pub fn holder(lock: &Path, run_file: &Path) -> Option<(Running, bool)> {
    let unready = Running::unready(BirthLock::holder(lock)?);
    let ready = Running::read(run_file)
        .filter(|ready| (ready.pid, ready.started) == (unready.pid, unready.started));
    let is_ready = ready.is_some();
    Some((ready.unwrap_or(unready), is_ready)).filter(|(running, _)| running.is_alive())
}

/// Returns the names of all processes that have files in this directory, alive or not.
pub fn names(run_dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(run_dir).into_iter().flatten().flatten();
    let mut names: Vec<String> = entries
        .filter_map(|entry| {
            let file = entry.file_name().into_string().ok()?;
            let name = file.strip_suffix(RUN).or_else(|| file.strip_suffix(BIRTH))?;
            Some(name.to_owned())
        })
        .collect();
    names.sort();
    names.dedup();
    names
}

/// Returns the path of a process's run file.
pub fn run_file(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join(format!("{name}{RUN}"))
}

fn birth_file(run_dir: &Path, name: &str) -> PathBuf {
    run_dir.join(format!("{name}{BIRTH}"))
}

/// Lets `command` lead a session of its own, out of reach of the terminal's signals.
pub fn in_own_session(command: &mut Command) {
    // SAFETY: between fork and exec only setsid(2) is called, which is async-signal-safe; a new
    // child never leads a process group, so it cannot fail.
    unsafe {
        command.pre_exec(|| {
            leave_session();
            Ok(())
        });
    }
}

/// Starts a new session for this process, unless it is already a process group leader.
pub fn leave_session() {
    rustix::process::setsid().ok();
}

pub(crate) fn pid(number: u32) -> io::Result<Pid> {
    Ok(number.try_into().ok().and_then(Pid::from_raw).ok_or(Errno::INVAL)?)
}

/// Returns the start time of a live process, in clock ticks since boot.
fn start_time(pid: u32) -> Option<u64> {
    live_stat(pid).map(|stat| stat.starttime)
}

fn live_stat(pid: u32) -> Option<Stat> {
    proc::stat(&proc::dir(pid)).filter(|stat| !proc::is_dead(stat))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(10);

    fn shell(dir: &Path, script: &str) -> Launch {
        Launch {
            name: "server-1".to_owned(),
            program: "/bin/sh".into(),
            arguments: vec!["-c".into(), script.into(), "sh".into()],
            run_dir: dir.to_owned(),
            log_file: dir.join("server-1.log"),
        }
    }

    /// A process that writes the run file that it is given, and then sleeps.
    const READY: &str = r#"read -r stat < /proc/$$/stat; rest=${stat##*)}
        echo "{\"pid\":$$,\"started\":$(echo $rest | cut -d ' ' -f 20),\"address\":\"a\",\"start\":$4}" > $2.new
        mv $2.new $2; exec sleep 60"#;

    #[test]
    fn a_process_is_recognised_and_another_with_its_id_is_not() {
        let this = Running::this_process("here".to_owned(), 1).expect("/proc");
        assert!(this.is_alive() && !this.is_stopped());
        let other = Running { started: this.started + 1, ..this };
        assert!(!other.is_alive());
        assert_eq!(other.stop(Duration::ZERO).expect("nothing to signal"), Stopped::WasDead);
    }

    #[test]
    fn processes_that_share_a_cpu_accumulate_wait_time() {
        let many = std::thread::available_parallelism().expect("known").get() + 1;
        // Each process exits by itself, in case this test is aborted.
        let busy = "i=0; while [ $i -lt 20000000 ]; do i=$((i+1)); done";
        let spawn = |_| Command::new("sh").args(["-c", busy]).spawn().expect("sh");
        let mut children: Vec<Child> = (0..many).map(spawn).collect();
        let all: Vec<Running> = children.iter().map(|child| Running::unready(child.id())).collect();
        let since = Instant::now();
        let waited = || all.iter().map(|one| one.had_and_awaited_processor().1).sum::<Duration>();
        while waited() < Duration::from_millis(100) && since.elapsed() < TIMEOUT {
            std::thread::sleep(POLL_INTERVAL);
        }
        let waited = waited();
        for child in &mut children {
            child.kill().expect("ours");
            child.wait().expect("ours");
        }
        assert!(waited >= Duration::from_millis(100), "{waited:?}");
    }

    #[tokio::test]
    async fn a_process_that_dies_says_why() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let launch = shell(dir.path(), "echo first; echo the port is taken >&2; exit 1");
        let mut child = launch.start(1).expect("sh");
        let error = launch.ready(&mut child, TIMEOUT).await.expect_err("it ends");
        assert_eq!(error.to_string(), "server-1 did not start: the port is taken");
        assert_eq!(launch.find(), None);
    }

    #[tokio::test]
    async fn a_process_is_ready_when_it_says_so_and_stops_when_told() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let launch = shell(dir.path(), READY);
        let mut child = launch.start(7).expect("sh");
        let running = launch.ready(&mut child, TIMEOUT).await.expect("ready");
        assert!(running.is_alive());
        assert_eq!((running.address.as_str(), running.start), ("a", 7));
        assert_eq!(launch.find(), Some((running.clone(), true)));
        let stopped = running.stop(TIMEOUT).expect("ours");
        assert_eq!(stopped, Stopped::Cleanly);
        assert!(!running.is_alive(), "although it was not waited for yet");
        child.wait().expect("our child");
    }

    #[tokio::test]
    async fn a_process_that_is_not_ready_is_found_and_keeps_a_second_one_out() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let launch = shell(dir.path(), "exec sleep 60");
        let mut child = launch.start(1).expect("sh");
        let (found, is_ready) = launch.find().expect("it runs");
        assert_eq!((found.pid, is_ready), (child.id(), false));
        assert_eq!(names(dir.path()), ["server-1"]);
        let error = launch.start(2).expect_err("there is one").to_string();
        assert!(error.contains(&format!("process {}", child.id())), "{error}");
        found.signal(Signal::STOP).expect("ours");
        while !found.is_stopped() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        found.signal(Signal::KILL).expect("ours");
        child.wait().expect("our child");
        assert_eq!(launch.find(), None);
        launch.start(2).expect("free").kill().expect("ours");
    }
}
