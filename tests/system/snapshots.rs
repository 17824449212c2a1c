//! Tests of snapshots on real mounts. Old versions are readable by the users who could read them at
//! the time, and disappear when their snapshot is deleted.

use std::fs::{self, File, OpenOptions};
use std::io::{ErrorKind, Seek, SeekFrom, Write};
use std::os::unix::fs::{FileExt, MetadataExt, symlink};
use std::path::Path;
use std::process::Command;
use std::sync::mpsc::{self, Receiver, TryRecvError};
use std::time::Duration;

use rustix::fs::{XattrFlags, setxattr};

use crate::common::cluster::{Cluster, OKAPIFS, parse_json, send, success, text};
use crate::common::files::{Random, assert_same, copy, files_below, make_tree};
use crate::common::mounts::shell;
use crate::common::runner::{long, tests};
use crate::common::tools::need;
use crate::common::wait_for;

const SOON: Duration = Duration::from_secs(30);

tests![
    files_are_had_back_as_they_were: Quick,
    data_kept_only_by_a_snapshot_is_freed_with_it,
    accidentally_removed_files_are_restored_from_history: Quick,
    restore_keeps_a_replaced_version_that_is_in_no_snapshot,
    a_snapshot_is_unchanged_by_writes_crashes_and_a_lost_disk,
    a_volume_is_had_back_from_its_own_snapshots,
    a_slowly_removed_tree_is_restored_completely,
    an_interrupted_restore_leaves_the_file_unchanged,
    snapshots_are_hidden_from_directory_walks,
    a_restore_follows_no_link_that_took_a_names_place,
    a_file_is_restored_into_a_recreated_directory,
    all_hard_links_show_the_restored_content,
    snapshots_go_in_any_order_while_leaders_die_and_one_lags,
    a_restore_opens_nothing_that_was_closed_since,
    a_change_that_kept_size_and_mtime_is_not_lost,
    a_look_at_the_past_leaves_the_present_as_it_is,
    a_real_tree_is_had_back,
];

fn snapshot(command: &str, name: &str, path: &Path) {
    success(Command::new(OKAPIFS).args(["snapshot", command, name]).arg(path));
}

/// Content on all servers, without their copies of the names. (`status` knows what they had at
/// their last heartbeat.)
fn used_bytes(cluster: &Cluster) -> u64 {
    let homes = (1..=3).map(|server| cluster.root().join(format!("server-{server}")));
    let homes = homes.flat_map(|home| ["shards", "packs"].map(|dir| home.join(dir)));
    // A server may have just deleted one.
    let files = homes.flat_map(|home| files_below(&home)).filter_map(|file| file.metadata().ok());
    files.map(|file| file.blocks() * 512).sum()
}

fn files_are_had_back_as_they_were() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (here, there) = (cluster.mnt(), cluster.add_mount());
    cluster.without_history();
    let original = cluster.scratch().join("original");
    make_tree(&original, 40, 3, 7);
    copy(&original, &here.join("tree"));
    // Still on its way into the cluster when the other mount's administrator makes the snapshot.
    let late = Random::new(1).bytes(5 << 20);
    fs::write(here.join("late"), &late).expect("written");
    snapshot("create", "before", &there);

    fs::write(here.join("late"), "new").expect("written");
    success(Command::new("rm").arg("-r").arg(here.join("tree")));
    let before = there.join(".snapshot/before");
    assert_eq!(fs::read(before.join("late")).expect("read"), late);
    assert_same(&original, &before.join("tree"));
    copy(&before.join("tree"), &here.join("back"));
    assert_same(&original, &there.join("back"));
    assert_eq!(fs::read(here.join("late")).expect("read"), b"new");

    // Below a directory the way may lead through either.
    let dir = here.join("back");
    snapshot("create", "after", &here);
    let names = |dir: &Path| {
        let names =
            fs::read_dir(dir).expect("listed").map(|entry| entry.expect("read").file_name());
        let mut names: Vec<_> = names.map(|name| name.into_string().expect("text")).collect();
        names.sort();
        names
    };
    assert_eq!(names(&here.join(".snapshot")), ["after", "before"]);
    assert_eq!(names(&dir.join(".snapshot")), ["after"], "before, it was not there");
    assert_same(&original, &dir.join(".snapshot/after"));
    assert_same(&original, &here.join(".snapshot/after/back"));

    for path in [before.join("late"), before.join("new")] {
        let error = fs::write(&path, "x").expect_err("nobody changes what was");
        assert_eq!(error.kind(), ErrorKind::ReadOnlyFilesystem, "{}", path.display());
    }
    fs::remove_file(before.join("late")).expect_err("nor removes it");
    cluster.assert_clean();
}

