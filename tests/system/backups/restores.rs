//! Tests of `okapifs mirror --restore`.

use std::process::Command;

use serde_json::Value;

use super::disks::Disk;
use super::mirror::prepare;
use super::{
    HOME, assert_fails, assert_mirrored, join_guest, killed_at, mirror, mirror_command,
    mirror_fails, rsync_changes,
};
use crate::common::cluster::{Cluster, OKAPIFS, parse_json, success, text};
use crate::common::files::make_tree;
use crate::common::mounts::{shell, shell_as};
use crate::common::tools::need;

const RESTORE: &[&str] = &["--restore"];

/// Returns the settings and the use of all volumes.
fn volumes(cluster: &Cluster) -> Vec<String> {
    cluster.sync();
    let fields = "path data parity min_copies class quota_bytes quota_files used_files history_days protect_days encrypted";
    let describe = |volume: &Value| {
        Vec::from_iter(fields.split(' ').map(|field| volume[field].to_string())).join(" ")
    };
    let listed = parse_json(&cluster.okapifs(&["volume", "list", "--json"]));
    let mut all = Vec::from_iter(listed.as_array().expect("a list").iter().map(describe));
    all.sort();
    all
}

pub(super) fn a_destroyed_cluster_returns_with_its_ten_volumes() {
    need(&["rsync", "strace", "setfacl"]);
    let (old, new) = (Cluster::new(3, 2, 1), Cluster::new(3, 2, 1));
    old.save_key();
    old.have_done(&["server", "class", "server-1", "ssd"]);
    new.have_done(&["server", "class", "server-2", "ssd"]);
    let script = format!(
        r#"set -e; create() {{ {OKAPIFS} volume create "$@"; echo secret > "$1/file"; }}
        mkdir homes; create homes/alice --quota 1G; create homes/bob --history 3d
        create homes/bob/scratch --data 1 --parity 0 --class ssd --history off
        create "$(printf 'odd \377')" --data 1 --parity 2 --min-copies 3; create kept --protect 2d
        create private --encrypt; create private/inner; create hidden --encrypt-names; create full
        head -c 2M /dev/urandom > full/big; touch full/a full/b; {OKAPIFS} sync .
        {OKAPIFS} volume set full --quota 1M --quota-files 2; {OKAPIFS} volume set . --quota 9G
        chmod 700 homes/alice; chmod 751 .; mkdir .Trash-77
        cd homes/bob; mkdir dir; ln file dir/link; ln -s file soft; chown -h 5:6 soft; mkfifo pipe
        mknod null c 1 3; truncate -s 64M holes; echo end >> holes; chown 5 holes; chmod 4750 holes
        setfacl -m u:5:rX,d:g:6:rwx . dir; setfattr -n user.a -v 1 file dir ../../hidden ../..
        quota() {{ {OKAPIFS} quota set "$@"; }}; quota . --each-user 1G; quota . --user 5 none
        quota ../alice --user 77 1M --files 5; quota ../alice --group 78 2G; quota ../.. --user 9 1T"#
    );
    shell(&old.mnt(), &script);
    make_tree(&old.mnt().join("homes/alice/tree"), 50, 17, 1);
    shell(&old.mnt(), "chown -hR 77:78 homes/alice");
    let quotas = |cluster: &Cluster| {
        cluster.sync();
        parse_json(&cluster.okapifs(&["quota", &cluster.mnt().to_string_lossy(), "--json"]))
    };
    let expected_quotas = quotas(&old);
    assert!(expected_quotas.to_string().contains("\"quota_files\":5"), "{expected_quotas}");
    let (copy, expected) = (new.scratch().join("copy"), volumes(&old));
    assert_eq!(expected.len(), 10);
    mirror(&old.mnt(), &copy, &[]);
    for flags in [&[][..], &["--new-source"]] {
        mirror_fails(
            &new.mnt(),
            &copy,
            flags,
            "first get its files back with `okapifs mirror --restore",
        );
    }
    assert_mirrored(&old.mnt(), &copy);
    drop(old);

    mirror_fails(&copy, &new.mnt(), RESTORE, "okapifs key save");
    assert_eq!(shell(&new.mnt(), "ls -A"), "");
    new.save_key();
    let run = mirror_command(&copy, &new.mnt(), RESTORE);
    for (calls, nth) in [("pwrite64", 2), ("utimensat", 1), ("fremovexattr", 1)] {
        let output = killed_at(&run, calls, nth).output().expect("run");
        assert_eq!(output.status.code(), None, "{calls}: {}", text(&output));
        let entered = shell_as(77, &[77], new.scratch(), &format!("cd {}", new.mnt().display()));
        // The last kill comes when everything but the mark is in place.
        assert_eq!(entered.status.success(), calls == "fremovexattr");
    }
    let output = mirror_command(&copy, &new.mnt(), &["--restore", "--json"]).output().expect("run");
    let report = parse_json(&output);
    assert!(
        report["complete"] == true && report["copied"] == 0 && report["volumes"] == 10,
        "{report}"
    );

    assert_mirrored(&new.mnt(), &copy);
    assert_eq!(volumes(&new), expected);
    assert_eq!(quotas(&new), expected_quotas);
    assert_eq!(shell(&new.mnt(), "du -m homes/bob/holes"), "1\thomes/bob/holes\n");
    mirror_fails(&copy, &new.mnt(), RESTORE, "is not empty");
    new.assert_clean();
}

