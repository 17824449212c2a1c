//! Mirrors on real filesystems, and on disks that are full, unplugged or not mounted.

use std::fs::{self, File};
use std::os::fd::AsRawFd;
use std::path::Path;
use std::thread;
use std::time::Duration;

use super::disks::Disk;
use super::mirror::prepare;
use super::{
    HOME, PausedRun, assert_fails, assert_mirrored, killed_at, mirror, mirror_command, mirror_fails,
};
use crate::common::cluster::{Cluster, success};
use crate::common::files::make_tree;
use crate::common::mounts::shell;
use crate::common::tools::need;
use crate::common::wait_for;

/// EXT4_IOC_SHUTDOWN, and its flag that discards the journal's unwritten part.
const SHUTDOWN: (libc::Ioctl, u32) = (0x8004_587d, 2);

impl Disk {
    /// Loses all that has not reached the disk, and makes every further call fail.
    fn unplug(&self) {
        let root = File::open(&self.at).expect("opened");
        // SAFETY: this ioctl reads one u32, which outlives the call.
        assert_eq!(unsafe { libc::ioctl(root.as_raw_fd(), SHUTDOWN.0, &SHUTDOWN.1) }, 0);
    }
}

pub(super) fn ext4_that_is_unplugged_during_a_run_or_not_mounted() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, _) = prepare(&cluster, "for n in $(seq 150); do echo old > $n; done");
    let disk = Disk::new(&cluster, "ext4", 128);
    mirror(&source, &disk.at, &[]);
    assert_mirrored(&source, &disk.at);

    shell(&source, "for n in $(seq 150); do echo new > $n; done");
    // Each replaced file is linked into `replaced`, and there are more files than threads.
    let run = PausedRun::spawn(&mirror_command(&source, &disk.at, &[]), "linkat", 2);
    wait_for("a file is replaced", Duration::from_secs(120), || {
        fs::read_dir(disk.at.join(HOME).join("replaced")).expect("read").next()
    })
    .expect("read");
    disk.unplug();
    assert_fails(&run.finish(), "has stopped working");

    disk.unmount();
    mirror_fails(&source, &disk.at, &[], "mount the disk");
    assert_eq!(shell(&disk.at, "ls -A"), "");
    disk.mount();
    assert_eq!(shell(&disk.at, "cat $(seq 150) | grep -cxE 'old|new'"), "150\n");
    mirror(&source, &disk.at, &[]);
    assert_mirrored(&source, &disk.at);
    let kept =
        shell(&disk.at.join(HOME), "grep -rlx old replaced | xargs -n1 basename | sort -u | wc -l");
    assert_eq!(kept, "150\n");
}

pub(super) fn a_full_destination_keeps_the_last_complete_copy() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, _) = prepare(&cluster, "yes 1 | head -c 10M > a; yes 1 | head -c 4M > b");
    let disk = Disk::new(&cluster, "ext4", 32);
    let copy = disk.at.join("copy");
    let versions = |name: &str| {
        shell(&copy, &format!("find . -name {name} -exec head -qn1 {{}} + | sort | xargs"))
    };
    // Runs are told apart by the second in which they begin.
    let next_second = || {
        let now = shell(&source, "date +%s");
        wait_for("a second has passed", Duration::from_secs(10), || {
            (shell(&source, "date +%s") != now).then_some(())
        });
    };
    mirror(&source, &copy, &[]);
    shell(&source, "yes 2 | head -c 4M > b");
    mirror(&source, &copy, &[]);
    assert_eq!(versions("b"), "1 2\n");

    // An old version from a completed run gives way, but only if that helps.
    next_second();
    let free = rustix::fs::statvfs(&copy)
        .map(|disk| disk.f_bavail * disk.f_frsize)
        .expect("it is mounted");
    shell(&source, &format!("yes | head -c {} > large", free + (6 << 20)));
    mirror_fails(&source, &copy, &[], "the destination is full");
    assert_eq!(versions("b"), "1 2\n");
    next_second();
    shell(&source, &format!("yes | head -c {} > large", free + (1 << 20)));
    mirror(&source, &copy, &[]);
    assert_eq!(versions("b"), "2\n");

    // Files from the last complete copy do not.
    shell(&source, "rm a; yes 3 | head -c 8M > c; echo small > d");
    for _ in 0..2 {
        next_second();
        mirror_fails(&source, &copy, &[], "the destination is full");
        assert_eq!(["a", "b", "c", "d"].map(versions), ["1\n", "2\n", "\n", "small\n"]);
    }
    let trouble = cluster.status()["mirrors"][0]["trouble"].to_string();
    assert!(trouble.contains("is full") && !trouble.contains("c:"), "{trouble}");
    shell(&copy, &format!("rm -r {HOME}/replaced/*"));
    mirror(&source, &copy, &[]);
    assert_mirrored(&source, &copy);
}

