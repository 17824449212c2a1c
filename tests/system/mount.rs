//! Tests of mounts as programs see them: files read back unchanged, whatever happens to the cluster
//! in between.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Barrier;
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, OKAPIFS, pids_in, send, success, text};
use crate::common::daemons::Mount;
use crate::common::files::{Random, assert_same, copy, files_below, make_tree, sha256};
use crate::common::runner::{long, skip, tests};
use crate::common::{stays, wait_for};
use crate::seeded::steps;

tests![
    a_tree_survives_everything,
    random_operations_behave_as_on_a_local_filesystem,
    two_mounts_are_one_directory,
    a_copy_goes_on_when_a_server_is_killed,
    a_copy_goes_on_when_a_server_hangs,
    three_ways_to_an_md5_agree,
    one_flipped_bit_is_found_and_mended: Quick,
    a_server_starts_from_its_shards_alone,
    small_files_are_packed_and_seen_elsewhere_at_once,
    space_comes_back,
    simultaneous_first_clones_keep_their_holes: Quick,
    mount_and_fstab_work: Quick,
    a_mount_without_an_agent_is_back_when_it_was_killed,
    bg_keeps_the_place_until_the_cluster_is_back: Waits,
    up_mounts_again_right_after_an_unmount,
    unmounting_finishes_while_the_cluster_is_unreachable: Waits,
    the_keeper_of_an_old_mount_does_not_touch_the_next_mount,
    a_forced_unmount_ends_a_mount_that_is_in_use: Waits,
    a_mount_that_is_cut_off_the_kernel_is_back,
    nothing_dead_is_left_when_all_is_stopped,
    a_client_learns_where_the_monitors_are,
    a_cluster_that_is_back_is_used_again,
];

fn a_tree_survives_everything() {
    let cluster = Cluster::new(3, 2, 1);
    let source = cluster.scratch().join("source");
    let (files, large_mib) = if long() { (5000, 200) } else { (300, 30) };
    make_tree(&source, files, large_mib, 1);
    let copied = cluster.mnt().join("copy");
    copy(&source, &copied);
    assert_same(&source, &copied);
    let sparse = fs::metadata(copied.join("sparse")).expect("copied");
    assert!(sparse.blocks() * 512 < 4 << 20, "holes take space: {}", sparse.blocks());
    cluster.sync();

    cluster.signal_server("server-2", libc::SIGKILL);
    assert_same(&source, &copied);
    cluster.up();
    assert_same(&source, &copied);

    cluster.down();
    assert!(cluster.pids().is_empty());
    cluster.up();
    assert_same(&source, &copied);

    let second = cluster.mnt().join("second copy");
    copy(&source, &second);
    cluster.sync();
    cluster.kill_everything();
    cluster.up();
    assert_same(&source, &copied);
    assert_same(&source, &second);
    cluster.assert_clean();

    success(Command::new("rm").arg("-rf").arg(&copied).arg(&second));
    assert_eq!(fs::read_dir(cluster.mnt()).expect("read").count(), 0);
}

fn random_operations_behave_as_on_a_local_filesystem() {
    let cluster = Cluster::new(3, 2, 1);
    let mounts = [cluster.mnt()];
    for seed in 1..=if long() { 40 } else { 2 } {
        steps::compare(&mounts, &cluster.scratch().join(seed.to_string()), seed, 1000);
    }
    cluster.sync();
    cluster.assert_clean();
}

fn two_mounts_are_one_directory() {
    let mut cluster = Cluster::new(3, 2, 1);
    let mounts = [cluster.mnt(), cluster.add_mount()];
    for seed in 101..=if long() { 140 } else { 102 } {
        steps::compare(&mounts, &cluster.scratch().join(seed.to_string()), seed, 1000);
    }
    cluster.sync();
    cluster.assert_clean();
}

fn a_copy_goes_on_when_a_server_is_killed() {
    a_copy_goes_on(libc::SIGKILL);
}

