//! Tests of invalid command-line input. Each case must print one clear sentence, exit with a
//! nonzero status, and do no harm.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::time::Duration;

use serde_json::{Value, json};

use crate::common::cluster::{Cluster, OKAPIFS, need_fuse, parse_json, send, success, text};
use crate::common::daemons::Mount;
use crate::common::files::files_below;
use crate::common::mounts::{shell, shell_as};
use crate::common::runner::{runs_in, tests};
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    nonsense_is_refused_with_a_sentence,
    up_starts_nothing_without_permission_to_mount,
    a_cluster_is_made_by_hand,
    a_running_cluster_is_not_harmed,
    a_monitor_that_could_break_its_word_is_refused,
    machines_join_with_tokens: Quick,
    a_client_is_restricted_by_its_policy,
    commands_default_to_the_only_running_cluster,
    a_newcomer_needs_no_obvious_paths_and_gets_hints,
    machines_are_known_by_their_names,
    a_dead_mount_is_cleared_by_its_owner_alone,
    config_shows_the_effective_settings_and_their_sources,
    lists_and_verdicts_are_printed_as_json,
    setup_installs_and_removes,
    manual_pages_are_written,
];

fn okapifs(arguments: &[&str]) -> Output {
    let mut command = Command::new(OKAPIFS);
    command.args(arguments).env_remove("OKAPIFS_CLUSTER");
    command.output().expect("the program can be run")
}

/// It fails with one sentence that has `part` in it.
fn refused(arguments: &[&str], part: &str) {
    let output = okapifs(arguments);
    let said = text(&output);
    assert!(!output.status.success(), "{arguments:?} went through: {said}");
    assert!(output.status.code().is_some(), "{arguments:?} crashed: {said}");
    assert!(said.contains(part), "{arguments:?} said {said:?}, not {part:?}");
    assert!(!said.contains("panicked"), "{arguments:?}: {said}");
    let sentences = said.lines().filter(|line| !line.starts_with('[')).count();
    assert_eq!(sentences, 1, "{arguments:?} said more than a sentence: {said}");
}

fn nonsense_is_refused_with_a_sentence() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let path = |name: &str| dir.path().join(name).display().to_string();
    let (empty, file, none, full) = (path("empty"), path("file"), path("none"), path("full"));
    fs::create_dir(&empty).expect("made");
    fs::write(&file, "some text that is no shard").expect("written");
    fs::create_dir(&full).expect("made");
    fs::write(path("full/file"), "precious").expect("written");
    let mnt = path("mnt");
    fs::create_dir(&mnt).expect("made");

    refused(&["down", &none], "holds no cluster");
    refused(&["status", "--cluster", &none], "neither a directory");
    refused(&["status", "--cluster", &empty], "neither a directory of `okapifs up` nor");
    refused(&["up", &full], "is not empty and holds no cluster");
    refused(&["up", &path("c"), "--mount", &full], "is not empty");
    refused(&["up", &path("c"), "--mount", &file], "cannot be created");
    refused(&["up", &path("c"), "--servers", "1"], "--servers 2 or more");
    refused(&["monitor", "run", &empty], "monitor.toml cannot be read");
    refused(&["server", "run", &empty], "server.toml cannot be read");
    refused(&["shard", "inspect", &file], "no intact shard");
    refused(&["shard", "inspect", &none], "cannot be read");
    refused(&["md5sum", &file], "not on an OkapiFS mount");
    refused(&["sync", &empty], "not on an OkapiFS mount");
    refused(&["where", &file, "--cluster", &empty], "neither a directory");
    refused(&["volume", "create", &format!("{empty}/volume")], "not on an OkapiFS mount");
    assert!(!Path::new(&empty).join("volume").exists(), "what is no volume is not left behind");
    refused(&["volume", "set", &file, "--parity", "2"], "is not a directory");
    refused(&["bench", &none], "is not a directory");
    refused(&["mount", "nonsense", &mnt], "HOST[:PORT]");
    refused(&["mount", "h:/", &mnt, "-o", "nofial"], "\"nofial\" is unknown");
    refused(&["mount", "h:/", &mnt, "-o", &format!("config={none}")], "no configuration directory");
    assert_eq!(okapifs(&["mount", "nonsense", &mnt]).status.code(), Some(32));
    assert_eq!(okapifs(&["up"]).status.code(), Some(2), "clap explains the usage");

    assert_eq!(fs::read_to_string(path("full/file")).expect("there"), "precious");
    assert!(!Path::new(&path("c/cluster.toml")).exists(), "a refused `up` made a cluster");
}

