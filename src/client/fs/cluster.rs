//! Cluster information that a mount offers to every user.
//!
//! Ordinary users have no keys with which to query the monitors themselves.

use std::time::Duration;

use super::Fs;
use crate::session::unpack;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::admin::{Request, Response};

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a reply is reused. Assessing a cluster is expensive, and any user can ask in a loop.
const ANSWER_LIFETIME: Duration = Duration::from_secs(1);
/// Only this many reasons, the worst ones, fit into an extended attribute.
const REASONS_MAX: usize = 50;

/// The last reply to one query, and the time at which it arrived.
#[derive(Default)]
pub(super) struct LastAnswer(tokio::sync::Mutex<Option<(Response, Duration)>>);

impl Fs {
    /// Returns the `health` and `reasons` fields of `okapifs status --json`.
    pub(super) async fn health(&self) -> Result<Vec<u8>, Errno> {
        let question = Request::Status { node: String::new() };
        let mut status = unpack!(Response::Status, self.ask_seldom(&self.status, question).await)?;
        status.reasons.truncate(REASONS_MAX);
        let told = serde_json::json!({ "health": status.health, "reasons": status.reasons });
        Ok(told.to_string().into_bytes())
    }

    /// Returns the days of history of the volume that contains an inode.
    pub(super) async fn history_days(&self, ino: Ino) -> Result<u32, Errno> {
        let volume = self.getattr(ino).await?.volume;
        let question = Request::Outlook { without: Vec::new() };
        let outlook = unpack!(Response::Outlook, self.ask_seldom(&self.outlook, question).await)?;
        let found = outlook.volumes.iter().find(|one| one.id == volume);
        found.map(|volume| volume.history_days).ok_or(Errno::NoAttribute)
    }

    async fn ask_seldom(&self, last: &LastAnswer, question: Request) -> Result<Response, Errno> {
        let asking = async {
            let mut last = last.0.lock().await;
            if let Some((answer, at)) = &*last
                && self.session.monotonic() < *at + ANSWER_LIFETIME
            {
                return Ok(answer.clone());
            }
            let answer = self.session.ask_about_cluster(question).await?;
            *last = Some((answer.clone(), self.session.monotonic()));
            Ok(answer)
        };
        tokio::time::timeout(ANSWER_TIMEOUT, asking).await.unwrap_or(Err(Errno::Unreachable))
    }
}
