//! Tests of the forecasts for a 2+1 volume on servers of 100 GiB, of which 95 GiB take new data.

use super::*;
use okapifs_protocol::types::{ServerDuty, VolumeEntry, VolumePolicy, Width};
use okapifs_protocol::wire::admin::ServerStatus;
use okapifs_protocol::wire::machines::samples::server;

/// Each server is given as its machine and its used GiB, and is named by its position.
#[track_caller]
fn assert_says(servers: &[(u8, u64)], work: Work<'_>, warns: bool, words: &str) {
    let servers = Vec::from_iter(servers.iter().zip(1..).map(|((machine, gib), number)| {
        ServerStatus { used_bytes: gib << 30, ..server(&format!("s{number}"), *machine) }
    }));
    let policy = VolumePolicy::of_width(Width { data: 2, parity: 1 });
    let bytes = servers.iter().map(|server| server.used_bytes).sum::<u64>() / 3 * 2;
    let root = Stored { entry: VolumeEntry::new(VolumeId::ROOT, &policy), path: "/".into(), bytes };
    let Forecast { notes, warnings } = Forecast::new(&estimate::all(&servers, &[root], work), work);
    assert!(
        if warns { &warnings } else { &notes }.concat().contains(words),
        "{notes:?} {warnings:?}"
    );
}

fn four(gib: u64) -> [(u8, u64); 4] {
    [1, 2, 3, 4].map(|machine| (machine, gib))
}

#[test]
fn a_drain_says_what_it_leaves_or_lacks() {
    let names = ["s1".to_owned()];
    let changes = ServerChanges { duty: Some(ServerDuty::Drain), ..ServerChanges::default() };
    let drain = Work::Servers(&names, changes);
    assert_says(&four(30), drain, false, "leaves about 110.0 GiB");
    assert_says(&four(63), drain, true, "older than a day will be dropped");
    assert_says(&four(75), drain, true, "lack about 33.8 GiB");
    assert_says(&[(1, 60), (1, 0), (2, 60), (3, 60)], drain, false, "leaves about 70.0 GiB");
    assert_says(&[(1, 96), (1, 0), (2, 96), (3, 96)], drain, false, "leaves about 0 bytes");
    // The other machines have space, but also a shard of every stripe.
    assert_says(&[1, 1, 2, 2, 3, 3].map(|machine| (machine, 55)), drain, true, "about 15.0 GiB");
}

#[test]
fn a_full_cluster_needs_a_new_machine_or_disks_in_several() {
    let arrival = |domain| Work::Arrival { server: "s4", domain };
    let servers = [(1, 95), (2, 95), (3, 95), (4, 0)];
    assert_says(&servers, arrival("host4"), false, "leaves about 63.3 GiB");
    assert_says(&servers, arrival("host1"), true, "on another machine too");
}

#[test]
fn only_a_rewrite_that_needs_more_space_warns() {
    let parity = |parity| {
        Work::Rewrite(VolumeId::ROOT, VolumeChanges { parity, ..VolumeChanges::default() })
    };
    assert_says(&four(30), parity(Some(2)), false, "leaves about 110.0 GiB");
    assert_says(&four(75), parity(Some(2)), true, "lack about 45.0 GiB");
    assert_says(&four(75), parity(Some(2)), true, "all history");
    assert_says(&four(93), parity(Some(0)), false, "leaves about 132.0 GiB");
    assert_says(&four(93), parity(None), false, "leaves about 5.3 GiB");
}

#[test]
fn a_write_that_fills_the_servers_warns_of_the_history() {
    assert_says(&four(80), Work::Write(VolumeId::ROOT, 39 << 30), true, "all history");
}