fn up_starts_nothing_without_permission_to_mount() {
    need_fuse();
    need(&["setpriv"]);
    let dir = tempfile::tempdir().expect("temporary directory");
    runs_in(dir.path());
    shell(dir.path(), "chown 1501 .");
    let output = shell_as(1501, &[1501], dir.path(), "okapifs up c --mount m --detach");
    let said = text(&output);
    assert!(!output.status.success() && said.contains("no permission to mount"), "{said}");
    assert!(!dir.path().join("c").exists() && !said.contains("Try"), "{said}");
}

/// The roles by themselves, one after another, as on several machines.
fn a_cluster_is_made_by_hand() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let root = dir.path().join("c").display().to_string();
    let (monitor, server) = (format!("{root}/monitor-1"), format!("{root}/server-1"));
    success(Command::new(OKAPIFS).args([
        "init",
        &root,
        "--servers",
        "1",
        "--listen",
        "127.0.0.1:1",
    ]));
    refused(&["init", &root], "is a member of a cluster already");
    for dir in [&monitor, &server] {
        let mode = fs::metadata(dir).expect("made").mode() & 0o777;
        assert_eq!(mode, 0o700, "{dir}: what is in it belongs to all users");
    }

    // Somebody else's port.
    let taken = TcpListener::bind("127.0.0.1:0").expect("a port");
    let address = taken.local_addr().expect("bound").to_string();
    edit(&format!("{monitor}/monitor.toml"), "127.0.0.1:1", &address);
    let port = taken.local_addr().expect("bound").port();
    refused(&["monitor", "run", &monitor], &format!("port {port} of 127.0.0.1 is in use"));

    // A directory with the certificate of another cluster.
    let other = dir.path().join("other").display().to_string();
    success(Command::new(OKAPIFS).args(["init", &other, "--servers", "1"]));
    let mixed = format!("{other}/server-1/server.toml");
    fs::copy(format!("{server}/server.toml"), &mixed).expect("copied");
    refused(&["server", "run", &format!("{other}/server-1")], "they were mixed up");

    // A mistake in a file.
    edit(&format!("{server}/server.toml"), "domain", "domian");
    refused(&["server", "run", &server], "unknown field `domian`");
}

fn edit(path: &str, from: &str, to: &str) {
    let text = fs::read_to_string(path).expect("read");
    assert!(text.contains(from), "{path}: {text}");
    fs::write(path, text.replace(from, to)).expect("written");
}

