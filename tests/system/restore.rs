//! Tests of `okapifs restore`: version selection, partial restores and rollback.

use std::fs::{self, File};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use serde_json::Value;

use crate::common::cluster::{Cluster, OKAPIFS, text};
use crate::common::daemons::Mount;
use crate::common::mounts::{shell, shell_as};
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    the_version_before_is_the_last_real_change,
    a_user_rolls_back_to_a_time_and_undoes_it,
    a_rollback_reverses_every_kind_of_change: Quick,
    a_rollback_leaves_hard_links_outside_alone,
    a_failure_stops_nothing_else_and_is_listed,
    nested_volumes_are_included_or_reported,
    a_restore_that_fits_works_under_a_full_quota,
    paths_that_return_with_their_directory_keep_their_last_version,
    a_restore_removes_what_a_killed_one_has_left,
    sync_and_restore_save_data_despite_fsync_dir_names: Quick,
];

const ALICE: u32 = 1501;
const SOON: Duration = Duration::from_secs(30);

/// Everything that a restore must bring back, one line for each fact.
const FACTS: &str = "find . -printf '%p %y %m %U %G %n %T@ %l\\n' | sort
    find . -type f -exec md5sum {} + | sort; find . | sort | xargs -d '\\n' getfattr -h -d -m -";

pub(crate) fn cluster() -> (Cluster, PathBuf) {
    need(&["setpriv", "setfacl", "getfattr"]);
    let cluster = Cluster::new(3, 2, 1);
    shell(cluster.scratch(), "chmod 755 .");
    let mnt = cluster.mnt();
    (cluster, mnt)
}

/// Runs shell lines that must all succeed.
pub(crate) fn run(user: u32, dir: &Path, line: &str) -> String {
    let output = shell_as(user, &[user], dir, line);
    assert!(output.status.success(), "{line}: {}", text(&output));
    String::from_utf8_lossy(&output.stdout).into_owned()
}

/// Runs a command that must exit with status 1, and returns what it said.
pub(crate) fn fails(user: u32, dir: &Path, line: &str) -> String {
    let output = shell_as(user, &[user], dir, line);
    assert_eq!(output.status.code(), Some(1), "{line}: {}", text(&output));
    text(&output)
}

fn report(user: u32, dir: &Path, line: &str) -> Value {
    let said = run(user, dir, &format!("okapifs restore --json {line}"));
    serde_json::from_str::<Value>(&said).expect("JSON")[0].take()
}

/// Commits everything, and waits until the next change will be preceded by a snapshot. Returns a
/// time at which everything stood as it does now.
pub(crate) fn let_stand(cluster: &Cluster) -> i64 {
    cluster.sync();
    let now = || jiff::Timestamp::now().as_second();
    let at = now() + 1;
    wait_for("eleven seconds pass", SOON, || (now() >= at + 11).then_some(at))
}

/// Each file goes from `good` to something else. They share a volume in order to share the waits.
fn the_version_before_is_the_last_real_change() {
    let (cluster, mnt) = cluster();
    let names = "hidden unsynced mode owner xattr touched resaved burst";
    run(
        0,
        &mnt,
        &format!("echo good | tee {names}; echo old1 > unsynced; touch -d 2001-02-03 hidden"),
    );
    let_stand(&cluster);
    run(0, &mnt, "echo good > unsynced; echo evil | tee touched resaved");
    // Writes until a snapshot has caught it halfway, and a little longer.
    let mut burst = File::create(mnt.join("burst")).expect("created");
    let mut write = || burst.write_all(b"part\n").and_then(|()| burst.sync_all()).expect("written");
    wait_for("a snapshot shows a part", SOON, || {
        write();
        shell(&mnt, "cat .snapshot/*/burst || true").contains("part").then_some(())
    });
    (0..3).for_each(|_| write());
    run(0, &mnt, "echo evil 1<> hidden; touch -d 2001-02-03 hidden; chmod 600 mode; chown 7 owner");
    run(0, &mnt, "setfattr -n user.a -v b xattr; touch touched; sed -i s/x/y/ resaved");
    let_stand(&cluster);

    run(
        0,
        &mnt,
        &format!(
            "echo evil 1<> unsynced; okapifs restore unsynced {}",
            names.replace("unsynced", "")
        ),
    );
    for name in names.split(' ') {
        let facts =
            run(0, &mnt, &format!("cat {name}; stat -c '%a %u' {name}; getfattr -d {name}"));
        assert_eq!(facts, "good\n644 0\n", "{name}");
    }
    assert_eq!(
        run(0, &mnt, "ls").lines().count(),
        names.split(' ').count(),
        "nothing is kept aside"
    );

    // Each time that `history` prints selects its own row.
    let history = run(0, &mnt, "okapifs history hidden");
    let rows: Vec<&str> = history.lines().skip(1).collect();
    assert_eq!(rows.len(), 3, "{history}");
    run(0, &mnt, &format!("okapifs restore hidden --at '{}'", &rows[1][..26]));
    assert_eq!(run(0, &mnt, "cat hidden"), "evil\n");
}

