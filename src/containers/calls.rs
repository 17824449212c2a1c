//! Sockets, deadlines and errors for the calls of container engines.

use std::collections::BTreeSet;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use tokio::net::UnixListener;

use okapifs_agent::daemon::{asked_to_end, serving_runtime};
use okapifs_config::node_dir::make_dir;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::system::beneath::PathError;
use okapifs_runtime::system::files::{SECRET, remove_if_exists};
use okapifs_runtime::task;

/// Why a call has failed. The engine shows the sentence to the user.
#[derive(Debug, thiserror::Error)]
pub(super) enum Error {
    #[error("{0}")]
    Invalid(String),
    #[error("there is no volume {0:?}: `okapifs volume list` shows all")]
    NotFound(String),
    #[error("the volume {0} exists with other options: omit the options, or choose another name")]
    Exists(String),
    /// The monitors have refused the call, and will do so until an administrator acts.
    #[error("{0}")]
    Refused(String),
    #[error("{0} is still in progress: try again later")]
    Busy(String),
    /// The same call may succeed later.
    #[error("{0}")]
    Unavailable(String),
}

impl From<anyhow::Error> for Error {
    fn from(error: anyhow::Error) -> Self {
        match error.downcast_ref() {
            Some(Refusal::Malformed(_) | Refusal::Forbidden | Refusal::Revoked) => {
                Self::Refused(format!("{error:#}"))
            }
            _ => Self::Unavailable(format!("{error:#}")),
        }
    }
}

impl From<PathError> for Error {
    fn from(error: PathError) -> Self {
        Self::Unavailable(format!("{error}: see the mount's log in /run/okapifs"))
    }
}

/// The operations that are in progress, by their descriptions.
#[derive(Clone, Default)]
pub(super) struct InProgress(Arc<Mutex<BTreeSet<String>>>);

/// Ends an operation when it is dropped.
pub(super) struct Operation(InProgress, String);

impl InProgress {
    pub(super) fn begin(&self, description: String) -> Result<Operation, Error> {
        match self.0.lock().insert(description.clone()) {
            true => Ok(Operation(self.clone(), description)),
            false => Err(Error::Busy(description)),
        }
    }
}

impl Drop for Operation {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

/// Runs blocking work. A system call on a mount cannot be cancelled, so the work continues after
/// the deadline.
pub(super) async fn within<T: Send + 'static, E: From<Error> + Send + 'static>(
    deadline: Duration,
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> Result<T, E> {
    match tokio::time::timeout(deadline, task::blocking(work)).await {
        Ok(Ok(outcome)) => outcome,
        Ok(Err(_)) | Err(_) => Err(Error::Unavailable(format!(
            "the OkapiFS cluster did not answer within {} s: check `okapifs status`, and try again",
            deadline.as_secs()
        ))
        .into()),
    }
}

/// Listens on a socket that only root can use, in place of one that an earlier process has left.
pub(super) fn listen(path: &Path) -> anyhow::Result<UnixListener> {
    path.parent().map_or(Ok(()), |parent| make_dir(parent, 0o700))?;
    remove_if_exists(path)?;
    let listener =
        UnixListener::bind(path).with_context(|| format!("cannot listen on {}", path.display()))?;
    fs::set_permissions(path, Permissions::from_mode(SECRET))?;
    Ok(listener)
}

/// Serves until SIGTERM. Calls in progress are abandoned, because engines can repeat every call.
pub(super) fn serve(serving: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = serving_runtime()?;
    let ended = task::block_on(&runtime, async {
        tokio::select! {
            asked = asked_to_end() => asked,
            served = serving => served,
        }
    });
    runtime.shutdown_background();
    ended
}

/// Runs a background job now, and then after each interval. Logs an error once while it lasts.
pub(super) fn repeat(
    interval: Duration,
    mut job: impl FnMut() -> Result<(), Error> + Send + 'static,
) -> anyhow::Result<()> {
    let mut last: Option<String> = None;
    let thread = std::thread::Builder::new().spawn(move || {
        loop {
            let problem = job().err().map(|error| error.to_string());
            if let Some(new) = problem.as_ref().filter(|_| problem != last) {
                log::warn!("{new}");
            }
            last = problem;
            std::thread::sleep(interval);
        }
    });
    thread.map(drop).context("cannot start a thread")
}