/// Two mounts change everything, the plug is pulled, a disk is lost and made anew elsewhere.
fn a_snapshot_is_unchanged_by_writes_crashes_and_a_lost_disk() {
    let mut cluster = Cluster::supervised(4, 2, 1);
    let (here, there) = (cluster.mnt(), cluster.add_mount());
    let original = cluster.scratch().join("original");
    make_tree(&original, 60, 9, 13);
    copy(&original, &here.join("tree"));
    snapshot("create", "S", &here);
    let shown = here.join(".snapshot/S/tree");
    assert_same(&original, &shown);

    // The kernel lets no directory have two paths: somebody is in this one while another way there
    // is looked at.
    let inside =
        "cd \"$1/tree/.snapshot/S/empty dir\" && ls \"$1/tree/empty dir/.snapshot/S\" && pwd -P";
    let path = success(Command::new("sh").args(["-c", inside, "sh"]).arg(&here));
    assert_eq!(Path::new(path.trim_end()), here.join("tree/.snapshot/S/empty dir"));

    let change = |mnt: &Path, seed| {
        let mut random = Random::new(seed);
        for round in 0..if long() { 2000 } else { 150 } {
            let mut large = OpenOptions::new().write(true).open(mnt.join("tree/large"))?;
            large.seek(SeekFrom::Start(random.below(9 << 20)))?;
            large.write_all(&random.bytes(5000))?;
            large.sync_data()?;
            fs::write(mnt.join(format!("tree/new {seed}-{round}")), random.bytes(20_000))?;
        }
        Ok::<(), std::io::Error>(())
    };
    std::thread::scope(|scope| {
        let one = scope.spawn(|| change(&here, 1));
        change(&there, 2).expect("written");
        one.join().expect("no panic").expect("written");
    });
    success(Command::new("rm").arg("-r").arg(here.join("tree")));
    assert_same(&original, &shown);
    cluster.kill_everything();
    cluster.up();
    cluster.wait_healthy();
    assert_same(&original, &shown);
    cluster.destroy_servers(&["server-2"]);
    cluster.wait_redundant(Duration::from_secs(300));
    assert_same(&original, &shown);
}

fn a_volume_is_had_back_from_its_own_snapshots() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let volume = cluster.mnt().join("volume");
    success(Command::new(OKAPIFS).args(["volume", "create"]).arg(&volume));
    for dir in [&volume, &cluster.mnt()] {
        fs::write(dir.join("file"), "x").expect("written");
        snapshot("create", "one", dir);
        fs::remove_file(dir.join("file")).expect("removed");
        let restored = success(Command::new(OKAPIFS).args(["restore", "--at", "0s ago"]).arg(dir));
        assert!(restored.contains("(1 file)") || dir != &volume, "{restored}");
        assert_eq!(fs::read_to_string(dir.join("file")).expect("it is back"), "x");
    }
}