pub(super) fn a_disk_without_modes_is_refused_while_all_users_can_read_it() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, _) = prepare(&cluster, "echo secret > file; chmod 600 file");
    let disk = Disk::new(&cluster, "exfat-fuse", 32);
    disk.unmount();
    success(&mut disk.script("chmod 755 . ..; mount.exfat-fuse $DEV at"));
    let copy = disk.at.join("copy");
    mirror_fails(&source, &copy, &[], "mount it with `-o umask=077`");
    assert_eq!(shell(&disk.at, "grep -rl secret . || true"), "");
    disk.unmount();
    disk.mount();
    mirror(&source, &copy, &[]);
    assert_eq!(shell(&copy, "cat file"), "secret\n");
}

pub(super) fn exfat_gets_the_content_and_unsupported_features_are_reported() {
    need(&["mount.exfat-fuse"]);
    let cluster = Cluster::new(3, 2, 1);
    let script = "mkdir Dir; echo 1 > Dir/file; echo 2 > Name; ln Name hard; ln -s Name soft; mkfifo pipe; chown 5 Name";
    let (source, _) = prepare(&cluster, script);
    let disk = Disk::new(&cluster, "exfat-fuse", 32);
    let list = |dir: &Path| {
        shell(dir, &format!("grep -r --exclude-dir={HOME} -D skip . | LC_ALL=C sort | xargs"))
    };
    let said = mirror(&source, &disk.at, &[]);
    for lack in [
        "the owner or group of 2 files",
        "hard links, so 2 names",
        "special files, so it lacks 2 files",
    ] {
        assert!(said.contains(lack), "{said}");
    }
    assert_eq!(list(&disk.at), "Dir/file:1 Name:2 hard:2\n");

    shell(&source, "mkdir dir; echo 3 > dir/file; echo 4 > name; echo 5 > 'a:b'; echo 6 > hard");
    mirror_fails(&source, &disk.at, &[], "3 paths could not be copied");
    shell(&source, "rm dir/file a:b");
    mirror_fails(&source, &disk.at, &[], "cannot tell this name from another");
    assert_eq!(list(&disk.at), "Dir/file:1 Name:6 hard:6\n");

    shell(&source, "rmdir dir; rm Name; mv Dir DIR");
    thread::scope(|scope| {
        let run = scope.spawn(|| mirror(&source, &disk.at, &[]));
        // These lookups keep `name` in the kernel's cache, as another spelling of `Name`.
        wait_for("the run has ended", Duration::from_secs(120), || {
            drop(fs::metadata(disk.at.join("name")));
            run.is_finished().then_some(())
        });
    });
    assert_eq!(list(&disk.at), "DIR/file:1 hard:6 name:4\n");
    assert!(mirror(&source, &disk.at, &["--verify"]).contains(" 0 copied"));
    assert_eq!(list(&disk.at), list(&source));
}

pub(super) fn only_changed_blocks_are_written_to_a_clone_or_in_place() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, plain) = prepare(&cluster, "yes | head -c 4M > image");
    let disk = Disk::new(&cluster, "xfs", 320);
    let copies = [(&disk.at, &[][..], "1\n"), (&plain, &["--in-place"], "0\n")];
    copies.iter().for_each(|(copy, flags, _)| drop(mirror(&source, copy, flags)));
    shell(
        &source,
        "echo changed | dd of=image bs=1M seek=2 conv=notrunc; fallocate -p -l 1M image",
    );
    for (copy, flags, kept) in copies {
        let said = mirror(&source, copy, flags);
        assert!(said.contains("1 copied (64.0 KiB)"), "{said}");
        assert_mirrored(&source, copy);
        assert_eq!(shell(&copy.join(HOME), "find replaced -type f | wc -l"), kept);
    }

    // The old version shares most of its blocks, so neither deleting it nor writing in place helps.
    shell(
        &disk.at.join(HOME),
        "mv replaced/* replaced/2001-01-01_00.00.00Z; fallocate -l $(($(stat -fc '%a * %S' .) - 2000000)) ballast",
    );
    let sums = || shell(&disk.at, "find . -name image -exec md5sum {} +");
    let before = sums();
    shell(&source, "yes no | dd of=image bs=1M seek=1 count=3 iflag=fullblock");
    mirror_fails(&source, &disk.at, &["--in-place"], "the destination is full");
    assert_eq!(sums(), before);
}

