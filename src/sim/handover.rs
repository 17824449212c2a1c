//! Upgrades of a mount, in which a new client continues the old one's session.
//!
//! Both clients run in one simulated process. A lock that every call holds stands in for the pause
//! of the FUSE threads.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, RwLock, watch};
use tokio::time::sleep;

use super::crash::Kept;
use super::kernel::SimKernel;
use okapifs_client::Fs;
use okapifs_client::fs::Frozen;
use okapifs_client::journal::{Dump, Duty};
use okapifs_protocol::wire::{decode_unbounded, encode_unbounded};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::process::Process;
use okapifs_runtime::sim::world;
use okapifs_runtime::{is_killed, sometimes};

/// How long calls are held back for each step of an attempt.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// The client that serves a mount.
#[derive(Default)]
pub(super) struct Serving {
    /// Only the process may hold it, because its destructors must run as that process.
    pub(super) fs: Mutex<Weak<Fs>>,
    pub(super) kernel: Mutex<Option<Arc<SimKernel>>>,
    /// Each call holds this for reading.
    pub(super) calls: RwLock<()>,
    /// See [`Self::audit_if_idle`].
    pub(super) audits_to_skip: AtomicUsize,
    /// Asks for an upgrade.
    pub(super) asked: Notify,
    /// The process that has the client.
    pub(super) daemon: watch::Sender<Option<Arc<Process>>>,
    pub(super) kept: Mutex<Option<Kept>>,
    /// Numbers the requests.
    pub(super) requests: AtomicU64,
    pub(super) has_recorded_loss: AtomicBool,
}

/// Saves and freezes a client, and returns its journal as its successor would receive it.
pub(super) async fn freeze(fs: &Arc<Fs>) -> (Frozen<'_>, Dump) {
    let (frozen, dump) = fs.freeze().await;
    (frozen, as_received(&dump))
}

fn as_received(dump: &Dump) -> Dump {
    decode_unbounded(&encode_unbounded(dump)).expect("it was encoded")
}

impl Serving {
    /// Returns true if `new` has taken over. It sometimes fails at the last moment instead.
    pub(super) async fn hand_over(&self, old: &Arc<Fs>, new: &Arc<Fs>) -> bool {
        let _uncached = old.stop_kernel_caching().await;
        let (_paused, frozen, dump) = loop {
            let pause = async { Ok(self.calls.write().await) };
            match old.pause_and_freeze(pause, PAUSE_MAX, PAUSE_MAX).await.expect("it cannot fail") {
                Some(rested) => break rested,
                None => sleep(PAUSE_MAX).await,
            }
        };
        sometimes!("a mount is frozen");
        new.inherit(&as_received(&dump), old.share_run_lock().expect("a descriptor")).await;
        if is_killed() || world::get().disks.below(4) == 0 {
            return false;
        }
        frozen.give_up();
        sometimes!("a mount takes over a session");
        self.serve(new);
        true
    }

    /// Makes this the mount's client.
    pub(super) fn serve(&self, fs: &Arc<Fs>) {
        fs.journal().set_duty(Duty::Serving);
        (*self.fs.lock(), *self.kept.lock()) = (Arc::downgrade(fs), Some(Kept::of(fs)));
        self.kernel.lock().iter().for_each(|kernel| kernel.attach(fs));
        fs.take_over();
    }
}