fn lists_and_verdicts_are_printed_as_json() {
    let cluster = Cluster::new(3, 2, 1);
    let output = |line: &str| cluster.okapifs(&Vec::from_iter(line.split(' ').chain(["--json"])));
    let ask = |line: &str| parse_json(&output(line));
    let refusal = |line: &str| {
        let output = output(line);
        assert_eq!(output.status.code(), Some(1), "{line}: {}", text(&output));
        serde_json::from_slice::<Value>(&output.stdout).expect("only JSON")
    };
    let keys = |it: &Value| Vec::from_iter(it.as_object().expect("an object").keys().cloned());
    for (line, field) in [("server list", "servers"), ("monitor list", "monitors")] {
        assert_eq!(keys(&ask(line)[0]), keys(&cluster.status()[field][0]));
    }
    assert_eq!(ask("client list")[0]["permissions"]["admin"], true);
    let token = cluster.okapifs(&["token", "new", "--role", "client", "--ro", "--reusable"]);
    let tokens = ask("token list");
    assert!(!tokens.to_string().contains(String::from_utf8_lossy(&token.stdout).trim()));
    let token = tokens.as_array().expect("a list").iter().find(|it| it["reusable"] == true);
    let token = token.expect("it is listed");
    let facts = [&token["state"], &token["expires"], &token["permissions"]["read_only"]];
    assert_eq!(json!(facts), json!(["valid", null, true]));
    assert_eq!(ask(&format!("parked list --dir {}", cluster.scratch().display())), json!([]));
    let settings = ask(&format!("config {}/client", cluster.root().display()));
    assert!(settings[0]["key"] == "monitors" && settings[0]["value"].is_array(), "{settings}");

    shell(&cluster.mnt(), "head -c 1M /dev/urandom > file; sync file");
    cluster.wait_healthy();
    let file = cluster.mnt().join("file").display().to_string();
    let layout = &ask(&format!("where {file}"))[0];
    assert_eq!(layout["size"], 1 << 20);
    assert_eq!(layout["extents"][0]["stripe"], layout["stripes"][0]["id"]);
    assert_eq!(ask(&format!("why {file}"))[0]["servers_to_spare"], 1);
    assert_eq!(ask("safe-to-stop server-1")["safe"], true);
    assert_eq!(refusal("safe-to-stop server-1 server-2")["files_unreadable"][0], layout["inode"]);
    assert_eq!(ask("check")["ok"], true);

    // Without its parity and one of its data shards, the stripe cannot be read.
    let shard = |index: usize| {
        let server = layout["stripes"][0]["servers"][index].as_str().expect("a name");
        files_below(&cluster.root().join(server).join("shards")).remove(0)
    };
    assert_eq!(ask(&format!("shard inspect {}", shard(0).display()))["ok"], true);
    for path in [shard(0), shard(2)] {
        let file = fs::File::options().write(true).open(path).expect("opened");
        file.write_all_at(&[0; 64], 16 << 10).expect("written");
    }
    let checked = refusal("check --data");
    assert_eq!(checked["files_unreadable"], json!([layout["inode"]]));
    assert_eq!(checked["problems"][0]["server"], layout["stripes"][0]["servers"][0]);
}

fn a_running_cluster_is_not_harmed() {
    let cluster = Cluster::new(3, 2, 1);
    let root = cluster.root().display().to_string();
    let mnt = cluster.mnt().display().to_string();
    fs::write(cluster.mnt().join("file"), "content").expect("written");
    fs::write(cluster.mnt().join("larger"), vec![7; 3 << 20]).expect("written");
    cluster.sync();

    refused(&["monitor", "run", &format!("{root}/monitor-1")], "");
    refused(&["server", "run", &format!("{root}/server-1")], "");
    refused(&["up", &root, "--data", "3"], "cannot be changed");
    refused(&["up", &root, "--servers", "2"], "okapifs server drain");
    refused(&["volume", "set", &mnt], "nothing to change");
    refused(&["volume", "set", &mnt, "--data", "99"], "--data is 1 to 32");
    refused(&["volume", "set", &mnt, "--min-copies", "3"], "--min-copies is 1 to 2, not 3");
    refused(&["volume", "create", &mnt], "is a volume already");
    let source =
        format!("{}:/", cluster.status()["monitors"][0]["address"].as_str().expect("text"));
    let config = format!("config={root}/client");
    refused(&["mount", &source, &mnt, "-o", &config], "already");
    let elsewhere = cluster.scratch().join("elsewhere").display().to_string();
    fs::create_dir(&elsewhere).expect("made");
    refused(&["mount", &format!("{source}no/such/dir"), &elsewhere, "-o", &config], "");

    // Garbage on the ports.
    let status = cluster.status();
    let mut addresses = vec![status["monitors"][0]["address"].as_str().expect("text")];
    let servers = status["servers"].as_array().expect("a list");
    addresses.extend(servers.iter().map(|server| server["address"].as_str().expect("text")));
    for address in addresses {
        use std::io::Write;
        let mut stream = std::net::TcpStream::connect(address).expect("connected");
        let garbage: Vec<u8> = (0..=255).cycle().take(100_000).collect();
        // The other end may hang up before all of it is written.
        if let Err(error) = stream.write_all(&garbage) {
            eprintln!("{address} hung up: {error}");
        }
    }

    // Another cluster's credentials.
    let other = cluster.scratch().join("other").display().to_string();
    success(Command::new(OKAPIFS).args(["init", &other]));
    refused(&["mount", &source, &elsewhere, "-o", &format!("config={other}/client")], "");
    let quota = ["volume", "set", &mnt, "--quota", "1T", "--cluster", &other];
    refused(&quota, "a different cluster than");

    let drained = text(&cluster.okapifs(&["server", "drain", "server-1"]));
    assert!(
        drained.contains("too few for its stripes"),
        "nobody else can have its data: {drained}"
    );
    cluster.have_done(&["server", "drain", "server-1", "--undo"]);

    // The leader plans again within a moment.
    wait_for("nothing is left to move", Duration::from_secs(20), || {
        (cluster.status()["health"] == "ok").then_some(())
    });
    assert_eq!(fs::read_to_string(cluster.mnt().join("file")).expect("read"), "content");
    cluster.assert_clean();
    shards_explain_themselves(&cluster);
}

