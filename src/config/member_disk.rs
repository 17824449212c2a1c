//! Access to a member's directory on a disk that may be dead.
//!
//! A dead disk either fails its calls or never answers them. The agent, the node's other servers
//! and the commands that replace the disk all look into every member's directory, and must carry on
//! in both cases. So they do that on a thread that they can leave behind.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;

use okapifs_runtime::disk::is_damage;

/// How long a caller waits. It reads small files that are normally cached.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// A disk that leaves a call unanswered for this long is not merely busy.
const HUNG_AFTER: Duration = Duration::from_secs(20);

/// The thread that was left behind in each directory, and when it began.
static ABANDONED: Mutex<BTreeMap<PathBuf, (JoinHandle<()>, Instant)>> = Mutex::new(BTreeMap::new());

#[derive(Debug, thiserror::Error)]
#[error("{} does not answer", .home.display())]
pub struct NoAnswer {
    home: PathBuf,
    waited: Duration,
}

/// Runs `work` on the member's directory `home`. If that is a link to another disk, this fails with
/// [`NoAnswer`] after a short time, and then at once until `work` has ended.
pub fn visit<T: Send + 'static>(
    home: &Path,
    work: impl FnOnce(&Path) -> anyhow::Result<T> + Send + 'static,
) -> anyhow::Result<T> {
    if !home.is_symlink() {
        return work(home);
    }
    let no_answer = |began: Instant| NoAnswer { home: home.to_owned(), waited: began.elapsed() };
    if let Some((thread, began)) = ABANDONED.lock().get(home)
        && !thread.is_finished()
    {
        return Err(no_answer(*began).into());
    }
    let (began, path, (reply, answer)) = (Instant::now(), home.to_owned(), mpsc::channel());
    // A failed send only means that the caller has stopped waiting.
    let thread = thread::Builder::new().spawn(move || drop(reply.send(work(&path))));
    let thread = thread.context("no thread can be started")?;
    answer.recv_timeout(ANSWER_TIMEOUT).unwrap_or_else(|_| {
        ABANDONED.lock().insert(home.to_owned(), (thread, began));
        Err(no_answer(began).into())
    })
}

/// Returns true if the error shows that a disk or its filesystem has failed.
pub fn has_failed(error: &anyhow::Error) -> bool {
    let has_vanished =
        |it: &io::Error| matches!(it.raw_os_error(), Some(libc::ENXIO | libc::ENODEV));
    error.downcast_ref::<io::Error>().is_some_and(|error| is_damage(error) || has_vanished(error))
        || error.downcast_ref::<NoAnswer>().is_some_and(|error| error.waited >= HUNG_AFTER)
}

/// Returns true if the error comes from the disk, and so says nothing about the files on it.
pub fn is_to_blame(error: &anyhow::Error) -> bool {
    has_failed(error) || error.is::<NoAnswer>()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hung_disk_holds_one_thread_and_is_used_again_when_it_answers() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let home = dir.path().join("server-1");
        std::os::unix::fs::symlink(dir.path(), &home).expect("linked");
        let (release, released) = mpsc::channel::<()>();
        let error = visit(&home, move |_| Ok(released.recv()?)).expect_err("it hangs");
        assert!(is_to_blame(&error) && !has_failed(&error), "it may only be busy");
        visit(&home, |_| Ok(())).expect_err("the first call still hangs");
        ABANDONED.lock().get_mut(&home).expect("abandoned").1 -= HUNG_AFTER;
        assert!(has_failed(&visit(&home, |_| Ok(())).expect_err("it hangs")));
        release.send(()).expect("it waits");
        while visit(&home, |_| Ok(())).is_err() {
            thread::sleep(Duration::from_millis(10));
        }
    }
}