/// At any moment: here while it waits until what it replaces is in a snapshot.
fn an_interrupted_restore_leaves_the_file_unchanged() {
    let cluster = Cluster::new(3, 2, 1);
    let (mnt, file) = (cluster.mnt(), cluster.mnt().join("file"));
    fs::write(&file, "one").expect("written");
    shown(&mnt, "file", "one");
    fs::write(&file, "two").expect("written");
    let mut restoring = Command::new(OKAPIFS);
    let restoring = restoring.arg("restore").arg(&file).spawn().expect("it can be run");
    send(restoring.id(), libc::SIGTERM);
    let ended = restoring.wait_with_output().expect("it ends");
    assert!(!ended.status.success(), "{}", text(&ended));
    assert_eq!(fs::read_to_string(&file).expect("read"), "two");
    let names = fs::read_dir(&mnt).expect("read").map(|entry| entry.expect("read").file_name());
    let half: Vec<_> = names.filter(|name| name.to_string_lossy().contains("restored")).collect();
    assert!(half.is_empty(), "{half:?}");
}

/// `rm -r` that takes long has removed much before the latest snapshots were made.
fn a_slowly_removed_tree_is_restored_completely() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    let original = cluster.scratch().join("original");
    make_tree(&original, 30, 1, 17);
    // `wait_for` asks at most twenty times a second, so these files last for all of its time.
    let rounds = if long() { 12 } else { 2 };
    shell(&original, &format!("seq -f 'file 0.%g.dat' {} | xargs -d '\\n' touch", rounds * 600));
    copy(&original, &mnt.join("tree"));
    fs::write(mnt.join("other"), "whole").expect("written");
    shown(&mnt, "other", "whole");
    let find = [".", "-name", "file *.dat"];
    let files = success(Command::new("find").args(find).current_dir(&original));
    let (mut files, snapshots) =
        (files.lines(), || mnt.join(".snapshot").read_dir().expect("listed").count());
    let before = snapshots();
    wait_for("more snapshots see the removal", Duration::from_secs(30 * rounds as u64), || {
        fs::remove_file(mnt.join("tree").join(files.next().expect("a file is left")))
            .expect("removed");
        (snapshots() >= before + rounds).then_some(())
    });
    let latest = shell(&mnt, "ls -d .snapshot/2* | tail -1");
    // Nothing slow may come before this, because a pause of ten seconds ends a removal.
    success(Command::new("rm").arg("-r").arg(mnt.join("tree")));
    assert!(
        files_below(&mnt.join(latest.trim()).join("tree")).len() < files_below(&original).len()
    );
    let used = used_bytes(&cluster);
    success(Command::new(OKAPIFS).arg("restore").arg(mnt.join("tree")));
    // Two names of one file that went one after the other come back as two files.
    let diff = ["-r", "--no-dereference", "--exclude=fifo"];
    success(Command::new("diff").args(diff).arg(&original).arg(mnt.join("tree")));
    assert!(used_bytes(&cluster) < used + (1 << 20), "what is had back is shared");
}

fn data_kept_only_by_a_snapshot_is_freed_with_it() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    cluster.without_history();
    let content = Random::new(2).bytes(24 << 20);
    fs::write(mnt.join("file"), &content).expect("written");
    snapshot("create", "full", &mnt);
    fs::remove_file(mnt.join("file")).expect("removed");
    fs::write(mnt.join("other"), &content[..1 << 20]).expect("written");
    cluster.sync();
    assert_eq!(fs::read(mnt.join(".snapshot/full/file")).expect("read"), content);
    assert!(used_bytes(&cluster) > 24 << 20);

    let listed = parse_json(&cluster.okapifs(&["snapshot", "list", "--json"]));
    assert_eq!((&listed[0]["volume"], &listed[0]["name"]), (&"/".into(), &"full".into()));

    // A copy out of it shares what is there.
    let before = used_bytes(&cluster);
    success(
        Command::new("cp").arg("-a").arg(mnt.join(".snapshot/full/file")).arg(mnt.join("back")),
    );
    assert_eq!(fs::read(mnt.join("back")).expect("read"), content);
    cluster.sync();
    assert!(used_bytes(&cluster) < before + (8 << 20));

    snapshot("delete", "full", &mnt);
    fs::remove_file(mnt.join("back")).expect("removed");
    wait_for("it is freed", SOON, || (used_bytes(&cluster) < 8 << 20).then_some(()));
    // The kernel keeps its names for a second, and freeing may take less.
    wait_for("it is not shown", SOON, || {
        let gone = fs::metadata(mnt.join(".snapshot/full/file")).err();
        gone.filter(|error| error.kind() == ErrorKind::NotFound)
    });
    cluster.assert_clean();
}

