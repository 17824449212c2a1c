//! Per-inode wait queues for calls that are blocked.
//!
//! A blocked call waits, and checks again when something has changed. Changes happen constantly,
//! and waits can be long: when a machine is switched off, a thousand calls may wait for its files.
//! If every release woke all of them, the leader would do nothing else. So a waiter names the inode
//! that blocks it, and is woken for that inode. An event that concerns no single inode, such as the
//! end of a session, wakes all waiters.

use std::time::Duration;

use tokio::sync::Notify;

use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::metadata::Refusal;

/// The number of queues that all inodes share.
const QUEUES: u64 = 256;
/// Waiters also check at this interval, to be safe.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(crate) struct WaitQueues {
    of_inodes: Vec<Notify>,
    /// The queue for waiters that name no inode. Every change wakes them.
    of_anything: Notify,
}

impl Default for WaitQueues {
    fn default() -> Self {
        let of_inodes = (0..QUEUES).map(|_| Notify::new()).collect();
        Self { of_inodes, of_anything: Notify::new() }
    }
}

impl WaitQueues {
    /// Wakes the calls that may be waiting for a change to this inode.
    pub(crate) fn wake(&self, ino: Ino) {
        self.of(Some(ino)).notify_waiters();
        self.of_anything.notify_waiters();
    }

    pub(crate) fn wake_all(&self) {
        self.of_inodes.iter().for_each(Notify::notify_waiters);
        self.of_anything.notify_waiters();
    }

    fn of(&self, in_the_way: Option<Ino>) -> &Notify {
        let queue = in_the_way.map(|ino| &self.of_inodes[(ino.0 % QUEUES) as usize]);
        queue.unwrap_or(&self.of_anything)
    }

    /// Waits until `ready` returns a value. `ready` names the inode that blocks it, if any, and is
    /// called again when that inode changes, and periodically to be safe. Fails once `is_over`
    /// returns true.
    pub(crate) async fn wait<T>(
        &self,
        is_over: impl Fn() -> bool,
        mut ready: impl FnMut(&mut Option<Ino>) -> Result<Option<T>, Refusal>,
    ) -> Result<T, Refusal> {
        let mut in_the_way = None;
        loop {
            let heard = in_the_way;
            let changed = self.of(heard).notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            if let Some(found) = ready(&mut in_the_way)? {
                return Ok(found);
            }
            if is_over() {
                return Err(Refusal::NoLeader);
            }
            // If another inode blocks the call now, check again at once: it may have changed before
            // this call listened to its queue.
            if in_the_way == heard {
                tokio::time::timeout(POLL_INTERVAL, changed).await.ok();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::pin::pin;

    use futures::poll;

    use super::*;

    const FILE: Ino = Ino(7);

    #[tokio::test]
    async fn a_waiter_for_one_file_is_rarely_woken_by_other_files() {
        let (queues, looks, is_free) = (WaitQueues::default(), Cell::new(0), Cell::new(false));
        let mut waiting = pin!(queues.wait(
            || false,
            |in_the_way| {
                looks.set(looks.get() + 1);
                *in_the_way = Some(FILE);
                Ok(is_free.get().then_some(()))
            }
        ));
        for other in 1..200 {
            assert!(poll!(&mut waiting).is_pending());
            queues.wake(Ino(FILE.0 + other));
        }
        assert!(looks.get() < 20, "{}", looks.get());
        is_free.set(true);
        queues.wake(FILE);
        assert_eq!(poll!(&mut waiting), std::task::Poll::Ready(Ok(())));
    }

    #[tokio::test]
    async fn a_waiter_without_a_known_blocker_is_woken_by_every_change() {
        let (queues, looks, is_over) = (WaitQueues::default(), Cell::new(0), Cell::new(false));
        let mut waiting = pin!(queues.wait(
            || is_over.get(),
            |_| {
                looks.set(looks.get() + 1);
                Ok(None::<()>)
            }
        ));
        for number in 1..9 {
            assert!(poll!(&mut waiting).is_pending());
            assert!(looks.get() >= number);
            queues.wake(Ino(number));
        }
        assert!(poll!(&mut waiting).is_pending());
        is_over.set(true);
        queues.wake_all();
        assert_eq!(poll!(&mut waiting), std::task::Poll::Ready(Err(Refusal::NoLeader)));
    }
}