pub(super) fn a_restore_says_what_it_cannot_provide() {
    let (mut old, small) = (Cluster::new(3, 2, 1), Cluster::new(1, 1, 0));
    old.save_key();
    small.save_key();
    old.have_done(&["server", "class", "server-1", "ssd"]);
    let script = format!(
        "{OKAPIFS} volume create wide --quota 1G; {OKAPIFS} volume create fast --class ssd --parity 0
        {OKAPIFS} volume create hidden --encrypt-names; mkdir hidden/part
        echo text | tee wide/file fast/file hidden/part/file"
    );
    let (source, copy) = prepare(&old, &script);
    let (_, guest) = join_guest(&mut old);
    assert!(mirror(&guest, &copy, &[]).contains("quotas, history and protection are not recorded"));
    let said = mirror(&copy, &small.mnt().join("a"), RESTORE);
    for part in [
        "of the class ssd",
        "--min-copies is 1 instead of 2",
        "1+0 instead of 2+1",
        "no volume quota",
    ] {
        assert!(said.contains(part), "{said}");
    }
    assert_mirrored(&source, &small.mnt().join("a"));
    assert_eq!(volumes(&small).len(), 4);

    // A part of an encrypted volume stays encrypted.
    let part = old.scratch().join("part");
    mirror(&guest.join("hidden/part"), &part, &[]);
    small.have_done(&["volume", "create", &small.mnt().join("b").to_string_lossy()]);
    mirror_fails(&part, &small.mnt().join("b"), RESTORE, "restore into a new directory");
    mirror(&part, &small.mnt().join("c"), RESTORE);
    assert!(volumes(&small)[5].ends_with("\"contents-and-names\""));

    // The previous release recorded no volumes.
    shell(&copy.join(HOME), "echo damaged > volumes");
    mirror_fails(&copy, &small.mnt().join("d"), RESTORE, "is damaged");
    shell(&copy.join(HOME), "rm volumes");
    assert!(mirror(&copy, &small.mnt().join("d"), RESTORE).contains("recorded no volumes"));
    assert_mirrored(&source, &small.mnt().join("d"));
    assert_eq!(volumes(&small).len(), 6);
}

