//! Checks in every plan that history gives way only for a real shortage or a waiting writer.
//!
//! The space on absent servers counts as free, because no plan with full disks keeps a server away
//! for longer than a reboot may take.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::truth;
use crate::checker::Checker;
use crate::cluster::Cluster;
use okapifs_protocol::types::scale;
use okapifs_protocol::types::space::severe_bytes;
use okapifs_runtime::sim::marks::{ASKS_FOR_SPACE, GIVES_WAY, PLACED};
use okapifs_runtime::sim::world;

/// In a whole second, a writer can cause a shortage and a drop can end it.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The leader may act on a state or a request that is this old.
const DELAY_MAX: Duration = Duration::from_secs(10);
/// A shortage is real if the volumes have grown within this time ...
const GROWTH_WINDOW: Duration = Duration::from_secs(5 * 60);
/// ... or if it has lasted for this long.
const LASTING: Duration = Duration::from_secs(60 * 60);

/// Judges each drop, until the future is cancelled.
pub(crate) async fn watch(cluster: &Cluster) -> ! {
    let (mut judged, mut last_ample) = (0, Instant::now());
    let (mut last_short, mut last_real) = (None, None);
    let is_recent = |time: Option<Instant>| time.is_some_and(|time| time.elapsed() <= DELAY_MAX);
    loop {
        sleep(CHECK_INTERVAL).await;
        // The margin is for shards that come and go between two checks.
        let free_bytes = truth::free_bytes(cluster);
        if free_bytes >= severe_bytes() * 5 / 4 {
            last_ample = Instant::now();
        } else {
            last_short = Some(Instant::now());
            let is_explained = a_mount_has_reached(cluster, PLACED, growth_time())
                || last_ample.elapsed() + DELAY_MAX >= scale::time(LASTING);
            if is_explained && are_all_present(cluster) {
                last_real = last_short;
            }
        }

        let drops = count(cluster);
        let is_allowed = is_recent(last_real)
            || (is_recent(last_short) && a_mount_has_reached(cluster, ASKS_FOR_SPACE, DELAY_MAX))
            || cluster.of_role("monitor").any(|host| host.state.lock().has_been_full);
        if drops > judged && !is_allowed {
            Checker::Space.fail(format_args!(
                "history was dropped without a real shortage or a waiting writer; {free_bytes} bytes are free"
            ));
        }
        judged = drops;
    }
}

/// Returns how often history has given way so far.
pub(super) fn count(cluster: &Cluster) -> u64 {
    let marks = &world::get().marks;
    cluster.of_role("monitor").map(|host| marks.count(GIVES_WAY, &host.machine.name)).sum()
}

/// Returns for how long a write can be the cause of a shortage.
pub(super) fn growth_time() -> Duration {
    scale::time(GROWTH_WINDOW) + DELAY_MAX
}

/// Returns true if a writer's wait for space may have cost history since that time.
pub(super) fn has_writer_waited(cluster: &Cluster, since: Instant) -> bool {
    a_mount_has_reached(cluster, ASKS_FOR_SPACE, since.elapsed() + DELAY_MAX)
}

fn a_mount_has_reached(cluster: &Cluster, mark: &str, within: Duration) -> bool {
    let marks = &world::get().marks;
    let mut times = cluster.of_role("mount").filter_map(|it| marks.time(mark, &it.machine.name));
    times.any(|time| time.elapsed() <= within)
}

fn are_all_present(cluster: &Cluster) -> bool {
    let mut hosts = cluster.shape.main_servers().into_iter().map(|name| cluster.host(&name));
    hosts.all(|host| host.is_running() || host.state.lock().is_leaving)
}
