//! Tests of encrypted volumes: which information the disks reveal, and that users are not locked
//! out. With `--encrypted`, other tests also run in an encrypted volume.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use rustix::fs::{XattrFlags, setxattr};
use serde_json::Value;

use crate::common::cluster::{Cluster, OKAPIFS, send, status_of, success, text};
use crate::common::files::{Random, assert_same, copy, make_tree};
use crate::common::mounts::{shell, two_mounts, xattr};
use crate::common::runner::{long, tests};
use crate::common::tools::{need, with_fake_clock};
use crate::common::{load, stays, wait_for};
use crate::rescue::{lose_all_but_two_servers, rescue};
use crate::seeded::steps;

tests![
    keys_change_while_programs_work,
    the_key_outlives_the_monitors_that_had_it,
    a_monitor_that_was_removed_keeps_no_part,
    any_two_of_three_monitors_open_the_key,
    a_single_monitor_gives_up_the_whole_key,
    two_of_three_open_the_key_two_months_later,
    disks_give_away_nothing_without_the_key,
    sealed_names_are_names_like_others: Quick,
    all_mounts_encrypt_once_a_volume_becomes_encrypted: Quick,
    keys_go_to_whom_they_concern,
];

const PATIENCE: Duration = Duration::from_secs(120);
/// By then a client that gives nothing back has lost its session.
const EVICTION: Duration = Duration::from_secs(22);

fn volume(cluster: &Cluster, name: &str, flag: &str) -> PathBuf {
    let path = cluster.mnt().join(name);
    cluster.have_done(&["volume", "create", &path.to_string_lossy(), flag]);
    path
}

fn refused(cluster: &Cluster, arguments: &[&str], why: &str) {
    let output = cluster.okapifs(arguments);
    assert!(!output.status.success() && text(&output).contains(why), "{}", text(&output));
}

/// Whether these bytes are in any file of any process: shards, stores, logs, backups.
fn is_on_disks(cluster: &Cluster, bytes: &[u8]) -> bool {
    // grep goes by lines.
    let line = bytes.split(|byte| *byte == b'\n').max_by_key(|line| line.len()).expect("one");
    let pattern = cluster.scratch().join("pattern");
    fs::write(&pattern, line).expect("written");
    let mut grep = Command::new("grep");
    grep.env("LC_ALL", "C").arg("-raqFf").arg(pattern).arg(cluster.root());
    let code = grep.status().expect("it can be run").code();
    assert!(matches!(code, Some(0 | 1)), "{code:?}");
    code == Some(0)
}

fn of_hex(digits: &str) -> Vec<u8> {
    let byte = |at| u8::from_str_radix(&digits[at..at + 2], 16).expect("hexadecimal");
    (0..digits.len()).step_by(2).map(byte).collect()
}

