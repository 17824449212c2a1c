//! The watchdog, which notices that the disk has failed while the process keeps running.
//!
//! Once a second it tells the [`judge`] what the disk has done, starts a probe if the judge wants
//! one, and publishes the verdict. It never waits for the disk itself.
//!
//! A server with a failing or dead disk refuses the monitors' pings, so that `status` names the
//! disk and does not count on it. With a dead disk it also sends no heartbeats, so that its shards
//! are rebuilt elsewhere. In both cases it keeps serving the reads that still succeed.

mod judge;

use std::sync::Arc;

use futures::FutureExt;

pub(super) use self::judge::DiskVerdict;
use self::judge::{Judge, TICK};
use super::shared::Shared;
use super::store::DiskState;
use okapifs_runtime::task::{self, Job};

/// Keeps the verdict in `shared` up to date until the future is dropped.
pub(super) async fn watch(shared: Arc<Shared>) -> ! {
    let (mut judge, mut probe) = (Judge::default(), None::<Job<DiskState>>);
    loop {
        tokio::time::sleep(TICK).await;
        if let Some(found) = probe.as_mut().and_then(FutureExt::now_or_never) {
            probe = None;
            judge.probed(found.unwrap_or_else(|error| {
                log::error!("the probe of the disk did not finish: {error}");
                DiskState::Working
            }));
        }
        if let Some(wanted) = judge.tick(shared.store.activity(), shared.notes.is_running()) {
            let shared = Arc::clone(&shared);
            probe = Some(task::blocking(move || shared.store.probe(wanted.is_suspect)));
        }
        let verdict = judge.verdict();
        let before = std::mem::replace(&mut *shared.verdict.lock(), verdict);
        if verdict.state != before.state {
            announce(verdict.state);
        }
    }
}

fn announce(state: DiskState) {
    match state {
        DiskState::Working => log::info!("the disk works again"),
        DiskState::Failing => log::error!(
            "the disk is failing, because most reads fail or writes hang: check its cable and the kernel's log (dmesg)"
        ),
        DiskState::Dead => log::error!(
            "the disk neither reads nor writes, so this server counts as down until it does: check its cable and the kernel's log (dmesg), or replace it"
        ),
    }
}
