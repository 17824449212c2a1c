//! Detects an unreachable peer sooner than TCP does, by probing a silent connection.
//!
//! A broken network link produces no error. TCP drops such a connection after ten seconds. That
//! suits shards on a busy link, but is too long for a program that waits for one monitor while
//! another could answer. A slow reply proves nothing either, because a change may be waiting for
//! another client to flush its cache.
//!
//! So a caller that has waited briefly without receiving any reply sends a probe that the peer
//! answers at once. If still no reply arrives, the peer counts as unreachable. Connections without
//! pending calls are not probed, so they cost nothing, and the first call detects if one is broken.

use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use super::connection::Connection;
use super::errors::CallError;

/// How long the other end may owe an answer and say nothing before it is asked whether it is there.
const SILENCE_MAX: Duration = Duration::from_millis(750);
/// How long it may say nothing to that.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

impl Connection {
    /// Resolves when the other end has owed an answer for about two seconds, said nothing, and not answered
    /// `question` either (an encoded header; it must be one that needs no waiting), or when the connection is closed.
    pub async fn fell_silent(&self, question: &[u8]) {
        while let Some(since) = self.quiet_since().await {
            if since.elapsed() < SILENCE_MAX {
                sleep_until(since + SILENCE_MAX).await;
            } else if !self.shows_life(question).await {
                return;
            }
        }
    }

    /// Asks, and whether anything was heard before the patience ended.
    async fn shows_life(&self, question: &[u8]) -> bool {
        let asked = Instant::now();
        match self.call(question.to_vec(), Vec::new(), PING_TIMEOUT).await {
            Ok(_) => true,
            Err(CallError::Closed) => false,
            // Perhaps a long frame is on its way before the answer.
            Err(CallError::Timeout) => self.heard_since(asked),
        }
    }
}