fn a_copy_goes_on_when_a_server_hangs() {
    a_copy_goes_on(libc::SIGSTOP);
}

/// Copies a file while one of three servers stops answering; no write waits long and no byte is
/// lost.
fn a_copy_goes_on(signal: i32) {
    let cluster = Cluster::new(3, 2, 1);
    let mib = if long() { 1024 } else { 256 };
    let source = cluster.scratch().join("source");
    fill(&source, mib);
    let expected = sha256(&source);
    // What lies on the victim when it goes is at risk from then on.
    fs::copy(&source, cluster.mnt().join("before")).expect("copied");
    cluster.sync();
    let target = cluster.mnt().join("target");
    let victim = cluster.server_pid("server-2");

    let longest = copy_and_meanwhile(&source, &target, mib / 4, || {
        send(victim, signal);
    });
    println!("longest write with signal {signal}: {longest:?}");
    // The promise is 2 s; a loaded machine gets some slack.
    assert!(longest < Duration::from_secs(6), "a write took {longest:?}");
    assert_eq!(sha256(&target), expected, "while the server is gone");

    let status = cluster.wait_server("server-2", false);
    assert_ne!(status["health"], "ok", "{status}");
    assert!(status["reasons"].as_array().is_some_and(|reasons| !reasons.is_empty()), "{status}");
    assert!(status["stripes"]["at_risk"].as_u64() > Some(0), "{status}");

    send(victim, libc::SIGCONT);
    cluster.up();
    cluster.wait_server("server-2", true);
    assert_eq!(sha256(&target), expected, "after the server is back");
    assert_eq!(sha256(&cluster.mnt().join("before")), expected, "written before");
    cluster.sync();
    cluster.assert_clean();
}

fn fill(path: &Path, mib: usize) {
    let mut random = Random::new(7);
    let mut buffer = random.bytes(1 << 20);
    let mut file = File::create(path).expect("made");
    for _ in 0..mib {
        for block in buffer.chunks_mut(4096) {
            block[..8].copy_from_slice(&random.next().to_le_bytes());
        }
        file.write_all(&buffer).expect("written");
    }
}

/// Copies as cp(1) does, calls `meanwhile` after so many MiB, ends with fsync; the longest write.
fn copy_and_meanwhile(
    from: &Path,
    to: &Path,
    after_mib: usize,
    meanwhile: impl FnOnce(),
) -> Duration {
    let mut from = File::open(from).expect("there");
    let mut to = File::create(to).expect("made");
    let mut buffer = vec![0; 1 << 20];
    let mut meanwhile = Some(meanwhile);
    let mut longest = Duration::ZERO;
    let mut written = 0;
    loop {
        let read = from.read(&mut buffer).expect("read");
        if read == 0 {
            break;
        }
        let since = Instant::now();
        to.write_all(&buffer[..read]).expect("a write failed");
        longest = longest.max(since.elapsed());
        written += 1;
        if written == after_mib {
            meanwhile.take().expect("once")();
        }
    }
    to.sync_all().expect("fsync failed");
    longest
}

fn three_ways_to_an_md5_agree() {
    let cluster = Cluster::new(3, 2, 1);
    let mut random = Random::new(3);
    for (name, size) in [("empty", 0), ("small", 5000), ("a block", 4096), ("big one", 20 << 20)] {
        let file = cluster.mnt().join(name);
        fs::write(&file, random.bytes(size)).expect("written");
        assert_md5(&file);
    }
    // A change of content is seen at once.
    let file = cluster.mnt().join("big one");
    let changed = File::options().write(true).open(&file).expect("opened");
    changed.write_all_at(b"changed", 12_345).expect("written");
    assert_md5(&file);
    changed.set_len(10_000_001).expect("cut");
    assert_md5(&file);
}

