//! Requests snapshots, and tells the user why one takes long.

use std::pin::pin;
use std::time::Duration;

use super::{Admin, OutcomeUnknown};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_text::print;

/// Mounts normally save their writes well within this time.
const EXPLAIN_AFTER: Duration = Duration::from_secs(5);

/// Sends a request that makes a snapshot, for which the mounts must first save their writes.
pub async fn request(admin: &Admin, request: Request) -> anyhow::Result<Response> {
    let mut answer = pin!(admin.change(request));
    let status = async {
        tokio::time::sleep(EXPLAIN_AFTER).await;
        admin.status().await.inspect_err(|error| log::debug!("the wait is unexplained: {error:#}"))
    };
    let reasons = tokio::select! {
        biased;
        answer = &mut answer => return answer,
        Ok(status) = status => status.reasons,
    };
    let waits = "the snapshot waits until all mounts have saved their writes";
    print::note(match reasons.is_empty() {
        true => format!("{waits}; `okapifs who` shows which files are being written"),
        false => format!("{waits}; `okapifs status` reports:\n  {}", reasons.join("\n  ")),
    });
    answer.await.map_err(|error| match error.is::<OutcomeUnknown>() {
        true => error.context("the snapshot was still waiting for a mount to save its writes"),
        false => error,
    })
}