/// Waits until a snapshot that nobody has asked for shows that content: what stood for ten seconds
/// can be had back.
fn shown(mnt: &Path, name: &str, content: &str) {
    wait_for("a snapshot shows it", SOON, || {
        // Snapshots are made before changes.
        fs::write(mnt.join("touched"), content).expect("written");
        let mut snapshots = fs::read_dir(mnt.join(".snapshot")).ok()?.flatten();
        let shows = |dir: fs::DirEntry| {
            fs::read(dir.path().join(name)).is_ok_and(|shown| shown == content.as_bytes())
        };
        snapshots.any(shows).then_some(())
    });
}

/// By whoever had it, without an administrator and without a snapshot that somebody has thought of;
/// beside a database that is rewritten at random.
fn accidentally_removed_files_are_restored_from_history() {
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    let original = cluster.scratch().join("original");
    make_tree(&original, 30, 2, 11);
    copy(&original, &mnt.join("tree"));
    std::thread::scope(|scope| {
        // Ends the database when it is dropped, by a panic too.
        let (_is_used, ends) = mpsc::channel::<()>();
        scope.spawn(|| rewrite(&mnt.join("database"), ends));
        have_back(&cluster, &original);
    });
    cluster.assert_clean();
}

/// Changes one block after the other, until nobody uses it any more.
fn rewrite(database: &Path, ends: Receiver<()>) {
    let mut file = File::create(database).expect("made");
    file.write_all(&Random::new(3).bytes(4 << 20)).expect("written");
    let mut random = Random::new(4);
    while ends.try_recv() == Err(TryRecvError::Empty) {
        let block = random.bytes(8192);
        file.seek(SeekFrom::Start(u64::from(block[0]) * 8192)).expect("sought");
        file.write_all(&block).expect("written");
        file.sync_data().expect("synced");
    }
}

fn have_back(cluster: &Cluster, original: &Path) {
    let mnt = cluster.mnt();
    let all = ["one", "two", "three", "four", "five", "six", "seven", "eight", "nine", "ten"];
    let saved = &all[..if long() { all.len() } else { 3 }];
    for version in saved {
        fs::write(mnt.join("letter"), version).expect("written");
        cluster.sync();
        // Programs save like this, too.
        fs::write(mnt.join("new"), format!("{version}, saved")).expect("written");
        fs::rename(mnt.join("new"), mnt.join("saved")).expect("renamed");
        shown(&mnt, "saved", &format!("{version}, saved"));
    }
    success(Command::new("rm").arg("-r").arg(mnt.join("tree")));
    fs::remove_file(mnt.join("letter")).expect("removed");

    let command =
        |name: &str, path: &str| success(Command::new(OKAPIFS).arg(name).arg(mnt.join(path)));
    assert!(command("history", "").contains("letter"));
    command("restore", "tree");
    assert_same(original, &mnt.join("tree"));
    command("restore", "letter");
    let read = |name: &str| fs::read_to_string(mnt.join(name)).expect("read");
    let (last, before) = saved.split_last().expect("some");
    assert_eq!(read("letter"), *last);
    command("restore", "saved");
    let before: Vec<String> = before.iter().map(|version| format!("{version}, saved")).collect();
    assert_eq!(Some(&read("saved")), before.last());
    assert!(!mnt.join("saved.replaced-1").exists(), "a snapshot has it");
    let versions =
        success(Command::new(OKAPIFS).args(["history", "--json"]).arg(mnt.join("saved")));
    let versions: serde_json::Value = serde_json::from_str(&versions).expect("JSON");
    let content = |version: &serde_json::Value| {
        fs::read_to_string(version["path"].as_str().expect("a path")).expect("read")
    };
    let contents: Vec<String> = versions.as_array().expect("a list").iter().map(content).collect();
    assert!(contents.starts_with(&before), "{contents:?}");
}

