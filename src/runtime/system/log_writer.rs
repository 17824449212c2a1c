//! Writes a daemon's log on a thread of its own, so that a disk that hangs holds up no request.
//!
//! A caller normally waits until its line is written, so the last lines before an exit or a crash
//! are not lost. Once a line has taken too long, callers stop waiting until the log has caught up.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::time::Duration;

const PATIENCE: Duration = Duration::from_millis(250);
/// Further lines are dropped while this many wait.
const QUEUED_MAX: usize = 1000;

/// Each call of `write` must pass whole lines.
pub struct LogWriter {
    lines: SyncSender<Vec<u8>>,
    written: Receiver<()>,
    /// The number of lines that were queued, and are not known to be written.
    queued: usize,
    dropped: u64,
}

impl LogWriter {
    pub fn start(mut log: impl Write + Send + 'static) -> io::Result<Self> {
        let ((lines, queue), (done, written)) = (sync_channel::<Vec<u8>>(QUEUED_MAX), channel());
        std::thread::Builder::new().name("log".to_owned()).spawn(move || {
            queue.iter().try_for_each(|line| {
                // The log is the only place where its own failure could be reported.
                drop(log.write_all(&line));
                done.send(())
            })
        })?;
        Ok(Self { lines, written, queued: 0, dropped: 0 })
    }
}

impl Write for LogWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.queued -= self.written.try_iter().count();
        let gap = match self.dropped {
            0 => String::new(),
            count => format!("[{count} lines are missing, because the log could not be written]\n"),
        };
        if self.lines.try_send([gap.as_bytes(), line].concat()).is_err() {
            self.dropped += 1;
            return Ok(line.len());
        }
        self.dropped = 0;
        if self.queued > 0 || self.written.recv_timeout(PATIENCE).is_err() {
            self.queued += 1;
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Standard error, which moves to a new `NAME.log` once its file was renamed to `NAME.log.1`.
pub struct Stderr;

impl Write for Stderr {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        follow_rotation();
        io::stderr().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Call this before writing to standard error by other means than [`Stderr`].
pub fn follow_rotation() {
    let reopen = || -> io::Result<()> {
        let (link, flags) = ("/proc/self/fd/2", libc::O_NOFOLLOW);
        let path = fs::read_link(link)?.into_os_string();
        // The next rotation deletes the file.
        let path = path.as_bytes().strip_suffix(b" (deleted)").unwrap_or(path.as_bytes());
        let Some(log) = path.strip_suffix(b".1").filter(|it| it.ends_with(b".log")) else {
            return Ok(());
        };
        let mut options = File::options();
        options.append(true).create(true).mode(fs::metadata(link)?.mode()).custom_flags(flags);
        let new = options.open(OsStr::from_bytes(log))?;
        // SAFETY: this replaces standard error atomically, so it is never closed.
        unsafe { libc::dup2(new.as_raw_fd(), libc::STDERR_FILENO) };
        Ok(())
    };
    // After a failure the line goes to the old file, and the next line tries again.
    drop(reopen());
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    #[test]
    fn a_log_that_hangs_holds_up_no_caller_and_later_admits_its_gap() {
        let (reader, pipe) = io::pipe().unwrap();
        let mut writer = LogWriter::start(pipe).unwrap();
        let line = format!("{:1000}\n", "line");
        for _ in 0..2 * QUEUED_MAX {
            writer.write_all(line.as_bytes()).unwrap();
        }
        let dropped = writer.dropped;
        let mut lines = BufReader::new(reader).lines().map(Result::unwrap);
        assert_eq!(lines.nth(2 * QUEUED_MAX - 1 - dropped as usize).unwrap().trim(), "line");
        writer.write_all(b"last\n").unwrap();
        assert!(lines.next().unwrap().starts_with(&format!("[{dropped} lines are missing")));
        assert_eq!(lines.next().unwrap(), "last");
    }
}