/// One that runs already, one of another cluster, one whose disk was wiped: the others go on, and
/// another takes its place.
fn a_monitor_that_could_break_its_word_is_refused() {
    let cluster = Cluster::of_monitors(3);
    let path = |name: &str| cluster.scratch().join(name).display().to_string();
    let root = cluster.root().display().to_string();
    fs::write(cluster.mnt().join("file"), "content").expect("written");
    cluster.sync();
    let leader = cluster.leader();
    let names = ["monitor-1", "monitor-2", "monitor-3"];
    let victim = names.into_iter().find(|name| *name != leader).expect("three");
    let home = format!("{root}/{victim}");

    // Started twice: here, at the same address, at another one.
    refused(&["monitor", "run", &home], "is in use by process");
    success(Command::new("cp").args(["-r", &home, &path("copy")]));
    refused(&["monitor", "run", &path("copy")], "is in use");
    let elsewhere = ["monitor", "run", &path("copy"), "--set", "listen=127.0.0.1:0"];
    refused(&elsewhere, "must not be copied and started twice");

    // Of another cluster.
    success(Command::new(OKAPIFS).args(["init", &path("other")]));
    let ours = cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
    let file = format!("listen = \"127.0.0.1:0\"\nmonitors = [\"{ours}\"]\n");
    fs::write(path("other/monitor-1/monitor.toml"), file).expect("written");
    refused(&["monitor", "run", &path("other/monitor-1")], "is for another cluster");

    // Wiped.
    fs::rename(format!("{home}/raft"), path("raft")).expect("moved");
    fs::rename(format!("{home}/store"), path("store")).expect("moved");
    send(cluster.unit_pid(victim), libc::SIGKILL);
    wait_for("its agent hears why it does not start", Duration::from_secs(20), || {
        let trouble = cluster.unit(victim)["trouble"].clone();
        trouble.as_str().is_some_and(|why| why.contains("including its votes")).then_some(())
    });
    fs::write(cluster.mnt().join("without"), "content").expect("two of three go on");
    success(Command::new(OKAPIFS).args(["monitor", "replace", victim, &root, "--cluster", &root]));
    // The new one runs from now on; that the old one does not is still said.
    let output = okapifs(&["up", &root, "--detach"]);
    let said = text(&output);
    assert!(!output.status.success(), "{said}");
    assert!(said.contains(&format!("{victim} does not work")), "{said}");
    wait_for("the new one has its place", Duration::from_secs(30), || {
        let status = cluster.status();
        let monitors = status["monitors"].as_array().expect("a list");
        let has = |name: &str| monitors.iter().any(|monitor| monitor["name"] == name);
        (has("monitor-4") && !has(victim)).then_some(())
    });
    fs::remove_dir_all(&home).expect("removed");
    success(Command::new(OKAPIFS).args(["up", &root, "--detach"]));
    cluster.wait_healthy();
    for name in ["file", "without"] {
        assert_eq!(fs::read_to_string(cluster.mnt().join(name)).expect("read"), "content");
    }
    cluster.assert_clean();
}

