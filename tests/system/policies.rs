//! Tests of clients with a subtree or mapped IDs, and of changes to their access.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::cli::new_token;
use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::daemons::Mount;
use crate::common::mounts::shell;
use crate::common::parked;
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    files_that_leave_a_subtree_are_saved_and_then_closed_to_the_client,
    a_revoked_mount_parks_its_data_and_fails_syncs,
    du_omits_history_from_outside_the_subtree,
    a_mount_keeps_a_renamed_subtree_until_it_is_set_again,
    an_acl_gives_an_entry_to_the_same_user_on_every_machine,
];

/// Returns a cluster, and a mount of the client `guest`, which is restricted to `/inbox`.
fn with_guest() -> (Cluster, PathBuf) {
    with_guest_that_has("--uid-map=none", "rw")
}

/// Like [`with_guest`], with a further flag for the client and an option for its mount.
fn with_guest_that_has(flag: &str, option: &str) -> (Cluster, PathBuf) {
    let mut cluster = Cluster::new(2, 1, 1);
    shell(&cluster.mnt(), "mkdir -p inbox/done");
    let token =
        new_token(&cluster, &["--role", "client", "--name", "guest", "--subtree", "/inbox", flag]);
    let monitor = cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
    let config = cluster.scratch().join("guest").display().to_string();
    success(Command::new(OKAPIFS).args(["join", &monitor, &token, "--dir", &config]));
    let guest = cluster.mount_as(&format!("{config},{option}"), &format!("{monitor}:/inbox"));
    (cluster, guest)
}

/// Runs `work` while no data can be committed.
fn without_servers(cluster: &Cluster, work: impl FnOnce()) {
    let signal = |signal| ["server-1", "server-2"].map(|name| cluster.signal_server(name, signal));
    signal(libc::SIGSTOP);
    work();
    signal(libc::SIGCONT);
}

fn files_that_leave_a_subtree_are_saved_and_then_closed_to_the_client() {
    let (cluster, guest) = with_guest();
    let mut open = File::create(guest.join("done/open")).expect("created");
    without_servers(&cluster, || {
        shell(&guest, "echo moved > done/closed; echo stays > stays");
        fs::rename(cluster.mnt().join("inbox/done"), cluster.mnt().join("done")).expect("moved");
    });
    let error =
        wait_for("the grant is recalled", Duration::from_secs(30), || open.write(b"x").err());
    assert_eq!(error.raw_os_error(), Some(libc::EACCES));
    assert_eq!(shell(&cluster.mnt(), "cat done/closed inbox/stays"), "moved\nstays\n");
}

fn a_revoked_mount_parks_its_data_and_fails_syncs() {
    let (cluster, guest) = with_guest();
    let mut file = File::create(guest.join("file")).expect("created");
    let (ino, dir) = (file.metadata().expect("there").ino(), File::open(&guest).expect("opened"));
    without_servers(&cluster, || {
        file.write_all(b"unsaved").expect("buffered");
        // The command may complain that the servers' backups lack the revocation.
        cluster.okapifs(&["client", "revoke", "guest"]);
    });
    dir.sync_data().expect_err("the data is not durable");
    file.sync_all().expect_err("the data is not durable");
    assert_eq!(parked::copies(&cluster.scratch().join("parked"), ino), [b"unsaved"]);

    for path in [&guest, &guest.join("done")] {
        let synced = cluster.okapifs(&["sync", &path.to_string_lossy()]);
        assert_eq!(synced.status.code(), Some(1));
        assert!(text(&synced).contains("this machine was revoked"), "{}", text(&synced));
    }
    let since = Instant::now();
    for _ in 0..10 {
        fs::metadata(guest.join("done")).expect_err("the client is revoked");
        file.sync_all().expect_err("the client is revoked");
        fs::metadata(&guest).expect("`umount` needs the root's attributes");
    }
    assert!(since.elapsed() < Duration::from_secs(15), "calls wait for a new session");
}

fn du_omits_history_from_outside_the_subtree() {
    let (cluster, guest) = with_guest();
    cluster.without_history();
    let keep = |file: &str, bytes: u32| {
        let snapshot = format!("{OKAPIFS} snapshot create s{bytes} .");
        shell(
            &cluster.mnt(),
            &format!("head -c {bytes} /dev/urandom > {file}; {snapshot}; rm {file}"),
        );
    };
    shell(&cluster.mnt(), "mkdir private");
    keep("private/secret", 7000);
    shell(&cluster.mnt(), "mv private inbox/moved");
    keep("inbox/moved/shared", 300);
    let history = |dir: &Path| {
        let all = success(Command::new(OKAPIFS).args(["du", "--json"]).arg(dir));
        serde_json::from_str::<Value>(&all).expect("JSON")[0]["history_bytes"].clone()
    };
    assert_eq!([history(&cluster.mnt().join("inbox")), history(&guest)], [7300, 300]);

    // A removed file counts even while it is pinned, as it is for a moment after its close.
    let _open = File::create_new(cluster.mnt().join("inbox/open")).expect("made");
    keep("inbox/open", 20);
    assert_eq!([history(&cluster.mnt().join("inbox")), history(&guest)], [7320, 320]);
}

fn a_mount_keeps_a_renamed_subtree_until_it_is_set_again() {
    let (cluster, guest) = with_guest();
    let is_reported = || text(&cluster.okapifs(&["status"])).contains("client set id:guest");
    shell(&cluster.mnt(), "mv inbox renamed; sync .");
    assert!(is_reported());
    cluster.have_done(&["client", "set", "guest", "--rw"]);
    Mount::of(&cluster, &guest).upgrade();
    shell(&guest, "echo kept > file; sync file");
    shell(cluster.scratch(), &format!("{OKAPIFS} --cluster guest mirror {} copy", guest.display()));
    assert_eq!(shell(&cluster.mnt(), "cat renamed/file; mkdir inbox; sync ."), "kept\n");
    assert!(!is_reported());
    cluster.have_done(&["client", "set", "id:guest", "--subtree", "/inbox"]);
    let error = wait_for("the access ends", Duration::from_secs(30), || {
        fs::write(guest.join("file"), "late").err()
    });
    assert_eq!(error.raw_os_error(), Some(libc::EACCES));
    let said = text(&cluster.okapifs(&["client", "set", "guest", "--subtree", "/renamed/file"]));
    assert!(said.contains("no directory /renamed/file") && is_reported(), "{said}");
}

fn an_acl_gives_an_entry_to_the_same_user_on_every_machine() {
    need(&["setfacl", "setpriv"]);
    let (cluster, guest) = with_guest_that_has("--uid-map=1000:2000:2", "rw");
    let inbox = cluster.mnt().join("inbox");
    shell(&inbox, "umask 77; echo foreign > foreign; setfacl -m u:1001:r foreign");
    let share = "umask 77; echo own > own; setfacl -m u:1001:r own; setfacl -m u:5:r foreign
        setfacl -dm g:1001:r,o::- done; echo inherited > done/new; sync own done/new";
    shell(&guest, share);
    shell(&inbox, &format!("{OKAPIFS} snapshot create s .."));
    let readable = |dir: &Path, id: u32| {
        let files = "foreign own done/new .snapshot/s/own";
        shell(
            dir,
            &format!(
                "setpriv --reuid {id} --regid {id} --clear-groups cat {files} 2>/dev/null || :"
            ),
        )
    };
    assert_eq!([readable(&guest, 1001), readable(&inbox, 2001)], ["own\ninherited\nown\n"; 2]);
    assert_eq!(readable(&inbox, 1001), "foreign\n");
}
