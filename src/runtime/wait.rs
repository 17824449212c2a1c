//! Waits for a condition, or for a batch of messages.

use std::time::Duration;

use tokio::sync::{Notify, mpsc};

/// Waits until `ready` returns a value. It is called at once and after every notification.
pub async fn until<T>(changed: &Notify, mut ready: impl FnMut() -> Option<T>) -> T {
    loop {
        let mut notified = std::pin::pin!(changed.notified());
        notified.as_mut().enable();
        if let Some(value) = ready() {
            return value;
        }
        notified.await;
    }
}

/// Waits for a message, and returns it with all others that arrive within `delay`. Returns `None`
/// if the channel is closed.
pub async fn batch<T>(channel: &mut mpsc::UnboundedReceiver<T>, delay: Duration) -> Option<Vec<T>> {
    let first = channel.recv().await?;
    tokio::time::sleep(delay).await;
    Some(std::iter::successors(Some(first), |_| channel.try_recv().ok()).collect())
}