fn shards_explain_themselves(cluster: &Cluster) {
    need_fuse();
    let mut stack = vec![cluster.root().join("server-1")];
    let mut inspected = 0;
    while let Some(path) = stack.pop() {
        if path.is_dir() {
            stack
                .extend(fs::read_dir(path).expect("read").map(|entry| entry.expect("read").path()));
            continue;
        }
        let bytes = fs::read(&path).expect("read");
        let path = path.display().to_string();
        if bytes.starts_with(b"OKAPISHD") || bytes.starts_with(b"OKAPIPAK") {
            let output = okapifs(&["shard", "inspect", &path]);
            assert!(output.status.success(), "{path}: {}", text(&output));
        }
        if bytes.starts_with(b"OKAPISHD") {
            inspected += 1;
            // Cut off.
            let cut = cluster.scratch().join("cut");
            fs::write(&cut, &bytes[..bytes.len() - 100]).expect("written");
            let output = okapifs(&["shard", "inspect", &cut.display().to_string()]);
            assert_eq!(output.status.code(), Some(1), "{}", text(&output));
            assert!(text(&output).contains("holds no intact shard"), "{}", text(&output));
        }
    }
    assert!(inspected > 0, "no shard was found");
}

fn machines_join_with_tokens() {
    let cluster = Cluster::new(2, 1, 1);
    let status = cluster.status();
    let monitor = status["monitors"][0]["address"].as_str().expect("text");
    let dir = |name: &str| cluster.scratch().join(name).display().to_string();
    let token = |more: &[&str]| new_token(&cluster, more);

    // A client, once.
    let good = token(&["--role", "client", "--name", "laptop"]);
    refused(&["join", monitor, &good[..good.len() - 9], "--dir", &dir("cut")], "copy all of it");
    success(Command::new(OKAPIFS).args(["join", monitor, &good, "--dir", &dir("laptop")]));
    refused(&["join", monitor, &good, "--dir", &dir("again")], "was used already, by laptop");
    refused(
        &["join", monitor, &good, "--dir", &dir("laptop")],
        "holds the configuration of a client",
    );
    success(Command::new(OKAPIFS).args(["status", "--cluster", &dir("laptop")]));
    let of_laptop = ["token", "new", "--role", "node", "--cluster", &dir("laptop")];
    refused(&of_laptop, "does not allow this");

    // Tokens that are of no use.
    let late = token(&["--role", "client", "--expires", "1s"]);
    let list = || text(&cluster.okapifs(&["token", "list"]));
    wait_for("the token expires", Duration::from_secs(10), || {
        list().contains("expired at").then_some(())
    });
    refused(&["join", monitor, &late, "--dir", &dir("late")], "this token expired at");
    let taken_back = token(&["--role", "client"]);
    assert!(cluster.okapifs(&["token", "revoke", &taken_back]).status.success());
    refused(&["join", monitor, &taken_back, "--dir", &dir("back")], "does not know this token");
    let other = success(Command::new(OKAPIFS).args(["init", &dir("other")]));
    let words = other.split_whitespace();
    let foreign = words.into_iter().find(|word| word.starts_with("okapi1")).expect("a token");
    refused(&["join", monitor, foreign, "--dir", &dir("foreign")], "for a different cluster than");

    // A node, whose server is one of the cluster's from its start.
    let node = token(&["--role", "node", "--name", "extra"]);
    let place = ["--listen", "127.0.0.1:0", "--dir", &dir("node")];
    success(Command::new(OKAPIFS).args(["join", monitor, &node]).args(place));
    let home = format!("{}/server-extra", dir("node"));
    let server = Command::new(OKAPIFS).args(["server", "run", &home]).stderr(Stdio::null()).spawn();
    let mut server = server.expect("it can be run");
    cluster.wait_server("server-extra", true);
    server.kill().expect("it runs");
    server.wait().expect("it ends");
    // Its client may administrate.
    let client = format!("{}/client", dir("node"));
    success(Command::new(OKAPIFS).args(["token", "list", "--cluster", &client]));

    assert!(cluster.okapifs(&["client", "revoke", "laptop"]).status.success());
    refused(&["status", "--cluster", &dir("laptop")], "this machine was revoked");
}