fn a_user_rolls_back_to_a_time_and_undoes_it() {
    let (cluster, mnt) = cluster();
    let home = mnt.join("home");
    run(0, &mnt, &format!("install -d -o {ALICE} -g {ALICE} home"));
    run(
        ALICE,
        &home,
        "mkdir -p a/b ro cur new; echo 1 | tee a/f a/b/f ro/f cur/f x.txt z.txt; echo 2 > new/f; chmod 444 ro/f; chmod 555 ro",
    );
    let (at, before) = (let_stand(&cluster), run(0, &home, FACTS));
    run(ALICE, &home, "echo evil | tee a/f a/b/f x.txt y.txt z.txt; mv cur old; mv new cur");
    run(ALICE, &home, "chmod u+w ro; rm -f ro/f; touch ro/new; chmod 555 ro; chmod 000 a/b a");

    let said = fails(ALICE, &home, &format!("okapifs restore *.txt cur/f --at {at}"));
    assert!(said.contains("y.txt did not exist"), "{said}");
    assert_eq!(run(0, &home, "cat *.txt cur/f"), "1\nevil\n1\n1\n");

    let plan = run(0, &home, &format!("okapifs restore . --at {at} --dry-run"));
    assert!(plan.contains("would get its missing files back"), "{plan}");

    let damaged = run(0, &home, FACTS);
    let undo = report(ALICE, &home, &format!(". --at {at} --rollback"))["undo"].take();
    assert_eq!(run(0, &home, FACTS), before);
    run(0, &home, &format!("okapifs restore . --at {} --rollback", undo["at"]));
    assert_eq!(run(0, &home, FACTS), damaged);

    // Nothing is known of the time before the first snapshot.
    fails(0, &mnt, "okapifs restore . --at 2001-02-03 --rollback");
    assert_eq!(run(0, &home, FACTS), damaged);
}

fn a_rollback_reverses_every_kind_of_change() {
    let (cluster, mnt) = cluster();
    cluster.without_history();
    let make = "mkdir -p t/gone/deep t/to-file t/kept; cd t
        for f in same grown cut hidden mode to-dir renamed one other linked gone/deep/f to-file/f; do echo $f > $f; done
        truncate -s 9M sparse; ln linked kept/linked; ln -s same link; mkfifo fifo; ln same split
        setfattr -n user.a -v 1 mode; setfacl -m u:7:r-x -d -m u:7:r kept";
    run(0, &mnt, &format!("({make}); okapifs snapshot create S ."));
    let tree = mnt.join("t");
    let before = run(0, &tree, FACTS);
    let damage = "echo more >> grown; : > cut; echo HIDDEN 1<> hidden; touch -r ../.snapshot/S/t/hidden hidden
        chmod 4700 mode; chown 7 mode kept; setfattr -n user.b -v 2 mode; setfacl -b kept; echo x 1<> sparse
        rm -r gone to-file to-dir fifo split; touch to-file; mkdir -p to-dir/d new/deep; cp -p same split
        mv renamed renamed.locked; ln -f one other; echo evil > linked; ln -sfn cut link; ln grown ../outside
        touch \"$(printf 'line\\nbreak')\"";
    run(0, &tree, damage);
    let damaged = shell(&tree, &format!("{FACTS}; true"));

    let listed = run(0, &mnt, "okapifs restore t --snapshot S --rollback --dry-run");
    for line in ["remove MNT/t/renamed.locked", "restore MNT/t/hidden", "remove MNT/t/line\\nbreak"]
    {
        let line = line.replace("MNT", &mnt.display().to_string());
        assert!(listed.lines().any(|listed| listed == line), "{line} in {listed}");
    }
    assert_eq!(shell(&tree, &format!("{FACTS}; true")), damaged, "a dry run changes nothing");
    assert_eq!(run(0, &mnt, "ls .snapshot"), "S\n");
    let refused = fails(ALICE, &mnt, "okapifs restore t --snapshot S --rollback");
    assert!(refused.contains("could not be undone"), "{refused}");

    let undo = report(0, &mnt, "t --snapshot S --rollback")["undo"].take();
    assert_eq!(run(0, &tree, FACTS), before);
    assert_eq!(run(0, &mnt, "cat outside; stat -c %b t/sparse"), "grown\nmore\n0\n");
    let again = report(0, &mnt, "t --snapshot S --rollback");
    assert_eq!(
        (&again["files"], &again["removed"], &again["undo"]),
        (&0.into(), &0.into(), &Value::Null)
    );

    run(
        0,
        &mnt,
        &format!("rm outside; okapifs restore t --snapshot {} --rollback", undo["snapshot"]),
    );
    let without_links = |facts: &str| {
        facts.lines().filter(|line| !line.starts_with("./grown f")).collect::<String>()
    };
    assert_eq!(without_links(&shell(&tree, &format!("{FACTS}; true"))), without_links(&damaged));
    run(0, &mnt, "rm -r t; okapifs restore t --snapshot S --rollback");
    assert_eq!(run(0, &tree, FACTS), before);
    cluster.assert_clean();
}

