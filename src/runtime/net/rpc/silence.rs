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

/// How long calls may wait without any reply before the peer is probed.
const SILENCE_MAX: Duration = Duration::from_millis(750);
/// How long the peer has to answer a probe.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

impl Connection {
    /// Resolves when the connection closes, or when the peer has answered neither pending calls nor
    /// a probe for about two seconds. `question` is the probe's encoded header, and must be a
    /// request that the peer can answer at once.
    pub async fn fell_silent(&self, question: &[u8]) {
        while let Some(since) = self.quiet_since().await {
            if since.elapsed() < SILENCE_MAX {
                sleep_until(since + SILENCE_MAX).await;
            } else if !self.shows_life(question).await {
                return;
            }
        }
    }

    /// Sends a probe, and returns true if any reply arrives before it times out.
    async fn shows_life(&self, question: &[u8]) -> bool {
        let asked = Instant::now();
        match self.call(question.to_vec(), Vec::new(), PING_TIMEOUT).await {
            Ok(_) => true,
            Err(CallError::Closed) => false,
            // The answer to the probe may be queued behind a long frame.
            Err(CallError::Timeout) => self.heard_since(asked),
        }
    }
}
