//! Tests of the quotas for users and groups, on real mounts.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Output;
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::cluster::{Cluster, parse_json, text};
use crate::common::mounts::{finish, shell, shell_as, spawn, two_mounts};
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    one_user_fills_a_quota_from_two_mounts_and_the_others_go_on,
    a_group_shares_a_quota_and_users_see_only_their_own: Quick,
    quotas_follow_the_id_map_of_a_mount,
    a_restore_that_a_quota_stops_leaves_the_present_files,
    a_restore_into_a_full_group_changes_nothing,
    quotas_reveal_no_hidden_volume_and_no_user_outside_a_subtree,
];

const MIB: u64 = 1 << 20;
const EDQUOT: &str = "Disk quota exceeded";
const ALICE: u32 = 61_001;
const BOB: u32 = 61_002;
const PHYSICS: u32 = 62_000;

/// Runs a shell line as a user who is also in the group [`PHYSICS`], unless it is root.
fn as_user(user: u32, dir: &Path, line: &str) -> Output {
    shell_as(user, &[user, PHYSICS][..if user == 0 { 1 } else { 2 }], dir, line)
}

fn succeeds(user: u32, dir: &Path, line: &str) -> String {
    let output = as_user(user, dir, line);
    assert!(output.status.success(), "{line}: {}", text(&output));
    text(&output)
}

fn fails(user: u32, dir: &Path, line: &str, message: &str) {
    let output = as_user(user, dir, line);
    assert!(!output.status.success() && text(&output).contains(message), "{line}: {output:?}");
}

fn quotas(user: u32, dir: &Path) -> Vec<Value> {
    parse_json(&as_user(user, dir, "okapifs quota . --json")).as_array().expect("a list").clone()
}

fn used_bytes(dir: &Path, id: u32) -> u64 {
    let row = quotas(0, dir).into_iter().find(|row| row["id"] == id).expect("it is listed");
    row["used_bytes"].as_u64().expect("it is counted")
}

fn open_to_users(cluster: &Cluster) {
    need(&["setpriv"]);
    fs::set_permissions(cluster.scratch(), Permissions::from_mode(0o755)).expect("changed");
}

