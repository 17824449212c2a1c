//! Closes connections when this machine's clock is stepped.
//!
//! The two ends compare their clocks only when they connect. A monitor or server whose clock is set
//! afterwards would stay a member, and would issue or refuse tickets by a time that no other member
//! has. So it drops its connections, which repeats the comparison. A client's clock affects no
//! other member, so a client keeps its connections.

use std::time::Duration;

use crate::clock::{Clock, SleeplessClock};
use crate::steady::Reading;
use okapifs_protocol::crypto::Credentials;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Returns a future that resolves once the clock of these credentials has been set.
pub(super) fn stepped(credentials: Credentials) -> impl Future<Output = ()> {
    let read = move || Reading { wall: credentials.now(), monotonic: SleeplessClock.monotonic() };
    let first = read();
    async move {
        while !read().is_stepped_since(first) {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