fn assert_md5(file: &Path) {
    let theirs = success(Command::new("md5sum").arg(file));
    assert_eq!(success(Command::new(OKAPIFS).arg("md5sum").arg(file)), theirs);
    let getfattr = Command::new("getfattr")
        .args(["--only-values", "--absolute-names", "-n", "user.okapifs.md5"])
        .arg(file)
        .output();
    match getfattr {
        Ok(output) => assert!(theirs.starts_with(&text(&output)), "{theirs} {}", text(&output)),
        Err(error) => eprintln!("getfattr(1) is not installed, that way is left out: {error}"),
    }
}

fn one_flipped_bit_is_found_and_mended() {
    let mut cluster = Cluster::new(3, 2, 1);
    let content = Random::new(5).bytes(3 << 20);
    let file = cluster.mnt().join("precious file");
    fs::write(&file, &content).expect("written");
    cluster.sync();
    cluster.assert_clean();

    let server = flip_a_bit(&cluster.root(), &content[1 << 20..][..4096]);
    let output = cluster.okapifs(&["check", "--data"]);
    let said = text(&output);
    assert!(!output.status.success(), "the damage was not found: {said}");
    assert!(said.contains("/precious file"), "{said}");
    assert!(said.contains("stripe "), "{said}");
    assert!(said.contains(&server), "{said}");

    let elsewhere = cluster.add_mount().join("precious file");
    assert!(fs::read(elsewhere).expect("read") == content, "a reader got wrong bytes");
    wait_for("the shard is made anew", Duration::from_secs(30), || {
        cluster.okapifs(&["check", "--data"]).status.success().then_some(())
    });
}

/// Flips one bit of that block where a server has stored it; which server.
fn flip_a_bit(root: &Path, block: &[u8]) -> String {
    for number in 1..=3 {
        let server = format!("server-{number}");
        for path in files_below(&root.join(&server)) {
            let bytes = fs::read(&path).expect("read");
            let Some(at) = bytes.chunks(4096).position(|chunk| chunk == block) else {
                continue;
            };
            let at = at as u64 * 4096 + 1000;
            let mut file = File::options().read(true).write(true).open(&path).expect("opened");
            let mut byte = [0];
            file.read_exact_at(&mut byte, at).expect("read");
            byte[0] ^= 1;
            file.seek(SeekFrom::Start(at)).expect("sought");
            file.write_all(&byte).expect("written");
            file.sync_all().expect("synced");
            return server;
        }
    }
    panic!("no server has the block where it could be expected");
}

fn a_server_starts_from_its_shards_alone() {
    let cluster = Cluster::new(3, 2, 1);
    let source = cluster.scratch().join("source");
    make_tree(&source, 200, 10, 6);
    let copied = cluster.mnt().join("copy");
    copy(&source, &copied);
    cluster.down();
    // Everything that is neither configuration nor a shard goes.
    let home = cluster.root().join("server-1");
    for path in files_below(&home) {
        let kept = path.starts_with(home.join("tls"))
            || path.ends_with("server.toml")
            || holds_shards(&path);
        if !kept {
            eprintln!("removing {}", path.display());
            fs::remove_file(&path).expect("removed");
        }
    }
    cluster.up();
    assert_same(&source, &copied);
    cluster.assert_clean();
}

fn holds_shards(path: &Path) -> bool {
    fs::read(path).expect("read").starts_with(b"OKAPI")
}