fn one_user_fills_a_quota_from_two_mounts_and_the_others_go_on() {
    need(&["rsync"]);
    let (cluster, one, two) = two_mounts();
    open_to_users(&cluster);
    let (users, mnt) = (ALICE..ALICE + 8, one.display());
    for user in users.clone() {
        let fill = "for n in 1 2 3 4; do head -c 256K /dev/urandom > work/$n; done; ln work/1 link";
        let line = format!(
            "mkdir -p old/{user}/work; (cd old/{user}; {fill}); chown -R {user}:{user} old/{user}"
        );
        shell(cluster.scratch(), &line);
    }
    succeeds(0, &one, "okapifs volume create home");
    shell(cluster.scratch(), &format!("rsync -aH old/ {mnt}/home/; sync {mnt}"));
    succeeds(0, &one, "okapifs quota set home --each-user 8M");
    assert!(users.clone().all(|user| used_bytes(&two, user) == MIB));

    let writers = [(&one, "one"), (&two, "two")].map(|(mount, name)| {
        let dd = format!("dd if=/dev/zero of={name} bs=64K count=1000 conv=fsync 2>&1 || true");
        let script = format!("setpriv --reuid {ALICE} --regid {ALICE} --clear-groups {dd}");
        spawn(&mount.join(format!("home/{ALICE}")), &script)
    });
    for said in writers.map(finish) {
        assert!(said.contains(EDQUOT), "{said}");
    }
    cluster.sync();
    // Each mount may fill the remainder that it last heard of.
    let used = used_bytes(&one, ALICE);
    assert!((8 * MIB..=MIB + 2 * 7 * MIB).contains(&used), "{used}");
    for mount in [&one, &two] {
        fails(ALICE, mount, &format!("head -c 1 /dev/zero > home/{ALICE}/more"), EDQUOT);
        succeeds(
            BOB,
            mount,
            &format!("head -c 3M /dev/zero > home/{BOB}/data; sync home/{BOB}/data"),
        );
    }

    let advice = format!("nearly full quotas: user {ALICE} in /home");
    assert!(text(&cluster.okapifs(&["status"])).contains(&advice));
    assert_eq!(cluster.status()["health"], "ok");
    let series =
        format!(r#"okapifs_owner_quota_bytes{{volume="/home",owner="user {ALICE}"}} {}"#, 8 * MIB);
    assert!(text(&cluster.okapifs(&["metrics"])).contains(&series));
    let has_event = || cluster.events().contains("reached its quota of bytes").then_some(());
    wait_for("the event", Duration::from_secs(20), has_event);

    succeeds(
        ALICE,
        &two.join(format!("home/{ALICE}")),
        "rm one two; head -c 6M /dev/zero > new; sync new",
    );
    assert_eq!(used_bytes(&one, ALICE), 7 * MIB);
    for mount in [&one, &two] {
        succeeds(0, mount, "okapifs sync .");
    }
    assert!(!cluster.mount_log().contains("parked"));
    cluster.assert_clean();
}

fn a_group_shares_a_quota_and_users_see_only_their_own() {
    let cluster = Cluster::new(3, 2, 1);
    open_to_users(&cluster);
    let mnt = &cluster.mnt();
    succeeds(0, mnt, &format!("mkdir -m 777 own; mkdir -m 2777 shared; chgrp {PHYSICS} shared"));
    fails(0, mnt, &format!("okapifs quota set shared --group {PHYSICS} 1M"), "name that volume");
    fails(0, mnt, "okapifs quota set . --user no-such-user 1M", "no user named");
    fails(0, mnt, "okapifs quota set . --each-user 0", "or none");
    fails(ALICE, mnt, &format!("okapifs quota set . --user {ALICE} 1T"), "as root");
    succeeds(0, mnt, &format!("okapifs quota set . --group {PHYSICS} 1M"));
    succeeds(0, mnt, "okapifs quota set . --each-user 4M --files 5");
    succeeds(0, mnt, &format!("okapifs quota set . --user {BOB} --files none"));

    succeeds(ALICE, mnt, "head -c 600K /dev/zero | tee own/a > shared/a");
    fails(BOB, mnt, "head -c 600K /dev/zero > shared/b", EDQUOT);
    fails(ALICE, mnt, &format!("chgrp {PHYSICS} own/a"), EDQUOT);
    fails(ALICE, mnt, "cp own/a shared/copy", EDQUOT);
    fails(ALICE, mnt, "mkdir own/d; touch own/d/1 own/d/2", EDQUOT);
    succeeds(BOB, mnt, "cd own; touch 1 2 3 4 5 6");
    succeeds(
        0,
        mnt,
        &format!("rm shared/b; chown {BOB}:{PHYSICS} own/a; head -c 5M /dev/zero > root; sync ."),
    );

    let brief = |row: &Value| json!([row["id"], row["quota_bytes"], row["quota_files"]]);
    let seen_by = |user| Vec::from_iter(quotas(user, mnt).iter().map(brief));
    let (alice, bob) = (json!([ALICE, 4 * MIB, 5]), json!([BOB, 4 * MIB, null]));
    let group = json!([PHYSICS, MIB, null]);
    assert_eq!(seen_by(ALICE), [alice.clone(), group.clone()]);
    assert_eq!(seen_by(0), [json!([null, 4 * MIB, 5]), json!([0, null, null]), alice, bob, group]);
    assert!(succeeds(0, mnt, "okapifs du --by-user").lines().any(|line| line.ends_with(" root")));

    succeeds(0, mnt, &format!("okapifs quota set . --user {BOB} --files default"));
    fails(BOB, mnt, "touch own/7", EDQUOT);
    succeeds(0, mnt, &format!("okapifs quota set . --group {PHYSICS} none"));
    succeeds(0, mnt, "okapifs quota set . --each-user none --files none");
    succeeds(BOB, mnt, "head -c 5M /dev/zero > shared/b");
    assert!(quotas(0, mnt).is_empty());
    cluster.assert_clean();
}

fn quotas_follow_the_id_map_of_a_mount() {
    let mut cluster = Cluster::new(3, 2, 1);
    open_to_users(&cluster);
    let mnt = &cluster.mnt();
    let (_, guest) = &cluster.join_guest(&["--admin", &format!("--uid-map={ALICE}:{BOB}:1")], "/");
    succeeds(0, guest, &format!("chmod 777 .; okapifs quota set . --user {ALICE} 1M"));
    fails(ALICE, guest, "head -c 2M /dev/zero > file", EDQUOT);
    succeeds(ALICE, guest, "sync file");
    assert_eq!((used_bytes(guest, ALICE), used_bytes(mnt, BOB)), (MIB, MIB));
    assert_eq!(quotas(ALICE, guest)[0]["id"], ALICE);
    succeeds(ALICE, mnt, "head -c 2M /dev/zero > unmapped");
}

fn a_restore_that_a_quota_stops_leaves_the_present_files() {
    let cluster = Cluster::new(3, 2, 1);
    open_to_users(&cluster);
    let mnt = &cluster.mnt();
    succeeds(0, mnt, "chmod 777 .");
    succeeds(ALICE, mnt, "head -c 900K /dev/zero | tee writable fits > read-only");
    succeeds(0, mnt, "okapifs snapshot create old .");
    succeeds(ALICE, mnt, "echo new | tee writable > read-only; chmod 444 read-only");
    succeeds(ALICE, mnt, "head -c 900K /dev/urandom > fits");
    succeeds(0, mnt, "okapifs snapshot create new .; okapifs quota set . --each-user 1M");
    for name in ["writable", "read-only"] {
        fails(ALICE, mnt, &format!("okapifs restore {name} --snapshot old"), "raise the quota");
        assert_eq!(fs::read_to_string(mnt.join(name)).expect("it stays"), "new\n");
    }
    succeeds(ALICE, mnt, "okapifs restore fits --snapshot old; cmp fits .snapshot/old/fits");
}

fn a_restore_into_a_full_group_changes_nothing() {
    let cluster = Cluster::new(3, 2, 1);
    open_to_users(&cluster);
    let mnt = &cluster.mnt();
    succeeds(0, mnt, &format!("chgrp {PHYSICS} .; chmod 2777 ."));
    succeeds(ALICE, mnt, "head -c 900K /dev/zero | tee theirs > regrouped");
    succeeds(0, mnt, "okapifs snapshot create old .");
    succeeds(ALICE, mnt, &format!("rm theirs; echo new > regrouped; chgrp {ALICE} regrouped"));
    succeeds(BOB, mnt, "echo new > theirs");
    succeeds(
        0,
        mnt,
        &format!("okapifs snapshot create new .; okapifs quota set . --group {PHYSICS} 1K"),
    );
    for (user, name) in [(0, "theirs"), (ALICE, "regrouped")] {
        fails(user, mnt, &format!("okapifs restore {name} --snapshot old"), "raise the quota");
        assert_eq!(fs::read_to_string(mnt.join(name)).expect("it stays"), "new\n");
    }
}

fn quotas_reveal_no_hidden_volume_and_no_user_outside_a_subtree() {
    let mut cluster = Cluster::new(3, 2, 1);
    open_to_users(&cluster);
    let mnt = &cluster.mnt();
    succeeds(0, mnt, "mkdir -m 700 secret; mkdir public; okapifs quota set . --each-user 1M");
    for volume in ["secret/plan", "public/open"] {
        let set = format!("okapifs quota set {volume} --group {PHYSICS} 1M");
        succeeds(0, mnt, &format!("okapifs volume create {volume}; {set}"));
    }
    let volumes =
        |user, dir| Vec::from_iter(quotas(user, dir).iter().map(|row| row["volume"].clone()));
    assert_eq!(volumes(ALICE, mnt), ["/", "/public/open"]);
    let (_, guest) = &cluster.join_guest(&["--subtree", "/public"], "/public");
    assert_eq!(volumes(0, guest), ["/public/open"; 2]);
    // A new user has no files yet.
    succeeds(0, mnt, "okapifs volume create homes; okapifs quota set homes --each-user 2M");
    assert_eq!(volumes(ALICE, mnt), ["/", "/homes", "/public/open"]);
}