pub(super) fn a_second_cluster_holds_everything() {
    let (cluster, mut second) = (Cluster::new(3, 2, 1), Cluster::new(3, 2, 1));
    let (source, _) = prepare(&cluster, "echo old > file");
    cluster.save_key();
    cluster.have_done(&[
        "volume",
        "create",
        &source.join("secret").to_string_lossy(),
        "--encrypt-names",
    ]);
    make_tree(&source.join("secret/tree"), 40, 1, 2);
    let copy = second.mnt().join("copy");
    assert!(mirror(&source, &copy, &[]).contains("the copy of an encrypted volume is plain"));
    shell(
        &source,
        "mv secret moved; mv moved/tree moved/renamed; echo new > file; echo x > moved/new",
    );
    let said = mirror(&source, &copy, &[]);
    assert!(said.contains("2 copied (6 bytes), 2 renamed"), "{said}");
    second.kill_everything();
    assert_mirrored(&source, &second.add_mount().join("copy"));
    assert_eq!(shell(&copy.join(HOME), "cat replaced/*/file"), "old\n");
}

pub(super) fn files_that_are_missing_from_a_copy_return() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(
        &cluster,
        "mkdir a b c; for n in $(seq 20); do touch a/$n b/$n c/$n; done; touch x",
    );
    shell(cluster.scratch(), "mkdir -p 'copy/System Volume Information'");
    mirror(&source, &copy, &[]);
    shell(&copy, "rmdir System* && rm -r a b/* c");
    shell(&source, "echo new | tee a/1 b/1; mv x c");
    mirror(&source, &copy, &[]);
    assert_mirrored(&source, &copy);

    // The disk was mounted in a way that kept no owners.
    shell(&copy, &format!("chown 5 a/2; sed -i s/1/0/ {HOME}/abilities"));
    assert!(mirror(&source, &copy, &[]).contains(" 0 copied"));
    assert_mirrored(&source, &copy);
}

pub(super) fn old_versions_of_any_mirror_give_way_only_if_that_helps() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, _) = prepare(&cluster, "mkdir one two; truncate -s 20M one/file");
    let disk = Disk::new(&cluster, "exfat-fuse", 32);
    let [one, two] =
        ["one", "two"].map(|name| (source.join(name), disk.at.join(format!("my {name}"))));
    mirror(&one.0, &one.1, &[]);
    shell(&source, "rm one/file; truncate -s 1G two/file");
    mirror(&one.0, &one.1, &[]);
    let kept = || shell(&one.1, "find . -name file | wc -l");
    mirror_fails(&two.0, &two.1, &[], "the destination is full");
    assert_eq!(kept(), "1\n");
    shell(&source, "truncate -s 20M two/file");
    mirror(&two.0, &two.1, &[]);
    assert_eq!(kept(), "0\n");
}

pub(super) fn a_damaged_copy_stays_in_doubt_after_a_kill() {
    need(&["strace"]);
    let cluster = Cluster::new(3, 2, 1);
    let (source, copy) = prepare(&cluster, "yes | head -c 3M > file; touch -d @9 file");
    mirror(&source, &copy, &[]);
    shell(&copy, "printf x | dd of=file conv=notrunc; touch -d @9 file");
    let killed = killed_at(&mirror_command(&source, &copy, &["--verify"]), "pwrite64", 3).output();
    assert_eq!(killed.expect("run").status.code(), None);
    assert!(mirror(&source, &copy, &[]).contains(" 1 copied"));
    assert_mirrored(&source, &copy);
}

pub(super) fn an_overfilled_mirror_recovers_when_the_source_shrinks() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, _) = prepare(&cluster, "echo old > kept");
    let disk = Disk::new(&cluster, "ext4", 16);
    disk.unmount();
    shell(&disk.dir, "mkfs.ext4 -F -I 256 -N 400 $(losetup -nO NAME -j image)");
    disk.mount();
    mirror(&source, &disk.at, &[]);
    for fill in ["for n in $(seq 16); do yes | head -c 1M > $n; done", "touch $(seq 400)"] {
        shell(&source, &format!("mkdir dump; cd dump; {fill}"));
        mirror_fails(&source, &disk.at, &[], "the destination is full");
        shell(&source, "rm -r dump; [ -e new ] && touch $(seq 60) || yes | head -c 2M > new");
        // A run does not delete the files that were set aside in its own second.
        wait_for("a run succeeds", Duration::from_secs(120), || {
            mirror_command(&source, &disk.at, &[])
                .output()
                .expect("run")
                .status
                .success()
                .then_some(())
        });
        assert_mirrored(&source, &disk.at);
    }
}

pub(super) fn sshfs_gets_links_that_it_refuses_to_read() {
    let cluster = Cluster::new(3, 2, 1);
    let (source, _) =
        prepare(&cluster, "ln -s ../outside up; chown -h 5 up; ln -s /nowhere absolute");
    let disk = Disk::new(&cluster, "sshfs", 16);
    shell(&disk.dir, "touch back/outside");
    mirror(&source, &disk.at.join("copy"), &[]);
    let found = shell(&disk.dir, "readlink back/copy/*; stat -c %u back/outside");
    assert_eq!(found, "/nowhere\n../outside\n0\n");
}
