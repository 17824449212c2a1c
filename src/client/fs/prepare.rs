//! A step that runs under a file's exclusive grant, just before a change.
//!
//! The FUSE adapter clears setuid in this way. No other mount can act between the step and the
//! change. If the grant ends with its session, the next attempt runs the step again.

use futures::future::BoxFuture;

use okapifs_protocol::types::Errno;

/// The step must not change the file's content or mtime, or ask for its grant.
pub trait Prepare: Sync {
    fn run(&self) -> BoxFuture<'_, Result<(), Errno>>;
}

pub type Preparation<'a> = Option<&'a dyn Prepare>;

/// Runs the step, if there is one. The caller holds the grant until its change is complete.
pub(super) async fn prepare(first: Preparation<'_>) -> Result<(), Errno> {
    match first {
        Some(step) => step.run().await,
        None => Ok(()),
    }
}
