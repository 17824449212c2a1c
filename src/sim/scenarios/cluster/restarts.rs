//! Scenarios in which a restart or a new session meets encrypted names, history or a policy.

use std::time::Duration;

use tokio::join;
use tokio::time::{sleep, timeout};

use super::replays::chmod;
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::mount_setup::{HOME, MountSetup};
use crate::run::scenario;
use crate::setup;
use okapifs_protocol::types::{ClientPolicy, Errno, Gates, Ino, Sealing, VolumeChanges};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::trust;

async fn encrypt_names(cluster: &Cluster, directory: Ino) {
    let key = cluster.admin.ask(&Request::MasterKey).await.unwrap();
    let Response::MasterKey(key) = key else { panic!("{key:?}") };
    cluster.admin.change(Request::KeyIsSaved(key)).await.unwrap();
    let (changes, sealing) = (VolumeChanges::default(), Sealing::ContentsAndNames);
    cluster.admin.change(Request::CreateEncrypted { directory, changes, sealing }).await.unwrap();
}

/// Lists a directory in one request, which is sent again after a restart.
async fn names(files: &Files, dir: Ino) -> Vec<Vec<u8>> {
    let thread = files.0.thread();
    let listing = thread.request(move |fs| async move { fs.readdir(dir, 0, 100, false).await });
    listing.await.unwrap().entries.into_iter().map(|entry| entry.name).collect()
}

#[test]
fn a_restarted_daemon_encrypts_names_from_its_first_request() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        let volume = files.mkdir("v").await.unwrap();
        encrypt_names(cluster, volume).await;
        files.mkdir("v/d").await.unwrap();
        files.write("v/d/deferred", b"unsaved").await.unwrap();
        for _ in 0..2 {
            files.0.daemon().kill();
            assert_eq!(names(&files, volume).await, [b"d"]);
            assert_eq!(Files::on(cluster, 2).read("v/d/deferred").await.unwrap(), b"unsaved");
        }
    });
}

#[test]
fn a_restarted_daemon_guards_history_from_its_first_request() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        files.mkdir("d").await.unwrap();
        files.fill("d/f", 1).await;
        let snapshot = Request::CreateSnapshot { directory: Ino::ROOT, name: "s".to_owned() };
        cluster.admin.change(snapshot).await.unwrap();
        chmod(&files, "d/f", 0o600).await;
        let (old, thread) = (files.stat(".snapshot/s/d/f").await.unwrap().ino, files.0.thread());
        let gates = || thread.request(move |fs| async move { fs.gates(old).await });
        let before = gates().await.unwrap();
        assert_ne!(before, [Gates::default()]);
        files.0.daemon().kill();
        assert_eq!(gates().await.unwrap(), before);
    });
}

#[test]
fn a_listing_that_waits_while_its_directory_is_encrypted_shows_plain_names() {
    scenario(Shape::SMALL, async |cluster| {
        let (cut_off, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        let dir = other.mkdir("v").await.unwrap();
        cut_off.stat("v").await.unwrap();
        let encrypt = async {
            encrypt_names(cluster, dir).await;
            other.fill("v/new", 1).await;
        };
        let list = async {
            sleep(Duration::from_millis(1)).await;
            names(&cut_off, dir).await
        };
        let cut = Fault::new(Kind::Cut, &["mount-1"]);
        assert_eq!(join!(cut.during(cluster, encrypt), list).1, [b"new"]);
    });
}

async fn set_read_only(cluster: &Cluster, read_only: bool) {
    let clients = cluster.admin.ask_trust(trust::Request::Clients).await.unwrap();
    let trust::Response::Clients(clients) = clients else { panic!("{clients:?}") };
    for client in clients {
        let policy = ClientPolicy { read_only, ..client.policy };
        let request = trust::Request::SetClient { name: client.name, policy };
        cluster.admin.ask_trust(request).await.unwrap();
    }
}

#[test]
fn a_client_saves_its_changes_before_it_becomes_read_only() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        files.mkdir("d").await.unwrap();
        let open = files.open("d/f").await.unwrap();
        files.write_at(open, 0, b"unsaved").await.unwrap();
        set_read_only(cluster, true).await;
        assert_eq!(files.write_at(open, 0, b"refused").await, Err(Errno::ReadOnly));
        assert_eq!(Files::on(cluster, 2).read("d/f").await.unwrap(), b"unsaved");
    });
}

#[test]
fn a_mount_that_becomes_read_only_in_a_short_outage_reports_its_loss() {
    scenario(Shape::SMALL, async |cluster| {
        let (files, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        files.mkdir("d").await.unwrap();
        let open = files.open("d/f").await.unwrap();
        files.write_at(open, 0, b"unsaved").await.unwrap();
        Fault::new(Kind::Cut, &["mount-1"]).during(cluster, set_read_only(cluster, true)).await;
        assert_eq!(files.fsync(open).await, Err(Errno::ReadOnly));
        // The name is lost too if its creation was deferred.
        let found = other.read("d/f").await;
        assert!(matches!(found.as_deref(), Ok([]) | Err(Errno::NotFound)), "{found:?}");

        set_read_only(cluster, false).await;
        files.0.call(|fs| async move { fs.session.renew().await }).await;
        files.fill("d/later", 1).await;
        other.assert_filled("d/later", 1).await;
        assert!(cluster.has_session(files.0.first_session));
    });
}

#[test]
fn a_replay_ends_if_the_inherited_names_are_refused() {
    scenario(Shape::SMALL, async |cluster| {
        let files = Files::on(cluster, 1);
        let dir = files.mkdir("d").await.unwrap();
        files.write("d/f", b"unsaved").await.unwrap();
        files.0.daemon().kill();
        Fault::new(Kind::Cut, &["mount-1"]).during(cluster, set_read_only(cluster, true)).await;
        let thread = files.0.thread();
        let sync = thread.request(move |fs| async move { fs.sync_directory(dir).await });
        assert_eq!(timeout(Duration::from_secs(30), sync).await, Ok(Err(Errno::Io)));
        set_read_only(cluster, false).await;
        files.0.call(|fs| async move { fs.session.renew().await }).await;
        files.fill("later", 1).await;
    });
}

#[test]
fn a_renamed_subtree_survives_a_crash_an_election_and_an_eviction() {
    scenario(Shape::SMALL, async |cluster| {
        let restricted = MountSetup { has_subtree: true, ..MountSetup::default() };
        let home = setup::apply(cluster, &[MountSetup::default(), restricted]).await.unwrap();
        let (other, guest) = (Files::on(cluster, 1), Files::on(cluster, 2));
        other.rename(HOME, "renamed").await.unwrap();
        other.mkdir(HOME).await.unwrap();
        let sees_new = async |name: &str| {
            other.mkdir(&format!("renamed/{name}")).await.unwrap();
            assert!(names(&guest, home).await.contains(&name.as_bytes().to_vec()));
        };
        sees_new("rename").await;
        guest.0.daemon().kill();
        sees_new("crash").await;
        cluster.leader().restart().await;
        sees_new("election").await;
        let session = guest.0.session();
        Fault::new(Kind::Cut, &["mount-2"]).during(cluster, sleep(Duration::from_secs(30))).await;
        assert!(!cluster.has_session(session));
        sees_new("eviction").await;
    });
}