fn disks_give_away_nothing_without_the_key() {
    let cluster = Cluster::new(3, 2, 1);
    let early = cluster.mnt().join("early").display().to_string();
    refused(&cluster, &["volume", "create", &early, "--encrypt"], "okapifs key save");
    refused(&cluster, &["key", "save", &early], "save the key elsewhere");
    let (key, source) = (cluster.save_key(), cluster.scratch().join("source"));
    make_tree(&source, 30, 12, 5);
    let kinds = [("plain", "--parity=1"), ("contents", "--encrypt"), ("names", "--encrypt-names")];
    let md5s = kinds.map(|(kind, flag)| {
        let dir = volume(&cluster, kind, flag);
        let file = dir.join(format!("name in {kind}"));
        fs::write(&file, format!("content in {kind}")).expect("written");
        symlink(format!("target in {kind}"), dir.join("link")).expect("made");
        setxattr(&file, "user.x", format!("value in {kind}").as_bytes(), XattrFlags::empty())
            .expect("set");
        cluster.sync();
        let place = text(&cluster.okapifs(&["where", &file.to_string_lossy()]));
        assert!(place.contains("1+1"), "a small file lies on two servers: {place}");
        copy(&source, &dir.join("tree"));
        // These are sent behind, as steps.
        let (one, two) = (format!("'new/name in {kind}'"), format!("'new/name in {kind} too'"));
        shell(&dir, &format!("mkdir new && touch {one} && mv {one} {two} && rm -r new"));
        fs::write(dir.join("wide"), format!("much in {kind}").repeat(1 << 18)).expect("written");
        of_hex(&xattr(&file, "user.okapifs.md5"))
    });
    cluster.sync();
    assert!(!cluster.mount_log().contains("metadata operations were refused"));
    cluster.assert_clean();
    cluster.down();
    let found =
        |what| kinds.map(|(kind, _)| is_on_disks(&cluster, format!("{what} in {kind}").as_bytes()));
    assert_eq!(["content", "much"].map(found), [[true, false, false]; 2]);
    assert_eq!(["name", "target", "value"].map(found), [[true, true, false]; 3]);
    assert_eq!(md5s.map(|md5| is_on_disks(&cluster, &md5)), [true, false, false]);

    // Only the link to it will be lost.
    let second = cluster.scratch().join("server-2");
    fs::rename(cluster.root().join("server-2"), &second).expect("moved");
    symlink(&second, cluster.root().join("server-2")).expect("linked");
    cluster.up();
    lose_all_but_two_servers(&cluster);
    let servers = ["server-1", "server-3"].map(|name| cluster.root().join(name));
    let out = |name: &str| cluster.scratch().join(name);
    let (code, said) = rescue(&servers, &["--out"], &out("without"));
    assert!(code == Some(1) && said.contains("names is encrypted, and left out"), "{said}");
    assert_same(&source, &out("without/plain/tree"));
    let (code, said) = rescue(&servers, &["--key", &key, "--out"], &out("with"));
    assert_eq!(code, Some(0), "{said}");
    kinds.iter().for_each(|(kind, _)| assert_same(&source, &out("with").join(kind).join("tree")));
    assert_eq!(xattr(&out("with/names/name in names"), "user.x"), "value in names");
    rescue(&servers, &["--key", &key, "--metadata", "none", "--out"], &out("nameless"));
    shell(&out("nameless"), "grep -rq 'content in names' .");

    // Of one server alone: each data shard comes back, also where its tags were on another.
    let whole = fs::read(source.join("large")).expect("read");
    let mut never_back: Vec<usize> = (0..whole.len().div_ceil(4096)).collect();
    for (number, server) in [&servers[0], &second, &servers[1]].into_iter().enumerate() {
        let to = out(&format!("alone-{number}"));
        let (_, said) = rescue(std::slice::from_ref(server), &["--key", &key, "--out"], &to);
        let left = fs::read(to.join("contents/tree/large")).expect(&said);
        let list = fs::read_to_string(to.join("contents/tree/large.incomplete")).expect(&said);
        let lost: usize =
            list.lines().filter_map(|line| line.split_once(' ')?.1.parse::<usize>().ok()).sum();
        let blocks: Vec<_> = whole.chunks(4096).zip(left.chunks(4096)).collect();
        let wrong = blocks.iter().filter(|(whole, left)| whole != left);
        assert_eq!(wrong.map(|(block, _)| block.len()).sum::<usize>(), lost, "{list}");
        never_back.retain(|block| blocks[*block].0 != blocks[*block].1);
    }
    assert!(never_back.is_empty(), "as in a plain volume, each is on one of them: {never_back:?}");
}

fn sealed_names_are_names_like_others() {
    need(&["getfattr"]);
    let (cluster, _, two) = two_mounts();
    cluster.save_key();
    let [here, there] = [volume(&cluster, "v", "--encrypt-names"), two.join("v")];
    steps::compare(&[here.clone(), there.clone()], &cluster.scratch().join("model"), 1, 300);
    let (name, target, value) = ("n".repeat(255), "t".repeat(4095), "v".repeat(64 << 10));
    fs::create_dir(here.join("d")).expect("made");
    symlink(&target, here.join("d").join(&name)).expect("made");
    setxattr(here.join("d"), "user.x", value.as_bytes(), XattrFlags::empty()).expect("set");
    let error = fs::write(here.join(format!("{name}n")), "").expect_err("too long");
    assert_eq!(error.raw_os_error(), Some(libc::ENAMETOOLONG));
    cluster.have_done(&["snapshot", "create", "s", &here.to_string_lossy()]);
    for dir in [there.join("d"), there.join(".snapshot/s/d")] {
        assert_eq!(
            shell(&dir, "find . -type l -printf '%f %s %l'"),
            format!("{name} 4095 {target}")
        );
        assert!(xattr(&dir, "user.x") == value);
    }
    fs::remove_dir_all(here.join("d")).expect("removed");
    cluster.have_done(&["restore", &there.join("d").to_string_lossy()]);
    assert_eq!(fs::read_link(here.join("d").join(name)).expect("back"), Path::new(&target));
    refused(
        &cluster,
        &["volume", "create", &here.join("w").to_string_lossy()],
        "create this one outside it",
    );
    cluster.assert_clean();
}

