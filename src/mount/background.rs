//! Starts a mount as a background process.
//!
//! The program runs itself again with `-f` instead of forking, because a multithreaded process
//! cannot fork safely. The parent waits on a pipe for one line that reports success or the reason
//! for failure. So `mount` succeeds only once the directory is usable, and can otherwise print the
//! error. A mount starts its upgraded replacement in the same way
//! ([`successor`](super::successor)).

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, anyhow};

use okapifs_text::print;

/// The line that the background process prints once the mount works.
pub(crate) const READY: &str = "ready";

/// The prefix of an earlier line that should be shown to the user.
pub(crate) const NOTE: &str = "note: ";

/// The mount's process reported neither success nor an error.
#[derive(Debug, thiserror::Error)]
#[error("the mount's process exited without a message")]
pub(crate) struct NoStatus;

/// Starts a mount in the background, and returns once it works. The mount leaves our session only
/// then, because autofs lets only the process group that it asked for the mount access the
/// mountpoint.
pub(crate) fn begin(command: &mut Command) -> anyhow::Result<()> {
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn().context("the mount cannot be started")?;
    let heard = hear(child.stdout.take().expect("it is piped"));
    if heard.is_err() {
        child.wait().context("the mount's process does not exit")?;
    }
    heard
}

/// Waits until a mount that was just started with `--announce` reports success or an error.
pub(crate) fn hear(said: ChildStdout) -> anyhow::Result<()> {
    let mut said = BufReader::new(said);
    loop {
        let mut line = String::new();
        said.read_line(&mut line)?;
        match line.trim_end() {
            READY => return Ok(()),
            "" => return Err(NoStatus.into()),
            line => match line.strip_prefix(NOTE) {
                Some(note) => print::note(note),
                None => return Err(anyhow!(line.to_owned())),
            },
        }
    }
}

/// Collects a child when it exits, so that it does not become a zombie. That needs a thread,
/// because even a killed daemon may be stuck in the kernel until a request is answered.
pub(super) fn reap(mut child: Child) {
    let thread = std::thread::Builder::new().name("reaper".to_owned());
    if let Err(error) = thread.spawn(move || child.wait()) {
        log::warn!("cannot start a thread to wait for the new process: {error}");
    }
}