fn restore_keeps_a_replaced_version_that_is_in_no_snapshot() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let file = cluster.mnt().join("file");
    fs::write(&file, "old").expect("written");
    snapshot("create", "before", &cluster.mnt());
    for (number, present) in [(1, "new"), (2, "newer")] {
        fs::write(&file, present).expect("written");
        let said = text(&Command::new(OKAPIFS).arg("restore").arg(&file).output().expect("run"));
        let replaced = cluster.mnt().join(format!("file.replaced-{number}"));
        assert!(said.contains(&replaced.display().to_string()), "{said}");
        assert_eq!(fs::read_to_string(&file).expect("read"), "old");
        assert_eq!(fs::read_to_string(replaced).expect("read"), present);
    }
}

fn snapshots_are_hidden_from_directory_walks() {
    need(&["rsync"]);
    let cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    cluster.without_history();
    fs::create_dir(mnt.join("dir")).expect("made");
    fs::write(mnt.join("dir/file"), "x").expect("written");
    let looks: [&[&str]; 3] = [&["find"], &["du", "-a"], &["rsync", "-a", "--list-only"]];
    let found = || looks.map(|look| success(Command::new(look[0]).args(&look[1..]).arg(&mnt)));
    let before = found();
    assert_eq!(fs::metadata(mnt.join(".snapshot")).expect_err("none").kind(), ErrorKind::NotFound);
    snapshot("create", "one", &mnt);
    assert_eq!(found(), before);
    success(Command::new("rm").arg("-r").arg(mnt.join("dir")));
    assert_eq!(fs::read(mnt.join(".snapshot/one/dir/file")).expect("read"), b"x");

    let refused = |arguments: &[&str], why: &str| {
        let output = Command::new(OKAPIFS).args(arguments).arg(&mnt).output().expect("run");
        let said = String::from_utf8_lossy(&output.stderr).into_owned();
        assert!(!output.status.success() && said.contains(why), "{arguments:?}: {said}");
    };
    refused(&["snapshot", "create", "one"], "there is a snapshot one already");
    refused(&["snapshot", "create", "1"], "begins with a letter");
    refused(&["snapshot", "delete", "two"], "no snapshot two");
}

/// What `okapifs restore --json` says of one path.
fn restore(options: &[&str], path: &Path) -> serde_json::Value {
    let said = success(Command::new(OKAPIFS).args(["restore", "--json"]).args(options).arg(path));
    serde_json::from_str::<serde_json::Value>(&said).expect("JSON")[0].take()
}

/// Root restores for users, who decide where the links in their directories lead.
fn a_restore_follows_no_link_that_took_a_names_place() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let (home, outside) = (cluster.mnt().join("home"), cluster.scratch().join("outside"));
    fs::create_dir(&outside).expect("made");
    fs::write(outside.join("file"), "not his").expect("written");
    fs::create_dir_all(home.join("dir")).expect("made");
    for name in ["dir/new", "file", "gone"] {
        fs::write(home.join(name), "his").expect("written");
    }
    snapshot("create", "before", &cluster.mnt());
    success(Command::new("rm").args(["-r", "dir", "file", "gone"]).current_dir(&home));
    symlink(&outside, home.join("dir")).expect("linked");
    symlink(outside.join("file"), home.join("file")).expect("linked");

    success(Command::new(OKAPIFS).args(["restore", "--at", "0s ago"]).arg(&home));
    assert_eq!(files_below(&outside), [outside.join("file")]);
    assert_eq!(fs::read_to_string(outside.join("file")).expect("read"), "not his");
    assert_eq!(fs::read_to_string(home.join("gone")).expect("read"), "his");
    let again = restore(&["--snapshot", "before"], &home);
    assert_eq!((&again["files"], &again["changed"]), (&0.into(), &2.into()), "{again}");
}