fn all_mounts_encrypt_once_a_volume_becomes_encrypted() {
    let (cluster, one, two) = two_mounts();
    cluster.without_history();
    cluster.save_key();
    shell(&two, "echo tried > f; sync f");
    let encrypt = ["volume", "set", one.to_str().expect("text"), "--encrypt"];
    refused(&cluster, &encrypt, "has files");
    fs::remove_file(two.join("f")).expect("removed");
    wait_for("it is empty", PATIENCE, || cluster.okapifs(&encrypt).status.success().then_some(()));
    shell(&two, "echo for nobody to see > f; sync f");
    assert_eq!(shell(&one, "cat f"), "for nobody to see\n");
    assert!(!cluster.mount_log().contains("it is written again"));
    cluster.kill_everything();
    assert!(!is_on_disks(&cluster, b"for nobody to see"));
}

fn keys_go_to_whom_they_concern() {
    let mut cluster = Cluster::new(3, 2, 1);
    cluster.save_key();
    assert!(cluster.events().contains("it was given the master key"));
    let [ours, _] = ["ours", "theirs"].map(|name| volume(&cluster, name, "--encrypt"));
    shell(&ours, "mkdir below; echo lent > below/f");
    let token = ["token", "new", "--role", "client", "--name", "guest", "--subtree", "/ours/below"];
    let token = String::from_utf8(cluster.okapifs(&token).stdout).expect("text");
    let token = token.split_whitespace().max_by_key(|word| word.len()).expect("a token");
    let monitor = cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
    let dir = cluster.scratch().join("guest").display().to_string();
    success(Command::new(OKAPIFS).args(["join", &monitor, token, "--dir", &dir]));
    let mounted = cluster.mount_as(&dir, &format!("{monitor}:/ours/below"));
    assert_eq!(shell(&mounted, "echo and used >> f; sync f; cat f"), "lent\nand used\n");

    let file = cluster.scratch().join("not for guests");
    let saved = Command::new(OKAPIFS).args(["--cluster", &dir, "key", "save"]).arg(&file).output();
    assert!(!saved.expect("it can be run").status.success() && !file.exists());
    let said = text(&cluster.okapifs(&["client", "revoke", "guest", "--yes"]));
    assert!(said.contains("/ours --new-key") && !said.contains("theirs"), "{said}");
    // No mirror advises waiting for the revoked mount.
    let mirror = |source: &Path, name: &str| {
        let mut command = Command::new(OKAPIFS);
        command.arg("mirror").arg(source).arg(cluster.scratch().join(name));
        command
    };
    let said = text(&mirror(&mounted, "there").args(["--cluster", &dir]).output().expect("run"));
    assert!(said.contains("was revoked"), "{said}");
    let said = text(&mirror(&ours, "here").output().expect("run"));
    assert!(said.contains("is up to date") && !said.contains("out of reach"), "{said}");
}

/// Three monitors, and an encrypted root with one file.
fn with_a_secret() -> Cluster {
    let mut cluster = Cluster::of_monitors(3);
    cluster.let_monitors_change();
    cluster.encrypt();
    shell(&cluster.mnt(), "echo secret > f; sync f");
    cluster
}

fn parts_of(cluster: &Cluster, monitor: &str) -> Vec<PathBuf> {
    let files = fs::read_dir(cluster.root().join(monitor).join("tls")).expect("there");
    let paths = files.map(|entry| entry.expect("read").path());
    paths.filter(|path| path.to_string_lossy().contains("/tls/part-")).collect()
}

