//! Tests of databases and backup programs that read snapshots, and of trees that contain
//! `.snapshot`.

use crate::common::cluster::{Cluster, OKAPIFS};
use crate::common::mounts::shell;
use crate::common::runner::tests;
use crate::common::tools::need;

tests![
    programs_that_take_shared_locks_read_snapshots,
    a_backup_of_mounted_snapshots_is_incremental,
    the_snapshot_directory_can_be_renamed_or_hidden
];

fn programs_that_take_shared_locks_read_snapshots() {
    need(&["sqlite3", "qemu-img", "flock"]);
    let mut cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    shell(&mnt, "sqlite3 db 'create table t(x); insert into t values(7)'");
    shell(&mnt, &format!("qemu-img create -qf qcow2 disk 1M; {OKAPIFS} snapshot create S ."));
    shell(&mnt, "sqlite3 db 'update t set x = 8'");
    let out = cluster.scratch().join("raw").display().to_string();
    for dir in [mnt.join(".snapshot/S"), cluster.mount_root_with("snapshot=S")] {
        assert_eq!(shell(&dir, "sqlite3 -readonly db 'select x from t'"), "7\n");
        shell(&dir, &format!("qemu-img convert disk {out}"));
        // A lock on the present file is not in the way.
        shell(&dir, &format!("flock {}/db flock -sn db flock -sn db true", mnt.display()));
    }
}

fn a_backup_of_mounted_snapshots_is_incremental() {
    need(&["tar"]);
    let mut cluster = Cluster::new(3, 2, 1);
    let (mnt, local) = (cluster.mnt(), cluster.scratch().display().to_string());
    let tar = format!(
        "tar --no-check-device -g {local}/state -cvf {local}/tar . 2>/dev/null | grep -v '/$'"
    );
    let numbers = "find . -mindepth 1 -printf '%i %p\\n' | sort; stat -c %i . dir/.. dir/same";

    shell(
        &mnt,
        &format!("mkdir dir; echo 1 | tee dir/same dir/changed; {OKAPIFS} snapshot create one ."),
    );
    let one = cluster.mount_root_with("snapshot=one");
    assert_eq!(shell(&one, numbers), shell(&mnt, numbers));
    assert_eq!(shell(&one, &tar), "./dir/changed\n./dir/same\n");

    shell(&mnt, &format!("echo 2 > dir/changed; {OKAPIFS} snapshot create two .; rm -r dir"));
    let two = cluster.mount_root_with("snapshot=two,rw");
    assert_eq!(shell(&two, &tar), "./dir/changed\n");
    assert_eq!(shell(&one, "cat dir/changed") + &shell(&two, "cat dir/changed"), "1\n2\n");
    assert!(shell(&two, "! touch new 2>&1").contains("Read-only"));
    assert_eq!(shell(&cluster.mount_root_with("snapshot=two,inode32"), "cat dir/same"), "1\n");
}

fn the_snapshot_directory_can_be_renamed_or_hidden() {
    let mut cluster = Cluster::new(3, 2, 1);
    shell(
        &cluster.mnt(),
        &format!("echo old | tee one two; {OKAPIFS} snapshot create S .; rm one two"),
    );
    for (option, file) in [("snapdir=.history", "one"), ("snapdir=off", "two")] {
        let mnt = cluster.mount_root_with(option);
        shell(&mnt, "test ! -e .snapshot; mkdir -p .snapshot/S; rm -r .snapshot");
        assert_eq!(mnt.join(".history/S/one").exists(), option != "snapdir=off");
        shell(&mnt, &format!("{OKAPIFS} restore {file}"));
        assert_eq!(shell(&mnt, &format!("cat {file}")), "old\n");
    }
}