fn a_failure_stops_nothing_else_and_is_listed() {
    let (cluster, mnt) = cluster();
    cluster.without_history();
    let home = mnt.join("home");
    run(0, &mnt, &format!("install -d -o {ALICE} -g {ALICE} home"));
    run(
        ALICE,
        &home,
        "mkdir -p d/sub ro; echo x | tee d/a d/z d/sub/f ro/one ro/two; chmod 555 ro",
    );
    run(0, &home, "umask 077; echo x > d/secret; mkdir d/vault; touch d/vault/f");
    run(0, &mnt, "okapifs snapshot create S .; rm -r home/*");

    let said = fails(ALICE, &home, "okapifs restore d");
    for expected in
        ["d/secret: Permission denied", "d/vault: Permission denied", "2 paths", "incomplete"]
    {
        assert!(said.contains(expected), "{expected} in {said}");
    }
    run(ALICE, &home, "okapifs restore ro/one ro/two");
    let found = run(0, &home, "find . -type f | sort; stat -c %a ro d");
    assert_eq!(found, "./d/a\n./d/sub/f\n./d/z\n./ro/one\n./ro/two\n555\n755\n");
    assert_eq!(report(0, &home, "d --snapshot S")["files"], 2, "root completes it");
}

fn nested_volumes_are_included_or_reported() {
    let (cluster, mnt) = cluster();
    assert_advice_fits_the_history(&mnt);
    run(0, &mnt, "mkdir home; for v in photos photos/raw; do okapifs volume create home/$v; done");
    run(0, &mnt, "echo x | tee home/f home/photos/f home/photos/raw/f");
    let (at, home) = (let_stand(&cluster), mnt.join("home"));
    let before = run(0, &home, FACTS);
    run(0, &mnt, &format!("! rm -rf home; okapifs restore home --at {at}"));
    assert_eq!(run(0, &home, "cat f photos/f photos/raw/f"), "x\nx\nx\n");

    run(0, &home, "echo evil | tee f photos/raw/f photos/new");
    let undo = report(0, &home, &format!(". --at {at} --rollback"))["undo"].take();
    assert_eq!(run(0, &home, FACTS), before);
    report(0, &home, &format!(". --snapshot {} --rollback", undo["snapshot"]));
    assert_eq!(run(0, &home, "cat f photos/raw/f photos/new"), "evil\nevil\nevil\n");

    run(0, &home, "mkdir new; mv photos new/moved");
    let said = fails(0, &home, &format!("okapifs restore . --at {at} --rollback"));
    assert!(
        said.contains("photos: its volume was deleted with its history, or has been moved")
            && said.contains("moved: it is a volume"),
        "{said}"
    );
    assert_eq!(run(0, &home, "cat f new/moved/new"), "x\nevil\n");
}

fn a_restore_that_fits_works_under_a_full_quota() {
    let (cluster, mnt) = cluster();
    let volume = mnt.join("v");
    let random = |name: &str, size: &str| format!("head -c {size} /dev/urandom > {name}");
    run(0, &mnt, "okapifs volume create v --quota 10M --quota-files 4");
    run(0, &volume, &[random("a", "6M"), random("b", "1M"), random("c", "2M")].join("; "));
    run(0, &volume, "okapifs snapshot create S .");
    let before = run(0, &volume, FACTS);

    // Other inodes with the sizes swapped, so that neither a second copy nor a second file fits.
    run(0, &volume, &format!("rm a b; okapifs sync .; {}", random("a", "1M")));
    wait_for("the space is free", SOON, || {
        shell_as(0, &[0], &volume, &random("b", "6M")).status.success().then_some(())
    });
    run(0, &volume, "chown 7 b; okapifs restore . --snapshot S --rollback");
    assert_eq!(run(0, &volume, FACTS), before);

    run(0, &volume, "echo evil 1<> a; okapifs restore a --snapshot S");
    assert_eq!(run(0, &volume, FACTS), before);
    cluster.assert_clean();
}

