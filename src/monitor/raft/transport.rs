//! The trait through which Raft members exchange requests and replies.
//!
//! The monitor's service implements it with its connections.

use std::time::Duration;

use futures::future::BoxFuture;

use okapifs_protocol::types::MonitorId;
use okapifs_protocol::wire::peers::{Answer, Ask};

/// No answer came: the other member cannot be reached, or is too slow. The text says why.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Unreached(pub String);

/// Carries this member's requests to the other members.
pub(crate) trait Transport: Send + Sync + 'static {
    /// Sends a request to the member `to`, and waits at most `timeout` for the answer. `hint` is
    /// the address with which the member joined; the transport may know a newer one.
    ///
    /// An unreachable member must not delay requests to other members, and requests to the same
    /// member run concurrently.
    fn ask(
        &self,
        to: MonitorId,
        hint: &str,
        ask: Ask,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<Answer, Unreached>>;

    /// Returns the member's `host:port`, if the transport knows a better address than the one in
    /// the Raft membership.
    fn address(&self, member: MonitorId) -> Option<String>;
}
