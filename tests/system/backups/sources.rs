//! Sources with obstacles or secrets, and the way back into a new cluster.

use std::fs;
use std::process::Command;
use std::time::Duration;

use super::disks::Disk;
use super::mirror::prepare;
use super::{
    PausedRun, assert_mirrored, join_guest, killed_at, mirror, mirror_command, mirror_fails,
};
use crate::common::cluster::{Cluster, OKAPIFS, success};
use crate::common::mounts::{shell, shell_as, xattr};
use crate::common::tools::need;
use crate::common::wait_for;

pub(super) fn no_user_or_mount_stops_the_rest_of_a_mirror() {
    let mut cluster = Cluster::new(3, 2, 1);
    let volumes =
        format!("{OKAPIFS} volume create user; {OKAPIFS} volume create covered; touch covered/old");
    let (source, copy) = prepare(&cluster, &volumes);
    let plain = cluster.mount_root_with("snapdir=off").join("source");
    shell(&plain, "mkdir .snapshot user/.snapshot; echo x > user/.snapshot/file");
    assert!(fs::create_dir(source.join(xattr(&source, "user.okapifs.snapdir"))).is_err());
    mirror(&source, &copy, &[]);
    assert_mirrored(&source, &copy);

    shell(&source, "rm covered/old; echo new > user/new");
    let run = format!(
        "unshare -m sh -c 'mount -t tmpfs tmpfs covered; ! {OKAPIFS} mirror . {} 2>&1'",
        copy.display()
    );
    let said = shell(&source, &run);
    assert!(
        said.contains("covered is not copied") && said.contains("cannot copy covered"),
        "{said}"
    );
    assert!(copy.join("user/new").exists() && copy.join("covered/old").exists());
    mirror(&source, &copy, &[]);
    assert_mirrored(&source, &copy);
}

pub(super) fn a_restricted_client_reads_a_file_whose_first_name_is_elsewhere() {
    let mut cluster = Cluster::new(3, 2, 1);
    let script = "for n in kept removed; do echo $n > ../$n; ln ../$n .; done";
    let (source, copy) = prepare(&cluster, script);
    cluster.have_done(&["snapshot", "create", "before", &cluster.mnt().to_string_lossy()]);
    shell(&source, "rm removed");
    let (config, guest) = join_guest(&mut cluster);
    assert_eq!(shell(&guest, "cat kept .snapshot/before/removed"), "kept\nremoved\n");
    mirror(&guest, &copy, &[]);
    assert_mirrored(&source, &copy);
    let status = success(Command::new(OKAPIFS).args(["--cluster", &config, "status"]));
    assert!(status.contains(&*copy.to_string_lossy()), "{status}");
}

pub(super) fn a_copy_is_closed_before_it_gets_private_content() {
    need(&["strace"]);
    let cluster = Cluster::new(3, 2, 1);
    let script =
        "mkdir -p closed given denied private/moved; chown 77 given; chmod 700 given private
        echo secret > private/moved/file; echo secret > private/file; echo public > image";
    let (source, copy) = prepare(&cluster, script);
    mirror(&source, &copy, &[]);
    shell(
        &source,
        "chmod 700 closed image; chown 78 given; setfacl -m u:77:- denied; rm private/moved/file
        mv private/moved .; mv private/file closed; echo secret | tee given/new denied/new image",
    );
    let assert_private = || {
        let found = shell_as(77, &[77], &copy, "grep -rs secret . || true");
        assert!(found.status.success() && found.stdout.is_empty(), "{found:?}");
    };
    let run = mirror_command(&source, &copy, &["--in-place"]);
    killed_at(&run, "?renameat,renameat2", 4).output().expect("run");
    mirror_fails(cluster.scratch(), &copy, &[], "is not on an OkapiFS mount");
    assert_eq!(shell(&copy, "cat moved/file closed/file"), "secret\nsecret\n");
    assert_private();
    // The run stops again and again, so that each state lasts.
    let paused = PausedRun::spawn(&run, "fsync", "1+");
    assert!(paused.finish_with(assert_private).status.success());
    assert_mirrored(&source, &copy);
}

pub(super) fn records_and_logs_keep_encrypted_names_private() {
    let cluster = Cluster::supervised(3, 2, 1);
    cluster.save_key();
    let (top, copy) =
        prepare(&cluster, &format!("{OKAPIFS} volume create v --encrypt-names; mkdir v/SECRET"));
    mirror(&top.join("v/SECRET"), &copy, &["--every", "1s"]);
    shell(&top, "mv v/SECRET v/other");
    let status = wait_for("a run has failed", Duration::from_secs(60), || {
        Some(cluster.status().to_string()).filter(|it| it.contains("the source cannot be read"))
    });
    assert!(status.contains("/v/...") && !status.contains("SECRET"), "{status}");
    assert_eq!(shell(&cluster.root(), "stat -c %a mirrors.toml logs/mirror.log"), "600\n600\n");
}

pub(super) fn the_manual_restores_a_mirror_into_a_new_cluster() {
    let (cluster, new) = (Cluster::new(3, 2, 1), Cluster::new(3, 2, 1));
    let (source, _) = prepare(&cluster, "mkdir dir");
    let disk = Disk::new(&cluster, "ext4", 32);
    let copy = disk.at.join("photos");
    for script in [
        &format!(
            "{OKAPIFS} volume create dir/v; {OKAPIFS} volume create dir/v/w; echo 1 | tee a dir/v/b dir/v/w/c"
        ),
        "ln a dir/a; ln dir/v/b dir/v/b2; setfacl -Rm u:5:rX,d:g:6:rwx dir; truncate -s 64M dir/v/holes",
        "mv dir moved; setfattr -n user.a -v 1 a moved/v/w; echo 2 >> moved/v/holes; ln -s a s; chown -h 5:6 s a",
        "rm moved/v/b; ln moved/v/w/c moved/v/w/d; setfacl -b moved/v/b2; echo 3 >> a; mkfifo moved/p",
    ] {
        shell(&source, &format!("set -e; {script}"));
        mirror(&source, &copy, &[]);
    }
    let manual = include_str!("../../../docs/backups.md");
    let restore = manual.lines().find_map(|line| line.strip_prefix("okapifs mirror --restore "));
    let paths = restore.expect("documented").replace("/mnt/okapi", ".");
    let paths = paths.replace("/mnt/usb", &disk.at.to_string_lossy());
    shell(&new.mnt(), &format!("{OKAPIFS} mirror --restore {paths}"));
    let compare = format!(
        "rsync -niaHAXc --delete {}/ restored/; du -m restored/moved/v/holes",
        source.display()
    );
    assert_eq!(shell(&new.mnt(), &compare), "1\trestored/moved/v/holes\n");
}

pub(super) fn the_mirror_of_a_source_in_a_private_directory_is_private() {
    let cluster = Cluster::new(3, 2, 1);
    shell(&cluster.mnt(), "mkdir -m 700 home; mkdir -m 755 home/photos");
    let (source, disk) =
        (cluster.mnt().join("home/photos"), tempfile::tempdir().expect("temporary directory"));
    shell(disk.path(), "chmod 755 .");
    // The second run copies the top directory's attributes again.
    for name in ["first", "second"] {
        shell(&source, &format!("echo text > {name}"));
        mirror(&source, &disk.path().join("copy"), &[]);
        assert_eq!(shell(disk.path(), &format!("stat -c %a copy; cat copy/{name}")), "700\ntext\n");
    }
    assert_eq!(shell(disk.path(), "cat copy/.okapifs-mirror/mode"), "755\n");
}
