//! Tests of work that moves shards between nearly full servers.

use std::fs;
use std::time::Duration;

use super::{with_capacities, write_synced};
use crate::common::cluster::text;
use crate::common::runner::tests;
use crate::common::wait_for;

tests![a_drain_pauses_at_the_floor_until_a_disk_is_added: Waits];

const SOON: Duration = Duration::from_secs(60);

/// Three of these servers have less space than the floor even while they are empty.
fn a_drain_pauses_at_the_floor_until_a_disk_is_added() {
    let cluster = with_capacities(&[80, 80, 80, 80]);
    let content = vec![7; 1 << 20];
    write_synced(&cluster.mnt().join("old"), &content).expect("the mount works");
    let (number, name) = wait_for("a server with a shard", SOON, || {
        let servers = cluster.status()["servers"].as_array()?.clone();
        let at = servers.iter().position(|it| it["used_bytes"].as_u64() >= Some(1 << 19))?;
        Some((at, servers[at]["name"].as_str()?.to_owned()))
    });
    let drain = cluster.okapifs(&["server", "drain", &name]);
    assert!(drain.status.success() && text(&drain).contains("will pause"), "{}", text(&drain));
    wait_for("the pause in the status", SOON, || {
        let reasons = cluster.status()["reasons"].to_string();
        reasons.contains("until there is more free space").then_some(())
    });
    write_synced(&cluster.mnt().join("new"), &content).expect("the mount works");

    cluster.have_done(&["server", "add"]);
    let drain = text(&cluster.okapifs(&["server", "drain", &name]));
    assert!(drain.contains("this leaves about"), "the new server counts at once: {drain}");
    wait_for("the end of the drain", SOON, || {
        (cluster.status()["servers"][number]["shards_left"] == 0).then_some(())
    });
    assert!(fs::read(cluster.mnt().join("old")).expect("the mount works") == content);
}