/// Cuts the power, and starts all but that monitor: the file can be read.
fn assert_opens_without(cluster: &Cluster, monitor: &str) {
    let (home, away) = (cluster.root().join(monitor), cluster.scratch().join("away"));
    cluster.kill_everything();
    fs::rename(&home, &away).expect("moved");
    cluster.up();
    assert_eq!(shell(&cluster.mnt(), "cat f"), "secret\n", "without {monitor}");
    fs::rename(away, home).expect("moved");
}

fn any_two_of_three_monitors_open_the_key() {
    let mut cluster = with_a_secret();
    let (monitors, key) = (["monitor-1", "monitor-2", "monitor-3"], cluster.save_key());
    monitors.iter().for_each(|monitor| assert_opens_without(&cluster, monitor));
    cluster.kill_everything();
    let saved = fs::read_to_string(&key).expect("read");
    let digits = saved.lines().nth(2).expect("the key");
    assert!(!is_on_disks(&cluster, digits.as_bytes()) && !is_on_disks(&cluster, &of_hex(digits)));

    // All that one machine has, and more, opens nothing.
    let damaged: Vec<_> = monitors[1..].iter().flat_map(|name| parts_of(&cluster, name)).collect();
    damaged.iter().for_each(|part| fs::write(part, "rotten").expect("written"));
    cluster.up();
    wait_for("status says what to do", PATIENCE, || {
        cluster.status()["reasons"].to_string().contains("okapifs key load").then_some(())
    });
    let mistyped = cluster.scratch().join("mistyped");
    let id = saved.lines().nth(1).expect("the cluster");
    fs::write(&mistyped, saved.replace(id, &"7".repeat(32))).expect("written");
    refused(&cluster, &["key", "load", &mistyped.to_string_lossy()], "second line");
    // Who cannot write for want of the key keeps its session, though another one waits.
    let (one, two) = (cluster.mnt(), cluster.add_mount());
    let sessions = || cluster.status()["clients"].clone();
    let before = sessions();
    let writers = [&one, &two].map(|mount| {
        let path = mount.join("waits");
        thread::spawn(move || fs::write(path, "for the key"))
    });
    stays("nobody is evicted", EVICTION, || sessions() == before);
    cluster.have_done(&["key", "load", &key]);
    writers.into_iter().for_each(|writer| writer.join().expect("no panic").expect("written"));
    assert_eq!(fs::read_to_string(two.join("waits")).expect("read"), "for the key");
    wait_for("the parts are dealt anew", PATIENCE, || {
        damaged.iter().all(|part| !part.exists()).then_some(())
    });
    assert_opens_without(&cluster, "monitor-1");
}

/// The names of the monitors, if there are three and all vote.
fn three_voters(cluster: &Cluster) -> Option<[String; 3]> {
    let status = status_of(&cluster.root())?;
    let name =
        |one: &Value| one["name"].as_str().filter(|_| one["role"] != "learner").map(String::from);
    status["monitors"].as_array()?.iter().map(name).collect::<Option<Vec<_>>>()?.try_into().ok()
}

fn the_key_outlives_the_monitors_that_had_it() {
    let cluster = with_a_secret();
    let (root, mut random) = (cluster.root().display().to_string(), Random::new(23));
    for _ in 0..if long() { 20 } else { 2 } {
        cluster.up();
        cluster.wait_healthy();
        let old = three_voters(&cluster).expect("all is well");
        let victims = [cluster.leader(), old[random.below(3) as usize].clone()];
        let victim = cluster.unit_pid(&victims[random.below(2) as usize]);
        cluster.have_done(&["monitor", "replace", &old[0], &root]);
        cluster.up();
        thread::sleep(Duration::from_millis(random.below(2500)));
        if cluster.pids().contains(&victim) {
            send(victim, libc::SIGKILL);
        }
        let new = wait_for("it is replaced", PATIENCE, || {
            three_voters(&cluster).filter(|new| !new.contains(&old[0]))
        });
        wait_for("the old parts are gone", PATIENCE, || {
            new.iter().all(|name| parts_of(&cluster, name).len() == 1).then_some(())
        });
        cluster.kill_everything();
        fs::remove_dir_all(cluster.root().join(&old[0])).expect("removed");
        assert_opens_without(&cluster, &new[random.below(2) as usize]);
    }
}