/// A token of the cluster.
pub(crate) fn new_token(cluster: &Cluster, more: &[&str]) -> String {
    let root = cluster.root().display().to_string();
    let mut command = Command::new(OKAPIFS);
    command.args(["token", "new", "--cluster", &root]).args(more);
    success(&mut command).trim().to_owned()
}

fn a_client_is_restricted_by_its_policy() {
    let mut cluster = Cluster::new(2, 1, 1);
    let status = cluster.status();
    let monitor = status["monitors"][0]["address"].as_str().expect("text").to_owned();
    fs::create_dir(cluster.mnt().join("pub")).expect("made");
    fs::write(cluster.mnt().join("pub/file"), "content").expect("written");
    fs::write(cluster.mnt().join("secret"), "secret").expect("written");
    let dir = cluster.scratch().join("reader").display().to_string();
    let map = ["--uid-map", "0:5000:1"];
    let token = ["--role", "client", "--name", "reader", "--ro", "--subtree", "/pub"];
    let token = new_token(&cluster, &[&token[..], &map].concat());
    success(Command::new(OKAPIFS).args(["join", &monitor, &token, "--dir", &dir]));

    let mounted = cluster.mount_as(&dir, &format!("{monitor}:/pub"));
    assert_eq!(fs::read_to_string(mounted.join("file")).expect("it may read"), "content");
    let error = fs::write(mounted.join("file"), "other").expect_err("it may not write");
    assert_eq!(error.raw_os_error(), Some(libc::EROFS));

    let (whole, said) = cluster.mount_saying(&dir, &format!("{monitor}:/"));
    assert!(said.contains(&format!("may see only /pub: mount {monitor}:/pub")), "{said}");
    assert_eq!(fs::read_to_string(whole.join("pub/file")).expect("the way there"), "content");
    let error = fs::read_to_string(whole.join("secret")).expect_err("outside");
    assert_eq!(error.raw_os_error(), Some(libc::EACCES));
    let error = fs::read_dir(&whole).and_then(|mut entries| {
        entries.next().unwrap_or_else(|| panic!("an empty listing")).map(drop)
    });
    assert_eq!(error.expect_err("outside").raw_os_error(), Some(libc::EACCES));

    // Writable again, its root counts as user 5000 of the cluster.
    assert!(
        cluster.okapifs(&["client", "set", "reader", "--rw", "--subtree", "/"]).status.success()
    );
    wait_for("a mount that is there may write", Duration::from_secs(20), || {
        fs::write(mounted.join("late"), "x").ok()
    });
    fs::remove_file(mounted.join("late")).expect("removed");
    let writable = cluster.mount_as(&dir, &format!("{monitor}:/pub"));
    fs::write(writable.join("mine"), "x").expect("written");
    let owner = |path: PathBuf| fs::metadata(path).expect("there").uid();
    assert_eq!(owner(writable.join("mine")), 0);
    assert_eq!(owner(cluster.mnt().join("pub/mine")), 5000);
}