fn small_files_are_packed_and_seen_elsewhere_at_once() {
    let mut cluster = Cluster::new(3, 2, 1);
    let elsewhere = cluster.add_mount();
    let source = cluster.scratch().join("source");
    fs::create_dir(&source).expect("made");
    let mut random = Random::new(9);
    for number in 0..1000 {
        fs::write(source.join(number.to_string()), random.bytes(4096)).expect("written");
    }
    success(Command::new("cp").arg("-r").arg(&source).arg(cluster.mnt().join("small")));
    let written = times_below(&cluster.mnt().join("small"));
    // At once, nothing was synced: the first reader makes the writer commit what it has buffered.
    success(Command::new("diff").arg("-r").arg(&source).arg(elsewhere.join("small")));
    // Git and tar take a file for changed whose ctime is another.
    assert!(written == times_below(&elsewhere.join("small")), "times moved with the commit");

    let files = (0..1000).map(|number| cluster.mnt().join("small").join(number.to_string()));
    let places = success(Command::new(OKAPIFS).arg("where").args(files));
    let stripes: BTreeSet<&str> = places
        .lines()
        .filter_map(|line| line.split_once("of stripe ").map(|(_, stripe)| stripe))
        .collect();
    assert!(!stripes.is_empty(), "{places}");
    println!("1,000 small files became {} stripes", stripes.len());
    assert!(stripes.len() <= 20, "1,000 small files became {} stripes", stripes.len());
}

/// When each file in a directory was changed: its mtime and its ctime.
fn times_below(dir: &Path) -> BTreeMap<PathBuf, [(i64, i64); 2]> {
    let files = files_below(dir).into_iter().map(|path| {
        let stat = fs::metadata(&path).expect("there");
        let name = path.strip_prefix(dir).expect("below").to_owned();
        (name, [(stat.mtime(), stat.mtime_nsec()), (stat.ctime(), stat.ctime_nsec())])
    });
    files.collect()
}

fn space_comes_back() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let used = || -> u64 {
        let status = cluster.status();
        let servers = status["servers"].as_array().expect("a list").iter();
        servers.map(|server| server["used_bytes"].as_u64().expect("a number")).sum()
    };
    let before = used();
    let file = cluster.mnt().join("big");
    fs::write(&file, Random::new(4).bytes(64 << 20)).expect("written");
    cluster.sync();
    let wait = Duration::from_secs(30);
    wait_for("the space is used", wait, || (used() > before + (90 << 20)).then_some(()));
    fs::remove_file(&file).expect("removed");
    wait_for("the space is back", wait, || (used() < before + (8 << 20)).then_some(()));
    wait_for("no stripe is left", wait, || {
        (cluster.status()["stripes"]["total"] == 0).then_some(())
    });
}

/// Linux 6.18 first tries FUSE_COPY_FILE_RANGE_64. If a mount refuses two of those requests at once,
/// the kernel copies the bytes of every later clone, and so fills the holes.
fn simultaneous_first_clones_keep_their_holes() {
    const CLONES: usize = 8;
    const BYTES: u64 = 1 << 20;
    let mut cluster = Cluster::new(3, 2, 1);
    for mnt in [cluster.mnt(), cluster.add_mount(), cluster.add_mount()] {
        let hole = mnt.join("hole");
        File::create(&hole).and_then(|file| file.set_len(BYTES)).expect("sized");
        let barrier = Barrier::new(CLONES);
        let clone = |number| {
            let from = File::open(&hole).expect("opened");
            let to = File::create(mnt.join(format!("clone {number}"))).expect("created");
            barrier.wait();
            let copied = rustix::fs::copy_file_range(from, None, &to, None, BYTES as usize);
            assert_eq!(copied, Ok(BYTES as usize));
            to.sync_all().expect("synced");
            assert_eq!(to.metadata().expect("there").blocks(), 0, "the hole was filled");
        };
        std::thread::scope(|scope| {
            for number in 0..CLONES {
                scope.spawn(move || clone(number));
            }
        });
    }
}