fn a_file_is_restored_into_a_recreated_directory() {
    let cluster = Cluster::new(3, 2, 1);
    let (dir, file) = (cluster.mnt().join("build"), cluster.mnt().join("build/deep/notes"));
    fs::create_dir_all(dir.join("deep")).expect("made");
    fs::write(&file, "mine").expect("written");
    snapshot("create", "before", &cluster.mnt());
    fs::remove_dir_all(&dir).expect("removed");
    fs::create_dir(&dir).expect("made");
    success(Command::new(OKAPIFS).arg("restore").arg(&file));
    assert_eq!(fs::read_to_string(&file).expect("read"), "mine");
}

fn all_hard_links_show_the_restored_content() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let [one, other] = ["one", "other"].map(|name| cluster.mnt().join(name));
    fs::write(&one, "old").expect("written");
    fs::hard_link(&one, &other).expect("linked");
    snapshot("create", "before", &cluster.mnt());
    fs::write(&one, "newer").expect("written");
    success(Command::new(OKAPIFS).arg("restore").arg(&one));
    assert_eq!(fs::read_to_string(&other).expect("read"), "old");
    assert_eq!(fs::read_to_string(one.with_extension("replaced-1")).expect("read"), "newer");
}

fn a_restore_opens_nothing_that_was_closed_since() {
    let cluster = Cluster::new(3, 2, 1);
    let shell = |line| success(Command::new("sh").args(["-ec", line]).current_dir(cluster.mnt()));
    shell("mkdir -m 755 closed given; touch closed/file given/file");
    snapshot("create", "before", &cluster.mnt());
    shell("rm */file; chmod 700 closed; chown 7 given");
    restore(&["--snapshot", "before"], &cluster.mnt());
    assert_eq!(shell("stat -c '%a %u' closed given; ls */file"), "700 0\n755 7\nclosed/file\n");
}

fn a_change_that_kept_size_and_mtime_is_not_lost() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    let shell = |line| success(Command::new("sh").args(["-ec", line]).current_dir(cluster.mnt()));
    shell("echo old > file; touch -d 2001-02-03 file");
    snapshot("create", "before", &cluster.mnt());
    shell("echo new > file; touch -d 2001-02-03 file");
    restore(&["--snapshot", "before"], &cluster.mnt().join("file"));
    assert_eq!(shell("cat file file.replaced-1"), "old\nnew\n");
}

fn a_look_at_the_past_leaves_the_present_as_it_is() {
    let cluster = Cluster::new(3, 2, 1);
    let shell = |line| success(Command::new("sh").args(["-ec", line]).current_dir(cluster.mnt()));
    shell("mkdir -m 755 dir; echo text > file");
    snapshot("create", "before", &cluster.mnt());
    shell("chmod 700 . dir file; touch dir/new");
    for look in ["stat .snapshot/before/dir", "ls -lR .snapshot", "cat .snapshot/before/file"] {
        shell(look);
        let seen = shell("stat --cached=never -c %a . dir file; ls dir");
        assert_eq!(seen, "700\n700\n700\nnew\n", "after {look}");
    }
}

fn a_real_tree_is_had_back() {
    let cluster = Cluster::new(3, 2, 1);
    let ours = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let original = if long() { Path::new("/usr/share") } else { &ours };
    let (mnt, tree) = (cluster.mnt(), cluster.mnt().join("tree"));
    copy(original, &tree);
    fs::write(mnt.join("other"), "whole").expect("written");
    cluster.sync();
    shown(&mnt, "other", "whole");
    let used = used_bytes(&cluster);
    success(Command::new("rm").arg("-r").arg(&tree));
    println!("had back: {}", restore(&[], &tree));
    success(Command::new("diff").args(["-r", "--no-dereference"]).arg(original).arg(&tree));
    let after = used_bytes(&cluster);
    assert!(after < used + used / 10 + (1 << 20), "not shared: {used} bytes became {after}");
}