/// In a process namespace of its own, where no other test's cluster runs.
fn commands_default_to_the_only_running_cluster() {
    need_fuse();
    let dir = tempfile::Builder::new().prefix("okapifs-").tempdir().expect("a directory");
    runs_in(dir.path());
    let script = r#"
        set -eu
        "$0" up "$1/a" --detach
        "$0" status
        "$0" up "$1/b" --detach
        ! "$0" status || exit 1
        "$0" down "$1/b"
        stranger() { setpriv --bounding-set -dac_override,-dac_read_search "$@"; }
        chown 65534 "$1/a/client"
        ! stranger "$0" status || exit 1
        ! stranger "$0" status --cluster "$1/a" || exit 1
        chmod 700 "$1/a"
        chown 65534 "$1/a"
        ! stranger "$0" status || exit 1
    "#;
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--kill-child", "--mount-proc", "sh", "-c", script, OKAPIFS]);
    let output = command.arg(dir.path()).env_remove("OKAPIFS_CLUSTER").output();
    let output = output.expect("there is unshare");
    let said = text(&output);
    assert!(output.status.success(), "{said}");
    assert!(said.contains("health ok"), "{said}");
    let (a, b) = (dir.path().join("a"), dir.path().join("b"));
    let both =
        format!("2 clusters run here: pass --cluster with one of {}, {}", a.display(), b.display());
    assert!(said.contains(&both), "{said}");
    let refused = said.matches("belongs to another user: run this command as root").count();
    assert_eq!(refused, 3, "{said}");
}

fn machines_are_known_by_their_names() {
    let cluster = Cluster::new(3, 2, 1);
    let host = fs::read_to_string("/proc/sys/kernel/hostname").expect("read").trim().to_owned();
    // It is all that there is.
    let output = cluster.okapifs(&["safe-to-stop", &host]);
    assert!(text(&output).starts_with(&format!("no: without {host}")), "{}", text(&output));
    cluster.have_done(&["server", "weight", &host, "50"]);
    let status = cluster.status();
    let servers = status["servers"].as_array().expect("a list");
    assert!(servers.iter().all(|server| server["weight"] == 50), "{status}");
    let output = cluster.okapifs(&["client", "set", &host, "--rw"]);
    assert!(text(&output).contains("mounts as client admin"), "{}", text(&output));
    let output = cluster.okapifs(&["server", "drain", "nobody"]);
    assert!(text(&output).contains("server-1 (server-1)"), "{}", text(&output));
}

/// Two certificates on one machine: a mount that starts closes the sessions of dead mounts at once,
/// of its own certificate only.
fn a_dead_mount_is_cleared_by_its_owner_alone() {
    let mut cluster = Cluster::new(2, 1, 1);
    let status = cluster.status();
    let monitor = status["monitors"][0]["address"].as_str().expect("text").to_owned();
    let source = format!("{monitor}:/");
    let dirs = ["one", "two"].map(|name| {
        let dir = cluster.scratch().join(name).display().to_string();
        let token = new_token(&cluster, &["--role", "client", "--name", name]);
        success(Command::new(OKAPIFS).args(["join", &monitor, &token, "--dir", &dir]));
        dir
    });
    let [one, two] = &dirs;
    let at = cluster.mount_as(one, &source);
    let mounts_of_one = |cluster: &Cluster| -> Vec<(u64, u64)> {
        let status = cluster.status();
        let clients = status["clients"].as_array().expect("a list");
        let of_one = clients.iter().filter(|client| client["name"] == "one");
        let number = |value: &serde_json::Value| value.as_u64().expect("a number");
        of_one.map(|client| (number(&client["id"]), number(&client["pid"]))).collect()
    };
    let before = mounts_of_one(&cluster);
    let [(dead, _)] = before[..] else { panic!("not one mount: {before:?}") };
    Mount::of(&cluster, &at).kill_both();
    success(Command::new("umount").arg("-l").arg(at));
    cluster.mount_as(two, &source);
    assert_eq!(mounts_of_one(&cluster), before, "it is none of the other's business");
    cluster.mount_as(one, &source);
    let after = mounts_of_one(&cluster);
    assert!(matches!(after[..], [(id, _)] if id != dead), "{after:?} after {before:?}");
}

