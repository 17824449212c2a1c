//! Upgrades of a mount, in which a new client continues the old one's session.
//!
//! Both clients run in one simulated process. A lock that every call holds stands in for the pause
//! of the FUSE threads.

use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock};
use tokio::time::{sleep, timeout};

use super::kernel::SimKernel;
use crate::client::Fs;
use crate::client::fs::{Frozen, Tables};
use crate::env::random::Random;
use crate::env::sim::world;
use crate::env::{sometimes, task};
use crate::wire::{decode_unbounded, encode_unbounded};

/// How long calls are held back for one attempt.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The client that serves a mount.
#[derive(Default)]
pub(super) struct Serving {
    /// Only the process may hold it, because its destructors must run as that process.
    pub(super) fs: Mutex<Weak<Fs>>,
    pub(super) kernel: Mutex<Option<Arc<SimKernel>>>,
    /// Each call holds this for reading.
    pub(super) calls: RwLock<()>,
    /// Asks for an upgrade.
    pub(super) asked: Notify,
}

/// Saves and freezes a client, and returns its tables as its successor would receive them.
pub(super) async fn freeze(fs: &Arc<Fs>) -> (Frozen<'_>, Tables) {
    let (frozen, tables) = fs.freeze().await;
    (frozen, decode_unbounded(&encode_unbounded(&tables)).expect("it was encoded"))
}

impl Serving {
    /// Returns true if `new` has taken over. It sometimes fails at the last moment instead.
    pub(super) async fn hand_over(&self, old: &Arc<Fs>, new: &Arc<Fs>) -> bool {
        let _uncached = old.stop_kernel_caching().await;
        let (_paused, (frozen, tables)) = loop {
            let resting = async { (self.calls.write().await, freeze(old).await) };
            match timeout(PAUSE_MAX, resting).await {
                Ok(rested) => break rested,
                Err(_) => sleep(PAUSE_MAX).await,
            }
        };
        sometimes!("a mount is frozen");
        let inherited = new.inherit(tables).await;
        if world::get().disks.below(4) == 0 {
            return false;
        }
        frozen.give_up();
        *self.fs.lock() = Arc::downgrade(new);
        self.kernel.lock().iter().for_each(|kernel| new.kernel_is(kernel.clone()));
        let (new, run_lock) = (Arc::clone(new), old.share_run_lock().expect("a descriptor"));
        sometimes!("a mount takes over a session");
        task::spawn(async move { new.take_over(inherited, run_lock).await });
        true
    }
}