fn mount_and_fstab_work() {
    let cluster = Cluster::new(3, 2, 1);
    let sbin = cluster.scratch().join("sbin");
    fs::create_dir(&sbin).expect("made");
    let helper = Path::new(env!("CARGO_MANIFEST_DIR")).join("mount-helpers/mount.okapifs");
    fs::copy(helper, sbin.join("mount.okapifs")).expect("copied");
    let helper = Path::new(env!("CARGO_MANIFEST_DIR")).join("mount-helpers/umount.okapifs");
    fs::copy(helper, sbin.join("umount.fuse.okapifs")).expect("copied");
    // That of sudo may not have it in its PATH.
    let bin = cluster.scratch().join("bin");
    fs::create_dir(&bin).expect("made");
    std::os::unix::fs::symlink(OKAPIFS, bin.join("okapifs")).expect("linked");
    let status = cluster.status();
    let source = format!("{}:/", status["monitors"][0]["address"].as_str().expect("an address"));
    let at = cluster.scratch().join("by fstab");
    fs::create_dir(&at).expect("made");
    let fstab = cluster.scratch().join("fstab");
    let line = format!(
        "{source} {} okapifs _netdev,nofail,x-systemd.automount,iversion,nosymfollow,context=\"a:b:c,d\",\
         config={},run_dir={} 0 0\n",
        at.display().to_string().replace(' ', "\\040"),
        cluster.root().join("client").display(),
        cluster.root().join("run").display(),
    );
    fs::write(&fstab, line).expect("written");
    // In a mount namespace of its own, so that nothing of this machine changes.
    let script = r#"
        set -e
        mount --make-rprivate /
        PATH=/sbin:/bin:/usr/sbin:/usr/bin
        unset OKAPIFS_BIN
        mount --bind "$SBIN" /sbin
        mount --bind "$BIN" /usr/local/bin
        mount --bind "$FSTAB" /etc/fstab
        said=$(mount "$AT" 2>&1)
        test -z "$said"
        test "$(findmnt -n -o TARGET -S "$SOURCE" | grep -c "by fstab")" = 1
        echo content > "$AT/file"
        mount -o remount,ro "$AT"
        if touch "$AT/other" 2> /dev/null; then echo "not read-only"; exit 1; fi
        mount -o remount,rw "$AT"
        distrusts() { findmnt -n -o VFS-OPTIONS -M "$AT" | grep -oE 'no(suid|dev)' | xargs; }
        test "$(distrusts)" = "nosuid nodev"
        mount -o remount,allow_suid "$AT"
        test "$(distrusts)" = nodev
        echo "written last" > "$AT/last"
        umount "$AT"
        test "$(cat "$MNT/last")" = "written last"
        test ! -e "$AT/file"
        echo early > "$AT/early"
        mount -a
        test "$(cat "$AT/file")" = content
        test ! -e "$AT/early"
        ln -s file "$AT/link"
        if cat "$AT/link" 2> /dev/null; then echo "a link was followed"; exit 1; fi
        : > "$SBIN/one"
        mount --bind "$AT/file" "$SBIN/one"
        said=$(umount "$SBIN/one" 2>&1)
        test -z "$said"
        head -c 3000000 /dev/zero > "$AT/large"
        umount "$AT" &
        while mountpoint -q "$AT"; do :; done
        mount "$AT"
        wait $!
        test "$(stat -c %s "$AT/large")" = 3000000
        mkfifo "$SBIN/hold"
        unshare -m --propagation private sh -c 'echo ready; cat "$SBIN/hold"' > "$SBIN/other" &
        while ! test -s "$SBIN/other"; do :; done
        umount -N /proc/$!/ns/mnt "$AT"
        mountpoint -q "$AT"
        if grep -q "by.040fstab" /proc/$!/mountinfo; then echo "still mounted there"; exit 1; fi
        : > "$SBIN/hold"
        umount "$AT"
        test "$(cat "$AT/early")" = early
        mount -s -o "config=$CONFIG,run_dir=$SBIN,nonsense,allow_dev" -t okapifs "$SOURCE" "$AT"
        test "$(distrusts)" = nosuid
        umount "$AT"
        # At boot, the configuration may be on a disk that is unlocked later.
        printf '#!/bin/sh\necho starting\n' > "$SBIN/systemctl"
        chmod +x "$SBIN/systemctl"
        mount.okapifs "$SOURCE" "$AT" -o "config=$BIN/locked,run_dir=$SBIN"
        rm "$SBIN/systemctl"
        if ls "$AT" 2> /dev/null; then echo "the directory is bare"; exit 1; fi
        ln -s "$CONFIG" "$BIN/locked"
        timeout 60 sh -c 'until test -e "$AT/file" && umount "$AT"; do sleep 0.1; done'
        if mount -t okapifs 127.0.0.1:1:/ "$AT" -o config=/nowhere 2> "$SBIN/error"; then exit 1; fi
    "#;
    if !Path::new("/etc/fstab").exists() {
        skip("there is no /etc/fstab to hide");
    }
    let mut unshare = Command::new("unshare");
    unshare.args(["-m", "sh", "-c", script]);
    unshare.env("SBIN", &sbin).env("FSTAB", &fstab).env("AT", &at).env("SOURCE", &source);
    unshare.env("MNT", cluster.mnt()).env("BIN", &bin).env("CONFIG", cluster.root().join("client"));
    success(&mut unshare);
    let error = fs::read_to_string(sbin.join("error")).expect("written");
    assert!(error.contains("there is no configuration directory /nowhere"), "{error}");
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("there"), "content\n");
}

