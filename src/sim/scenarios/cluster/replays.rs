//! Scenarios in which a mount is cut off while it has deferred changes of names and modes.

use std::time::Duration;

use tokio::time::sleep;

use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::files::Files;
use crate::run::scenario;
use okapifs_client::fs::SetAttr;
use okapifs_protocol::types::{Attr, Errno, Timestamp};

pub(super) async fn chmod(files: &Files, path: &str, mode: u16) {
    let ino = files.stat(path).await.unwrap().ino;
    let changes = SetAttr { mode: Some(mode), ..SetAttr::default() };
    files.call(move |fs| async move { fs.setattr(ino, changes).await }).await.unwrap();
}

/// Fills a directory that is private meanwhile, and replays that after `other` has run. Returns the
/// directory's mode and names.
async fn replay_after(cluster: &Cluster, dir: &str, other: impl Future) -> (u16, Vec<String>) {
    let files = Files::on(cluster, 1);
    files.mkdir(dir).await.unwrap();
    chmod(&files, dir, 0o700).await;
    files.mkdir(&format!("{dir}/first")).await.unwrap();
    files.mkdir(&format!("{dir}/last")).await.unwrap();
    chmod(&files, dir, 0o775).await;
    Fault::new(Kind::Cut, &["mount-1"]).during(cluster, other).await;
    assert!(matches!(files.sync().await, Ok(()) | Err(Errno::Io)));
    (files.stat(dir).await.unwrap().mode, files.list(dir).await.unwrap())
}

#[test]
fn a_replay_applies_a_prefix_of_the_names_and_modes() {
    scenario(Shape::SMALL, async |cluster| {
        let other = Files::on(cluster, 2);
        let both = || vec!["first".to_owned(), "last".to_owned()];
        assert_eq!(replay_after(cluster, "a", other.list("a")).await, (0o775, both()));
        assert_eq!(replay_after(cluster, "b", other.mkdir("b/last")).await, (0o700, both()));
        assert_eq!(replay_after(cluster, "c", chmod(&other, "c", 0o777)).await, (0o777, vec![]));
    });
}

#[test]
fn a_write_that_is_replayed_after_a_crash_keeps_a_later_mtime() {
    scenario(Shape::SMALL, async |cluster| {
        let (files, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        files.write_synced("file", b"old").await.unwrap();
        let Attr { ino, mtime, .. } = files.stat("file").await.unwrap();
        files.write_at(files.open("file").await.unwrap(), 0, b"new").await.unwrap();
        let mtime = Timestamp { seconds: mtime.seconds + 5, ..mtime };
        let touch = SetAttr { mtime: Some(mtime), ..SetAttr::default() };
        let meanwhile = async {
            Fault::new(Kind::Crash, &["mount-1"]).during(cluster, async {}).await;
            other.call(move |fs| async move { fs.setattr(ino, touch).await }).await.unwrap();
        };
        Fault::new(Kind::Cut, &["mount-1"]).during(cluster, meanwhile).await;
        files.sync().await.unwrap();
        assert_eq!(other.read("file").await.unwrap(), b"new");
        assert_eq!(other.stat("file").await.unwrap().mtime, mtime);
    });
}

/// The mount falls asleep just before an upgrade pauses its calls, so the pause and the reconnect
/// begin together.
#[test]
fn a_change_that_an_upgrade_holds_back_during_a_loss_is_refused() {
    scenario(Shape::SMALL, async |cluster| {
        let (files, other) = (Files::on(cluster, 1), Files::on(cluster, 2));
        let upgrade = Fault::new(Kind::Handover, &["mount-1"]);
        upgrade.during(cluster, sleep(Duration::from_millis(700))).await;
        let dir = files.mkdir("dir").await.unwrap();
        files.write("dir/lost", b"").await.unwrap();
        let lost = files.stat("dir/lost").await.unwrap().ino;
        let asleep = Fault::new(Kind::Sleep, &["mount-1"]);
        asleep.during(cluster, other.mkdir("dir/lost")).await.unwrap();
        sleep(Duration::from_millis(2)).await;
        let link = files.call(move |fs| async move { fs.link(lost, dir, b"link").await });
        let (linked, made) = tokio::join!(link, files.mkdir("done"));
        assert_eq!((linked, made), (Err(Errno::Io), Err(Errno::Io)));
    });
}
