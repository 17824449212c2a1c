//! Starts a mount as a background process.
//!
//! The program runs itself again with `-f` instead of forking, because a multithreaded process
//! cannot fork safely. The parent waits on a pipe for one line that reports success or the reason
//! for failure. So `mount` succeeds only once the directory is usable, and can otherwise print the
//! error. A mount starts its upgraded replacement in the same way
//! ([`successor`](super::successor)).

use std::io::{BufRead, BufReader};
use std::process::{ChildStdout, Command, Stdio};

use anyhow::{Context, anyhow};

use crate::text::print;

/// What the process in the background says when the mount works.
pub(crate) const READY: &str = "ready";

/// How a line before that begins which is for whoever mounts.
pub(crate) const NOTE: &str = "note: ";

/// A mount said neither that it works nor why not.
#[derive(Debug, thiserror::Error)]
#[error("the mount's process exited without a message")]
pub(crate) struct NoStatus;

/// Starts a mount that goes on in the background, and returns when it works. It leaves our session then, not before: autofs lets
/// nobody look at what is to be mounted but the group of processes that it has asked for it.
pub(crate) fn begin(command: &mut Command) -> anyhow::Result<()> {
    command.stdin(Stdio::null()).stdout(Stdio::piped());
    let mut child = command.spawn().context("the mount cannot be started")?;
    let heard = hear(child.stdout.take().expect("it is piped"));
    if heard.is_err() {
        child.wait().context("the mount's process does not exit")?;
    }
    heard
}

/// Waits until a mount that was just started with `--announce` says that it works, or why not.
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