fn bg_keeps_the_place_until_the_cluster_is_back() {
    let mut cluster = Cluster::new(3, 2, 1);
    let status = cluster.status();
    let source = format!("{}:/", status["monitors"][0]["address"].as_str().expect("an address"));
    cluster.down();
    let config = format!("{},bg", cluster.root().join("client").display());
    let (at, said) = cluster.mount_saying(&config, &source);
    assert!(said.contains("Retrying in the background"), "{said}");
    let refusal = fs::read_dir(&at).expect_err("it does not look empty");
    assert_eq!(refusal.raw_os_error(), Some(libc::ENOTCONN));
    assert!(fs::write(at.join("file"), "too early").is_err());
    cluster.up();
    let written = || fs::write(at.join("file"), "content").ok();
    wait_for("it is mounted", Duration::from_secs(60), written);
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("in the cluster"), "content");
}

fn a_mount_without_an_agent_is_back_when_it_was_killed() {
    let mut cluster = Cluster::new(3, 2, 1);
    let at = cluster.mount_root_with("sync_on_close");
    fs::write(at.join("file"), "content").expect("written");
    let mount = Mount::of(&cluster, &at);
    for _ in 0..2 {
        mount.crash();
        assert_eq!(fs::read_to_string(at.join("file")).expect("read"), "content");
    }
    // Asked to end, as a machine that goes down does, it ends, and nobody mounts it again.
    send(mount.daemon(), libc::SIGTERM);
    wait_for("both processes exit", Duration::from_secs(30), || {
        pids_in(&at).is_empty().then_some(())
    });
    stays("it is not mounted", Duration::from_secs(3), || !at.join("file").exists());
}

/// Also while the process of the mount before still writes, and while that mount is in use in
/// another mount namespace.
fn up_mounts_again_right_after_an_unmount() {
    let cluster = Cluster::supervised(3, 2, 1);
    let mnt = cluster.mnt();
    let mut unshare = Command::new("unshare");
    unshare.args(["-m", "--propagation", "private", "cat"]);
    for (round, mut other) in [None, Some(unshare_and_wait(&mut unshare))].into_iter().enumerate() {
        let (name, content) = (mnt.join(round.to_string()), Random::new(8).bytes(3 << 20));
        fs::write(&name, &content).expect("written");
        success(Command::new("umount").arg(&mnt));
        assert!(!is_mounted(&mnt));
        cluster.up();
        assert!(is_mounted(&mnt), "it was said to be mounted, round {round}");
        assert!(fs::read(&name).expect("there") == content);
        if let Some(other) = &mut other {
            other.kill().and_then(|()| other.wait()).expect("ours");
        }
    }
    wait_for("only the new daemon and its keeper are left", Duration::from_secs(30), || {
        (pids_in(&mnt).len() == 2).then_some(())
    });
    cluster.assert_clean();
}

