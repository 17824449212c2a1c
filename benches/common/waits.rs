//! Waits for conditions, with a timeout.

use std::sync::atomic::{AtomicU32, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use anyhow::ensure;

/// The longest wait for a condition is the sum of these, because many steps do linear work.
const TIMEOUT: Duration = Duration::from_secs(300);
const TIMEOUT_PER_STRIPE: Duration = Duration::from_millis(40);

static STRIPES: AtomicU32 = AtomicU32::new(0);

/// Adapts all later waits to a cluster of this many stripes.
pub(crate) fn allow_for(stripes: u64) {
    STRIPES.store(u32::try_from(stripes).unwrap_or(u32::MAX), Ordering::Relaxed);
}

/// Waits until `is_so`, with pauses that grow with the time spent waiting.
pub(crate) fn until(what: &str, is_so: impl FnMut() -> anyhow::Result<bool>) -> anyhow::Result<()> {
    poll(what, |waited| (waited / 10).max(Duration::from_millis(200)), is_so)
}

/// Waits until `is_so`, which must be cheap enough to be checked very often.
pub(crate) fn closely(
    what: &str,
    is_so: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    poll(what, |_| Duration::from_millis(10), is_so)
}

fn poll(
    what: &str,
    pause: impl Fn(Duration) -> Duration,
    mut is_so: impl FnMut() -> anyhow::Result<bool>,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let timeout = TIMEOUT + TIMEOUT_PER_STRIPE * STRIPES.load(Ordering::Relaxed);
    while !is_so()? {
        ensure!(began.elapsed() < timeout, "gave up waiting until {what}");
        sleep(pause(began.elapsed()));
    }
    Ok(())
}