fn a_single_monitor_gives_up_the_whole_key() {
    let cluster = Cluster::supervised(3, 2, 1);
    cluster.encrypt();
    shell(&cluster.mnt(), "echo secret > f; sync f");
    let saved = fs::read_to_string(cluster.save_key()).expect("read");
    let key = of_hex(saved.lines().nth(2).expect("the key"));
    let is_whole =
        |part: &PathBuf| fs::read(part).is_ok_and(|all| all.windows(32).any(|at| at == key));
    assert!(parts_of(&cluster, "monitor-1").iter().any(is_whole));
    let add = ["monitor", "add", &cluster.root().display().to_string()];
    [add; 2].iter().for_each(|add| cluster.have_done(add));
    let voters = wait_for("three vote", PATIENCE, || three_voters(&cluster));
    wait_for("nobody has the whole key", PATIENCE, || {
        let parts: Vec<_> = voters.iter().flat_map(|name| parts_of(&cluster, name)).collect();
        (parts.len() == 3 && !parts.iter().any(is_whole)).then_some(())
    });
    assert_opens_without(&cluster, "monitor-1");
}

/// All certificates have expired by then.
fn two_of_three_open_the_key_two_months_later() {
    let mut up = with_fake_clock(OKAPIFS);
    let cluster = with_a_secret();
    cluster.kill_everything();
    fs::remove_dir_all(cluster.root().join("monitor-1")).expect("removed");
    success(up.env("FAKETIME", "+62d").args(["up", "--detach"]).arg(cluster.root()));
    assert_eq!(shell(&cluster.mnt(), "cat f"), "secret\n");
}

fn a_monitor_that_was_removed_keeps_no_part() {
    let cluster = with_a_secret();
    let (gone, root) = ("monitor-3", cluster.root().display().to_string());
    let (home, away) = (cluster.root().join(gone), cluster.scratch().join("away"));
    cluster.kill_everything();
    fs::rename(&home, &away).expect("moved");
    cluster.up();
    cluster.have_done(&["monitor", "replace", gone, &root]);
    wait_for("it is replaced", PATIENCE, || {
        three_voters(&cluster).filter(|new| !new.contains(&gone.to_owned()))
    });
    fs::rename(away, &home).expect("moved");
    assert_eq!(parts_of(&cluster, gone).len(), 1);
    // Whether this one hears it, or one that the agent starts.
    Command::new(OKAPIFS).args(["monitor", "run"]).arg(home).output().expect("it can be run");
    wait_for("its part is gone", PATIENCE, || parts_of(&cluster, gone).is_empty().then_some(()));
}

fn keys_change_while_programs_work() {
    let cluster = with_a_secret();
    let (mnt, source) = (cluster.mnt(), cluster.scratch().join("source"));
    let path = mnt.to_str().expect("text");
    make_tree(&source, 20, 2, 9);
    copy(&source, &mnt.join("gone"));
    cluster.have_done(&["snapshot", "create", "s", path]);
    fs::remove_dir_all(mnt.join("gone")).expect("removed");
    let programs = load::start(&mnt, "keys", &source);
    for round in 1..=if long() { 100 } else { 10 } {
        cluster.have_done(&["volume", "set", path, "--new-key"]);
        if round % 5 == 0 {
            let victim = if round % 10 == 0 { "server-1".to_owned() } else { cluster.leader() };
            send(cluster.unit_pid(&victim), libc::SIGKILL);
            programs.work_on(1);
            cluster.wait_healthy();
        }
    }
    println!("while keys changed: {}", programs.finish());
    cluster.sync();
    cluster.without_history();
    let left = || {
        let listed = cluster.okapifs(&["volume", "list", "--json"]).stdout;
        serde_json::from_slice::<Value>(&listed).expect("JSON")[0]["old_key_stripes"].clone()
    };
    wait_for("nothing is left under old keys", 5 * PATIENCE, || (left() == 0).then_some(()));
    let place = || text(&cluster.okapifs(&["where", &mnt.join("f").to_string_lossy()]));
    let mut last = (place(), Instant::now());
    wait_for("the janitor leaves a small file alone", 5 * PATIENCE, || {
        if place() != last.0 {
            last = (place(), Instant::now());
        }
        (last.1.elapsed() > Duration::from_secs(if long() { 120 } else { 5 })).then_some(())
    });
    assert_same(&source, &mnt.join(".snapshot/s/gone"));
    cluster.assert_clean();
}