/// A program that has a mount namespace of its own by the time that this returns, and does nothing
/// in it.
fn unshare_and_wait(unshare: &mut Command) -> Child {
    let child = unshare.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().expect("unshare");
    let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/mnt")).ok();
    wait_for("it has its own namespace", Duration::from_secs(30), || {
        (namespace(&child.id().to_string())? != namespace("self")?).then_some(())
    });
    child
}

fn is_mounted(at: &Path) -> bool {
    let table = fs::read_to_string("/proc/self/mountinfo").expect("there is /proc");
    table.contains(&format!(" {} ", at.display()))
}

/// The mount parks its unsaved changes, and the next mount saves them.
fn unmounting_finishes_while_the_cluster_is_unreachable() {
    let mut cluster = Cluster::new(3, 2, 1);
    let other = cluster.add_mount();
    let mut file = File::create(cluster.mnt().join("file")).expect("made");
    file.write_all(b"before").expect("written");
    cluster.sync();
    send(cluster.unit_pid("monitor-1"), libc::SIGKILL);
    file.write_all(b" and after").expect("it is buffered");
    drop(file);

    let since = Instant::now();
    let output = Command::new(OKAPIFS).arg("umount").arg(cluster.mnt()).output().expect("run");
    let (said, took) = (text(&output), since.elapsed());
    assert!(output.status.success() && !is_mounted(&cluster.mnt()), "{said}");
    assert!(took < Duration::from_secs(30), "{took:?}");
    assert!(said.contains("the cluster cannot be reached"), "{said}");
    assert!(said.contains("the next mount here saves them"), "{said}");

    // umount(8) asks for the attributes of the mountpoint before it calls anybody.
    let since = Instant::now();
    success(Command::new("timeout").args(["-k", "1", "25", "umount"]).arg(&other));
    assert!(!is_mounted(&other) && since.elapsed() < Duration::from_secs(25));
    cluster.up();
    wait_for("the mount is back", Duration::from_secs(30), || {
        is_mounted(&cluster.mnt()).then_some(())
    });
    assert_eq!(fs::read(cluster.mnt().join("file")).expect("read"), b"before and after");
}

/// The old mount's keeper must not access the new mount, because that would make `umount` fail.
fn the_keeper_of_an_old_mount_does_not_touch_the_next_mount() {
    let mut cluster = Cluster::new(3, 2, 1);
    let before = cluster.mount_root_with("nonempty");
    let guards = pids_in(&before);
    success(Command::new(OKAPIFS).arg("umount").arg(&before));
    let address = cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
    let options = format!("config={0}/client,run_dir={0}/run", cluster.root().display());
    let mut mount = Command::new(OKAPIFS);
    success(mount.args(["mount", &format!("{address}:/")]).arg(&before).args(["-o", &options]));
    let next: Vec<u32> = pids_in(&before).into_iter().filter(|pid| !guards.contains(pid)).collect();
    // Who looks now has to wait.
    next.iter().for_each(|pid| send(*pid, libc::SIGSTOP));
    let have_ended = || pids_in(&before).iter().all(|pid| !guards.contains(pid)).then_some(());
    wait_for("those of the mount before have ended", Duration::from_secs(20), have_ended);
    next.iter().for_each(|pid| send(*pid, libc::SIGCONT));
    success(Command::new(OKAPIFS).arg("umount").arg(&before));
}

fn a_forced_unmount_ends_a_mount_that_is_in_use() {
    let cluster = Cluster::supervised(3, 2, 1);
    let (mount, file) = (cluster.mnt(), cluster.mnt().join("file"));
    let mut open = File::create(&file).expect("created");
    open.write_all(b"content").expect("written");
    success(Command::new(OKAPIFS).args(["umount", "-f"]).arg(&mount));
    assert!(open.write_all(b"more").is_err());
    stays("it is unmounted", Duration::from_secs(5), || !is_mounted(&mount));
    cluster.up();
    assert_eq!(fs::read(file).expect("read"), b"content");
}