pub(super) fn a_restore_needs_only_a_readable_mirror() {
    need(&["strace"]);
    let cluster = Cluster::new(3, 2, 1);
    let (source, _) = prepare(&cluster, "mkdir a b; echo a > a/file; echo b > b/file");
    let (disk, restored) = (Disk::new(&cluster, "ext4", 32), cluster.mnt().join("restored"));
    mirror(&source, &disk.at, &[]);
    shell(&source, "mv a c; mv b a; mv c b");
    killed_at(&mirror_command(&source, &disk.at, &[]), "?renameat,renameat2", 4)
        .output()
        .expect("run");
    assert_eq!(shell(&disk.at, "ls"), "lost+found\n");
    mirror_fails(&disk.at, &cluster.mnt().join("early"), RESTORE, "did not finish");
    assert_eq!(shell(&cluster.mnt(), "cat early/*/file"), "b\na\n");

    // A path that fails keeps the directory closed, until the user gives that path up.
    shell(&source, "mkdir a/covered");
    mirror(&source, &disk.at, &[]);
    shell(&disk.at, "mount -o remount,ro .");
    let covered = format!(
        "mount -t tmpfs tmpfs a/covered; {OKAPIFS} mirror --restore . {}",
        restored.display()
    );
    let mut run = Command::new("unshare");
    run.args(["-m", "sh", "-c", &covered]).current_dir(&disk.at);
    assert_fails(&run.output().expect("run"), "cannot copy a/covered");
    assert_eq!(shell(&restored, "stat -c %a .; cat a/file"), "700\nb\n");
    success(&mut mirror_command(&disk.at, &restored, &["--restore", "--exclude", "a/covered"]));
    assert_eq!(rsync_changes(&source, &restored, &["--exclude=/a/covered"]), "");
}

pub(super) fn an_unfinished_restore_does_not_replace_a_backup() {
    need(&["strace"]);
    let cluster = Cluster::new(3, 2, 1);
    let script = format!("{OKAPIFS} volume create home; mkdir home/a; seq 9 | tee home/a/1 home/2");
    let (source, whole) = prepare(&cluster, &script);
    let (home, copy) = (source.join("home"), cluster.scratch().join("home"));
    mirror(&source, &whole, &[]);
    mirror(&home, &copy, &[]);
    shell(&home, "rm -r *");
    let killed = killed_at(&mirror_command(&copy, &home, RESTORE), "utimensat", 1).output();
    assert!(text(&killed.expect("run")).contains("replace the present ones"));

    mirror_fails(&home, &copy, &[], "has not finished");
    mirror_fails(&source, &whole, &[], "has not finished");
    assert_eq!(rsync_changes(&copy, &whole.join("home"), &["--omit-dir-times"]), "");
    mirror(&copy, &home, RESTORE);
    assert_eq!(shell(&home, "cat a/1 2 | wc -l"), "18\n");
    mirror(&source, &whole, &[]);
    assert_mirrored(&source, &whole);
}

pub(super) fn a_restore_keeps_private_files_private() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, disk) = prepare(&cluster, "mkdir -m 700 alice; mkdir -m 755 alice/thesis");
    let (thesis, copy) = (source.join("alice/thesis"), disk.join("thesis"));
    shell(cluster.scratch(), &format!("mkdir -m 700 {}", disk.display()));
    let restored_mode = |to: &str| {
        mirror(&copy, &source.join(to), RESTORE);
        shell(&source, &format!("stat -c %a {to}"))
    };
    mirror(&thesis, &copy, &[]);
    assert_eq!([restored_mode("a"), restored_mode("alice/b")], ["700\n", "755\n"]);
    shell(&source, "chmod 755 alice");
    mirror(&thesis, &copy, &[]);
    assert_eq!(restored_mode("c"), "755\n");
    // The previous release recorded neither volumes nor modes.
    shell(&copy.join(HOME), "rm volumes");
    assert_eq!(restored_mode("d"), "700\n");
}

pub(super) fn a_restore_leaves_no_half_of_an_excluded_directory() {
    need(&["strace"]);
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "mkdir big; seq 9 > big/file");
    let (restored, flags) = (cluster.mnt().join("restored"), ["--restore", "--exclude", "big"]);
    mirror(&source, &copy, &[]);
    killed_at(&mirror_command(&copy, &restored, RESTORE), "utimensat", 1).output().expect("run");
    mirror_fails(&copy, &restored, &flags, "has restored a part of it");
    shell(&restored, "rm -r big");
    mirror(&copy, &restored, &flags);
    assert_eq!(shell(&restored, "ls"), "");
}
