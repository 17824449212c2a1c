//! Unix sockets through which the processes of one machine query each other. They are named
//! `PID.KIND` and are in the directory of the run files. A mount also has an abstract socket, which
//! `umount` finds without knowing that directory (`mount::flush_status`).

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{FutureExt, TryFutureExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

use super::files::remove_if_exists;
use crate::task;

/// The kinds of query that a process can answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Question {
    /// A check that the process is alive.
    Alive,
    /// The process's metrics, in the Prometheus format.
    Metrics,
    /// A link for a browser.
    Link,
    /// A mount's root, and the translation of encrypted names.
    Names,
}

/// A caller that does not read the answer within this time is assumed to have given up.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Answers one kind of question on a socket until it is dropped.
#[derive(Debug)]
pub struct Responder {
    /// `None` for an abstract socket.
    socket: Option<PathBuf>,
    task: tokio::task::JoinHandle<()>,
}

impl Responder {
    /// Starts answering `question` on this process's socket in `run_dir`. Must run in a tokio
    /// runtime.
    ///
    /// # Errors
    ///
    /// Fails if the socket cannot be created. The message includes its path.
    pub fn start(
        run_dir: &Path,
        question: Question,
        answer: impl Fn() -> Vec<u8> + Send + 'static,
    ) -> io::Result<Self> {
        Self::converse(run_dir, question, move |mut asker| {
            let answer = answer();
            async move { asker.write_all(&answer).await }
        })
    }

    /// Like `start`, but `answer` gets the connection, so that it can check the caller and read a
    /// request.
    pub fn converse<F: Future<Output = io::Result<()>> + Send + 'static>(
        run_dir: &Path,
        question: Question,
        answer: impl Fn(UnixStream) -> F + Send + 'static,
    ) -> io::Result<Self> {
        let pid = std::process::id();
        let socket = run_dir.join(name(pid, question));
        let named = |error: io::Error| {
            io::Error::new(error.kind(), format!("{} cannot be created: {error}", socket.display()))
        };
        remove_if_exists(&socket)?;
        let bind = |dir| std::os::unix::net::UnixListener::bind(short(&dir, pid, question));
        let in_time =
            move |asker| tokio::time::timeout(FETCH_TIMEOUT, answer(asker)).map(|sent| sent?);
        let mut responder = Self::on(File::open(run_dir).and_then(bind).map_err(named)?, in_time)?;
        responder.socket = Some(socket);
        Ok(responder)
    }

    /// Answers each connection to `listener` in a task of its own, without a time limit.
    pub fn on<F: Future<Output = io::Result<()>> + Send + 'static>(
        listener: std::os::unix::net::UnixListener,
        answer: impl Fn(UnixStream) -> F + Send + 'static,
    ) -> io::Result<Self> {
        listener.set_nonblocking(true)?;
        let task = task::spawn(answer_all(UnixListener::from_std(listener)?, answer));
        Ok(Self { socket: None, task })
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.task.abort();
        self.socket.iter().for_each(|socket| forget_path(socket));
    }
}

async fn answer_all<F: Future<Output = io::Result<()>> + Send + 'static>(
    listener: UnixListener,
    answer: impl Fn(UnixStream) -> F,
) {
    let failed = |error: io::Error| log::debug!("a local process was not answered: {error}");
    loop {
        match listener.accept().await {
            Ok((asker, _)) => drop(task::spawn(answer(asker).unwrap_or_else(failed))),
            Err(error) => {
                failed(error);
                // Without free descriptors, the next attempt would fail at once too.
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}

/// Queries a process, and returns its complete answer.
pub async fn ask(run_dir: &Path, pid: u32, question: Question) -> io::Result<Vec<u8>> {
    let mut stream = connect(run_dir, pid, question).await?;
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).await?;
    Ok(answer)
}

pub async fn connect(run_dir: &Path, pid: u32, question: Question) -> io::Result<UnixStream> {
    let dir = File::open(run_dir)?;
    UnixStream::connect(short(&dir, pid, question)).await
}

/// Returns the IDs of the processes that have a socket for `question` in `run_dir`, including any
/// that died without removing it. The process that started last comes first.
pub fn answering(run_dir: &Path, question: Question) -> Vec<u32> {
    let entries = std::fs::read_dir(run_dir).into_iter().flatten().flatten();
    let pid = |entry: std::fs::DirEntry| {
        let found = entry.file_name().into_string().ok()?;
        let pid = found.split('.').next()?.parse().ok()?;
        (found == name(pid, question)).then_some(pid)
    };
    let made = |entry: &std::fs::DirEntry| entry.metadata().and_then(|found| found.modified()).ok();
    let mut found: Vec<_> = entries.filter_map(|entry| Some((made(&entry), pid(entry)?))).collect();
    found.sort_unstable();
    found.into_iter().rev().map(|(_, pid)| pid).collect()
}

/// Removes the sockets of a dead process.
pub fn forget(run_dir: &Path, pid: u32) {
    for question in [Question::Alive, Question::Metrics, Question::Link, Question::Names] {
        forget_path(&run_dir.join(name(pid, question)));
    }
}

fn forget_path(socket: &Path) {
    if let Err(error) = remove_if_exists(socket) {
        log::debug!("{error}");
    }
}

/// Returns a short path to a socket through the directory's descriptor. Socket paths are limited to
/// 107 bytes, and the path of a run directory may be long.
fn short(dir: &File, pid: u32, question: Question) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}/{}", dir.as_raw_fd(), name(pid, question)))
}

fn name(pid: u32, question: Question) -> String {
    match question {
        Question::Alive => format!("{pid}.sock"),
        Question::Metrics => format!("{pid}.metrics"),
        Question::Link => format!("{pid}.link"),
        Question::Names => format!("{pid}.names"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_question_has_its_answer() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let figures = Responder::start(dir.path(), Question::Metrics, || vec![b'7'; 1 << 20]);
        let figures = figures.expect("a socket");
        let this = std::process::id();
        ask(dir.path(), this, Question::Alive).await.expect_err("nobody answers that");
        let heard = ask(dir.path(), this, Question::Metrics).await.expect("an answer");
        assert_eq!(heard, vec![b'7'; 1 << 20]);
        assert_eq!(answering(dir.path(), Question::Metrics), [this]);
        assert!(answering(dir.path(), Question::Alive).is_empty());
        drop(figures);
        assert_eq!(std::fs::read_dir(dir.path()).expect("read").count(), 0, "it leaves nothing");
    }
}