/// Without its helper, `umount -f` cuts the connection first, and only then finds that programs use the mount.
fn a_mount_that_is_cut_off_the_kernel_is_back() {
    let cluster = Cluster::supervised(3, 2, 1);
    let file = cluster.mnt().join("file");
    fs::write(&file, "content").expect("written");
    cluster.sync();
    let open = File::open(&file).expect("opened");
    let forced = Command::new("umount").arg("-if").arg(cluster.mnt()).output().expect("run");
    assert!(!forced.status.success(), "it was in use");
    wait_for("it is mounted again", Duration::from_secs(30), || {
        (fs::read(&file).ok()? == b"content").then_some(())
    });
    drop(open);
    cluster.assert_clean();
}

/// A mount was killed, and the next one waits for the monitors: what the first has left is there
/// until then.
fn nothing_dead_is_left_when_all_is_stopped() {
    let cluster = Cluster::supervised(3, 2, 1);
    let before = cluster.pids();
    send(cluster.unit_pid("monitor-1"), libc::SIGSTOP);
    Mount::of(&cluster, &cluster.mnt()).kill_both();
    wait_for("the next one has begun", Duration::from_secs(30), || {
        cluster.pids().iter().any(|pid| !before.contains(pid)).then_some(())
    });
    assert!(is_mounted(&cluster.mnt()), "programs would write beneath");
    cluster.down();
    assert!(!is_mounted(&cluster.mnt()));
}

fn a_cluster_that_is_back_is_used_again() {
    let cluster = Cluster::new(3, 2, 1);
    let file = cluster.mnt().join("file");
    fs::write(&file, "before").expect("written");
    cluster.sync();
    let status = cluster.status();
    let monitor = status["monitors"][0]["pid"].as_u64().expect("a local monitor");
    send(u32::try_from(monitor).expect("a pid"), libc::SIGKILL);

    let waiting = {
        let file = cluster.mnt().join("meanwhile");
        std::thread::spawn(move || fs::write(file, "meanwhile"))
    };
    let says_so = || cluster.mount_log().matches("no monitor can be reached, waiting").count();
    wait_for("the mount says that it waits", Duration::from_secs(30), || {
        (says_so() > 0).then_some(())
    });
    assert!(!waiting.is_finished(), "nobody could have answered");
    cluster.up();
    waiting.join().expect("no panic").expect("it waited until the monitor was back");
    assert_eq!(fs::read_to_string(&file).expect("read"), "before");
    assert_eq!(fs::read_to_string(cluster.mnt().join("meanwhile")).expect("read"), "meanwhile");
    assert_eq!(says_so(), 1, "once is enough: {}", cluster.mount_log());
}

fn a_client_learns_where_the_monitors_are() {
    let mut cluster = Cluster::of_monitors(3);
    let status = cluster.status();
    let monitors = status["monitors"].as_array().expect("a list").iter();
    let monitors: Vec<&str> = monitors.filter_map(|monitor| monitor["address"].as_str()).collect();
    let config = cluster.scratch().join("client");
    success(Command::new("cp").arg("-r").args([cluster.root().join("client"), config.clone()]));
    let file = config.join("okapifs.toml");
    // One that is gone, one that is there, and a name that somebody has chosen.
    let known =
        format!("# ours\nmonitors = [\"127.0.0.1:9\", \"nas:7001\", \"{}\"]\n", monitors[0]);
    fs::write(&file, known).expect("written");
    cluster.mount_as(&config.display().to_string(), &format!("{}:/", monitors[0]));
    let said = wait_for("it knows all of them", Duration::from_secs(60), || {
        let said = fs::read_to_string(&file).expect("it is always there");
        monitors.iter().all(|monitor| said.contains(monitor)).then_some(said)
    });
    assert!(said.starts_with("# ours\n") && said.contains("nas:7001"), "{said}");
    assert!(!said.contains("127.0.0.1:9\""), "{said}");
}