fn a_restore_removes_what_a_killed_one_has_left() {
    let (_cluster, mnt) = cluster();
    run(0, &mnt, "mkdir t; seq 1000 | split -l 1 -a 3 - t/; okapifs snapshot create S .");
    let before = run(0, &mnt.join("t"), FACTS);
    run(0, &mnt, "rm -r t");
    let mut restore = Command::new(OKAPIFS);
    restore.args(["restore", "t", "--snapshot", "S"]).current_dir(&mnt);
    let mut restore = restore.spawn().expect("started");
    wait_for("the restore has begun", SOON, || fs::read_dir(&mnt).expect("listed").next())
        .expect("read");
    restore.kill().expect("killed");
    restore.wait().expect("ended");
    run(0, &mnt, "rm -rf t; okapifs restore t --snapshot S");
    assert_eq!(run(0, &mnt, "ls -A"), "t\n");
    assert_eq!(run(0, &mnt.join("t"), FACTS), before);
}

fn a_rollback_leaves_hard_links_outside_alone() {
    let (cluster, mnt) = cluster();
    cluster.without_history();
    run(0, &mnt, "mkdir t; echo old > t/f; ln t/f t/moved; echo old > t/g; ln t/g linked");
    run(0, &mnt, "chmod 644 linked; okapifs snapshot create S .");
    run(0, &mnt, "mv t/moved .; echo new > moved; chmod 600 linked");
    run(0, &mnt, "okapifs restore t --snapshot S --rollback");
    let found = run(0, &mnt, "cat t/f t/moved moved; stat -c %a t/g linked");
    assert_eq!(found, "old\nold\nnew\n644\n600\n");
}

/// Restores files that no snapshot has, and runs the commands that the errors suggest.
fn assert_advice_fits_the_history(mnt: &Path) {
    let said = run(0, mnt, "okapifs volume create 'no past' --history off; mkdir 'no past/d'");
    assert_eq!(said, "created the volume no past\n");
    for (path, why) in
        [("missing", "less than ten seconds"), ("no past/d/missing", "history is off")]
    {
        let said = fails(0, mnt, &format!("okapifs restore '{path}'"));
        assert!(said.contains(why), "{said}");
        run(0, mnt, said.split('`').nth(1).expect("a command"));
    }
    assert!(fails(0, mnt, "cd ..; okapifs restore missing").contains("not on an OkapiFS mount"));
    assert_eq!(
        run(0, mnt, "okapifs snapshot create S 'no past'"),
        "created snapshot S of no past\n"
    );
}

fn sync_and_restore_save_data_despite_fsync_dir_names() {
    let (mut cluster, mnt) = cluster();
    cluster.without_history();
    let mut at = cluster.mount_root_with("fsync_dir=names");
    let mut crash_after = |line: &str| {
        let mount = Mount::of(&cluster, &at);
        run(0, &at, line);
        mount.kill_both();
        shell(cluster.scratch(), &format!("umount -l {}", at.display()));
        // The next mount ends the dead one's session, so that no read waits for its timeout.
        at = cluster.mount_root_with("fsync_dir=names");
        assert_eq!(run(0, &at, "cat d/a d/b"), "good\ngood\n", "after {line}");
    };
    crash_after("mkdir d; echo good | tee d/a d/b; okapifs sync .");
    // The monitors cannot know that the dead mount had saved everything.
    run(0, &mnt, "okapifs snapshot create S . --force; rm -r d; okapifs sync .");
    crash_after("okapifs restore d --snapshot S");
}

/// `history -r` lists a deleted directory together with its files.
fn paths_that_return_with_their_directory_keep_their_last_version() {
    let (_cluster, mnt) = &cluster();
    let snapshot = "okapifs snapshot create";
    run(
        0,
        mnt,
        &format!("mkdir d; echo old > d/f; {snapshot} a .; echo last > d/f; {snapshot} b ."),
    );
    for paths in ["d d/f", "d/f d"] {
        run(0, mnt, &format!("rm -r d; okapifs restore {paths}"));
        assert_eq!(fs::read_to_string(mnt.join("d/f")).expect("restored"), "last\n");
    }
}
