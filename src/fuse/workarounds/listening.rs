//! A barrier that waits until every message that the kernel has sent so far has reached the
//! filesystem.
//!
//! The kernel reports some events asynchronously, for example that a file was closed. The program
//! that closed the file may tell other programs, whose requests can arrive before the report does.
//! Code that needs the *current* state therefore waits here. A message that has not reached the
//! filesystem is in one of two places:
//!
//! * **In the device's queue.** poll(2) shows whether the queue is empty. Under load it may never
//!   be, so the wait also ends after three times as many reads as there were unanswered requests.
//!   Requests are read in order, but two of every three messages may be of other kinds, which
//!   overtake requests.
//! * **With a FUSE thread** that has read it but not yet called the filesystem. `/proc` shows
//!   whether a thread is asleep in read(2), where it has no message, or in writev(2), where it is
//!   replying to its message. Any other thread has passed on its message once it has returned from
//!   read(2) twice. (It reads nothing else while it passes on the close of a file.)
//!
//! The barrier makes no request that a FUSE thread would have to answer, and works even if the
//! mount has left the directory tree. On an idle mount it takes some ten microseconds.
//!
//! Delete this when the kernel reports a closed file before close(2) returns.

use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::connection::Connection;
use okapifs_runtime::system::proc;

/// The pause between two checks.
const PAUSE: Duration = Duration::from_micros(20);

/// The name prefix of fuser's reader threads. A number follows it.
pub(crate) const READERS: &str = "fuser-";

/// The barrier for one FUSE connection.
pub(crate) struct Listening {
    device: OwnedFd,
    connection: Connection,
}

impl Listening {
    /// Creates the barrier. `device` is a descriptor of the connection.
    pub(crate) fn new(device: OwnedFd, connection: Connection) -> Self {
        Self { device, connection }
    }

    /// Waits until every message that the kernel has sent so far has reached the filesystem, or the
    /// connection has ended. Must not be called on a FUSE thread, which would wait for itself.
    pub(crate) fn hear_out(&self) -> io::Result<()> {
        let readers = readers()?;
        if readers.is_empty() {
            return Err(io::Error::other(format!(
                "no thread is named {READERS}N; unless the mount is starting or ending, please report this as a bug"
            )));
        }
        let reads = || readers.iter().filter(|it| it.has_name()).map(Reader::reads).sum::<u64>();
        // Each reader may be about to return with a message that had already left the queue. Count
        // the unanswered requests first, because messages read in the meantime have left it too.
        let unanswered = self.connection.unanswered()?;
        let enough = reads() + 3 * unanswered + readers.len() as u64;
        while self.has_messages()? && reads() < enough {
            thread::sleep(PAUSE);
        }
        for reader in &readers {
            let enough = reader.reads() + 2;
            while !reader.has_nothing() && reader.reads() < enough && reader.has_name() {
                thread::sleep(PAUSE);
            }
        }
        Ok(())
    }

    /// Returns true if the device's queue is not empty.
    fn has_messages(&self) -> io::Result<bool> {
        let mut device = [PollFd::new(&self.device, PollFlags::IN)];
        poll(&mut device, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }))?;
        Ok(device[0].revents().contains(PollFlags::IN))
    }
}

/// A FUSE thread, identified by its directory in `/proc`.
struct Reader(PathBuf);

fn readers() -> io::Result<Vec<Reader>> {
    Ok(proc::threads("self")?.into_iter().map(Reader).filter(Reader::has_name).collect())
}

impl Reader {
    /// A thread that a FUSE thread has just started still has that thread's name, so a true result
    /// can turn false. A thread that has exited has no name.
    fn has_name(&self) -> bool {
        let name = fs::read_to_string(self.0.join("comm")).unwrap_or_default();
        name.trim().strip_prefix(READERS).is_some_and(|number| number.parse::<usize>().is_ok())
    }

    /// Returns true if the thread has passed on every message that it has read.
    fn has_nothing(&self) -> bool {
        // The order matters: a thread that sleeps in read(2) for another reason, such as waiting
        // for memory, may already have a message.
        let state = proc::stat(&self.0);
        match (state, fs::read_to_string(self.0.join("syscall"))) {
            (Some(stat), Ok(call)) => stat.state == 'S' && is_done(&call),
            // The thread has exited.
            _ => !self.0.exists(),
        }
    }

    /// Returns how many times the thread has returned from read(2).
    fn reads(&self) -> u64 {
        proc::io(&self.0).map_or(0, |io| io.syscr)
    }
}

/// Returns true if a thread sleeps in a system call in which it has no message to pass on. The
/// first field is the number of the system call.
fn is_done(call: &str) -> bool {
    let number = call.split_ascii_whitespace().next().and_then(|number| number.parse().ok());
    matches!(number, Some(libc::SYS_read | libc::SYS_writev))
}

#[cfg(test)]
mod tests {
    use std::io::{PipeReader, PipeWriter, Read, Write, pipe};
    use std::thread::JoinHandle;

    use super::*;

    /// A thread that reads single bytes until the writer is gone.
    fn reader(name: &str) -> (PipeWriter, JoinHandle<()>) {
        let (mut from, to): (PipeReader, _) = pipe().unwrap();
        let thread = thread::Builder::new().name(name.to_owned());
        let reading = thread.spawn(move || while from.read(&mut [0]).unwrap() > 0 {});
        (to, reading.unwrap())
    }

    #[test]
    fn readers_are_found_and_seen_to_wait_for_more() {
        let (mut to, reading) = reader("fuser-0");
        let (_other, _) = reader("fuser-interrupt");
        let found = loop {
            match readers().unwrap().pop() {
                Some(found) => break found,
                None => thread::sleep(PAUSE),
            }
        };
        assert_eq!(readers().unwrap().len(), 1);
        let until = |is: &dyn Fn() -> bool| {
            while !is() {
                thread::sleep(PAUSE);
            }
        };
        until(&|| found.has_nothing());
        let before = found.reads();
        to.write_all(&[1]).unwrap();
        until(&|| found.reads() > before && found.has_nothing());
        assert!(found.has_name());
        fs::write(found.0.join("comm"), "worker").unwrap();
        assert!(!found.has_name());
        drop(to);
        reading.join().unwrap();
        until(&|| found.has_nothing());
    }

    #[test]
    fn a_thread_that_runs_or_sleeps_elsewhere_may_hold_a_message() {
        assert!(!is_done("running\n") && !is_done("-1 0x7f 0x0\n") && !is_done("202 0x1 0x2\n"));
    }
}