fn config_shows_the_effective_settings_and_their_sources() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let root = dir.path().join("c").display().to_string();
    success(Command::new(OKAPIFS).args(["init", &root, "--servers", "1"]));
    let server = format!("{root}/server-1");
    let mut command = Command::new(OKAPIFS);
    command.args(["config", &server, "--set", "capacity_bytes=7"]);
    command.env("OKAPIFS_SERVER_DOMAIN", "rack");
    let shown = success(&mut command);
    let said = text(&command.output().expect("run"));
    assert!(said.contains("`capacity_bytes` allows only 7 bytes"), "{said}");
    let of = |key: &str| {
        let mut lines = shown.lines().filter(|line| line.split_whitespace().nth(1) == Some(key));
        lines.next().unwrap_or_else(|| panic!("no {key} in {shown}")).to_owned()
    };
    assert!(of("listen").contains(":7002") && of("listen").contains("line "), "{shown}");
    assert!(of("domain").ends_with("OKAPIFS_SERVER_DOMAIN"), "{shown}");
    assert!(of("capacity_bytes").ends_with("--set"), "{shown}");
    assert!(of("advertise").ends_with("default"), "{shown}");
    let all = success(Command::new(OKAPIFS).args(["config", &root]));
    for file in ["monitor-1/monitor.toml", "server-1/server.toml", "client/okapifs.toml"] {
        assert!(all.contains(file), "{all}");
    }
    refused(&["server", "run", &server, "--set", "lisen=a"], "there is no such key");
    refused(&["config", &format!("{root}/ca")], "holds no configuration");
}

fn setup_installs_and_removes() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let root = dir.path();
    let setup = |program: &Path, more: &[&str]| {
        success(Command::new(program).args(["setup", "--root"]).arg(root).args(more))
    };
    setup(Path::new(OKAPIFS), &[]);
    let installed = root.join("usr/local/bin/okapifs");
    let inode = || fs::metadata(&installed).expect("installed").ino();
    let first = inode();
    setup(&installed, &[]);
    assert_eq!(inode(), first, "the same program is not installed again");

    success(Command::new(root.join("sbin/mount.fuse.okapifs")).args(["host:/", "/mnt", "-f"]));
    assert!(root.join("usr/local/share/man/man1/okapifs-volume-create.1").exists());
    let tab = ". usr/local/share/bash-completion/completions/okapifs
        COMP_WORDS=(okapifs snap) COMP_CWORD=1; _okapifs okapifs snap okapifs; echo $COMPREPLY";
    assert_eq!(
        success(Command::new("bash").args(["-c", tab]).current_dir(root)).trim(),
        "snapshot"
    );

    fs::write(root.join("sbin/mount.other"), "not ours").expect("written");
    setup(&installed, &["--remove"]);
    let left = success(Command::new("find").args([".", "!", "-type", "d"]).current_dir(root));
    assert_eq!(left.trim(), "./sbin/mount.other");
}

fn manual_pages_are_written() {
    let dir = tempfile::tempdir().expect("temporary directory");
    success(Command::new(OKAPIFS).arg("man").arg(dir.path()));
    let page =
        fs::read_to_string(dir.path().join("okapifs-mount.1")).expect("there is a page a command");
    assert!(page.contains("HOST"), "{page}");
}

fn a_newcomer_needs_no_obvious_paths_and_gets_hints() {
    let cluster = Cluster::new(3, 2, 1);
    let script = format!(
        "set -e; mkdir dir; cd dir; touch file; {OKAPIFS} sync; {OKAPIFS} snapshot create first; rm file; {OKAPIFS} history --json"
    );
    assert!(shell(&cluster.mnt(), &script).contains("\"file\""));
    let token = text(&cluster.okapifs(&["token", "new", "--role", "node"]));
    assert!(token.contains("only this machine can use the token"), "{token}");
    shell(&cluster.mnt(), "echo x > kept; sync kept");
    for command in ["status .", "why kept", "where kept", "snapshot create second ."] {
        let said = text(&shell_as(1000, &[1000], &cluster.mnt(), &format!("okapifs {command}")));
        assert!(said.contains("run this command as root"), "{command}: {said}");
    }
    let mut up = Command::new(OKAPIFS);
    let hints = success(
        up.args(["up", "--detach", "--no-restart"]).arg(cluster.root()).env("PATH", "/none"),
    );
    assert!(hints.contains(&format!("{OKAPIFS} status")), "{hints}");
    assert!(text(&cluster.okapifs(&["down"])).contains("stopped"));
}