/// A monitor misses a part of it, with `--long` so much that it is sent the whole state, and
/// answers for the past afterwards.
fn snapshots_go_in_any_order_while_leaders_die_and_one_lags() {
    let cluster = Cluster::of_monitors(3);
    cluster.without_history();
    let mut model = Model { cluster: &cluster, random: Random::new(19), standing: Vec::new() };
    let rounds = if long() { 40 } else { 5 };
    fs::create_dir(cluster.scratch().join("tree")).expect("made");
    fs::create_dir(cluster.mnt().join("tree")).expect("made");

    let config = cluster.root().join("monitor-3/monitor.toml");
    let lagging = cluster.unit_pid("monitor-3");
    fs::rename(&config, config.with_extension("away")).expect("renamed");
    send(lagging, libc::SIGKILL);
    (0..rounds).for_each(|round| model.step(round));
    for _ in 0..if long() { 3000 } else { 0 } {
        setxattr(cluster.mnt(), "user.log", &[7; 60_000], XattrFlags::empty()).expect("set");
    }
    fs::rename(config.with_extension("away"), config).expect("renamed");
    cluster.up();

    for round in rounds.. {
        cluster.wait_healthy();
        let leader = cluster.leader();
        model.compare();
        if round > rounds * 3 / 2 && (leader == "monitor-3" || !long()) {
            break;
        }
        model.step(round);
        send(cluster.unit_pid(&leader), libc::SIGKILL);
    }
    let log = fs::read_to_string(cluster.root().join("logs/monitor-3.log")).expect("read");
    assert!(!long() || log.contains("taking over a whole state"), "{log}");
    model.standing.iter().for_each(|name| snapshot("delete", name, &cluster.mnt()));
    wait_for("nothing is kept", SOON, || {
        (cluster.status()["outlook"]["volumes"][0]["kept_bytes"] == 0).then_some(())
    });
    cluster.assert_clean();
}

/// A local directory to which the same is done as to one on the mount, and a copy of it for each
/// snapshot.
struct Model<'a> {
    cluster: &'a Cluster,
    random: Random,
    standing: Vec<String>,
}

impl Model<'_> {
    fn step(&mut self, round: usize) {
        let (mnt, local) = (self.cluster.mnt(), self.cluster.scratch());
        for _ in 0..20 {
            let [what, one, other] = [4, 8, 8].map(|end| self.random.below(end));
            let (offset, bytes) = (self.random.below(50_000), self.random.bytes(9000));
            let [theirs, ours] = [local, &mnt].map(|root| {
                let [one, other] = [one, other].map(|name| root.join(format!("tree/{name}")));
                let open = || File::options().write(true).create(true).truncate(false).open(&one);
                let done = match what {
                    0 => fs::rename(&one, other),
                    1 => open().and_then(|file| file.set_len(offset)),
                    _ => open().and_then(|file| file.write_all_at(&bytes, offset)),
                };
                done.map_err(|error| error.kind())
            });
            assert_eq!(ours, theirs);
        }
        let name = format!("s{round}");
        snapshot("create", &name, &mnt);
        copy(&local.join("tree"), &local.join(&name));
        self.standing.push(name);
        if self.standing.len() > 3 {
            snapshot("delete", &self.standing.remove(self.random.below(4) as usize), &mnt);
        }
    }

    fn compare(&self) {
        for name in &self.standing {
            let shown = self.cluster.mnt().join("tree/.snapshot").join(name);
            success(
                Command::new("diff").arg("-r").arg(self.cluster.scratch().join(name)).arg(shown),
            );
        }
    }
}
