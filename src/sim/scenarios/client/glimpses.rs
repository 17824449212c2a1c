//! Scenarios in which another mount looks at a file that a program is streaming into.

use std::time::Duration;

use tokio::time::Instant;

use super::harness::{Client, SERVERS, calm_down, content, soon, waits};
use crate::cluster::Shape;
use crate::faults::{Fault, Kind};
use crate::run::scenario;
use okapifs_client::fs::Handle;
use okapifs_protocol::types::{Ino, Levels};

const STREAM_BYTES: u64 = 6 << 20;

stories! { a_glimpse_leaves_a_stream_alone:
    a_listing_recalls_nothing,
    an_open_or_closed_file_is_saved_first,
    a_dead_writer_leaves_a_shorter_file,
}

#[test]
fn a_stat_saves_the_file_at_level_6() {
    let shape = Shape { mounts: 1, held_level: Some(Levels::OURS.oldest), ..Shape::SMALL };
    scenario(shape, async |cluster| {
        calm_down(cluster).await;
        let story = async |client: &Client<'_>| {
            client
                .with_unsaved_stream(async |_, ino, _| waits(client.other().fs.stat(ino)).await)
                .await;
        };
        Box::pin(Client::with(cluster, "copier", story)).await;
    });
}

impl Client<'_> {
    /// Runs `look` while hung servers keep the last mebibyte of a stream from being saved.
    async fn with_unsaved_stream(&self, look: impl AsyncFnOnce(Ino, Ino, Handle)) -> Ino {
        let (dir, data) = (self.make_directory().await, content(STREAM_BYTES as usize));
        let (ino, handle) = self.create_in(dir, "film").await;
        self.write(handle, 0, &data[..5 << 20]).await;
        self.fs.fsync(handle).await.unwrap();
        let outage = async {
            self.write(handle, 5 << 20, &data[5 << 20..]).await;
            look(dir, ino, handle).await;
        };
        Fault::new(Kind::Pause, &SERVERS).during(self.cluster, outage).await;
        ino
    }
}

async fn a_listing_recalls_nothing(client: &Client<'_>) {
    let look = async |dir, ino, _| {
        let (other, began) = (client.other(), Instant::now());
        let listed = other.fs.readdir(dir, 0, 10, true).await.unwrap().entries.remove(0).attr;
        let found = other.fs.lookup(dir, b"film").await.unwrap();
        assert!(other.fs.pin_for_use(ino).await);
        let seen = [listed.unwrap(), found, other.fs.stat(ino).await.unwrap()];
        assert!(began.elapsed() < Duration::from_millis(100), "{:?}", began.elapsed());
        let own = client.fs.getattr(ino).await.unwrap();
        for attr in seen {
            assert_eq!((attr.size, attr.mtime, attr.ctime), (STREAM_BYTES, own.mtime, own.ctime));
            assert_eq!(other.fs.tell_attr(&attr), Duration::ZERO);
        }
        assert!(!client.fs.files.get(ino).state().grant.is_recalled());
        assert_eq!(other.fs.session.cached_attr(ino), None);
    };
    let ino = client.with_unsaved_stream(look).await;
    client.other().check(ino, &content(STREAM_BYTES as usize)).await;
}

async fn an_open_or_closed_file_is_saved_first(client: &Client<'_>) {
    let other = &client.other();
    let while_open = async |dir, ino, _| {
        assert!(other.fs.pin_for_use(ino).await);
        let reader = other.open(ino).await;
        waits(other.fs.stat(ino)).await;
        waits(other.fs.lookup(dir, b"film")).await;
        waits(other.fs.fsync(reader)).await;
    };
    client.with_unsaved_stream(while_open).await;
    let after_close = async |_, ino, handle| {
        client.fs.flush(handle, false).await.unwrap();
        waits(other.fs.stat(ino)).await;
    };
    client.with_unsaved_stream(after_close).await;
    soon(client.fs.sync_all()).await.unwrap();
}

async fn a_dead_writer_leaves_a_shorter_file(client: &Client<'_>) {
    let other = &client.other();
    let look = async |_, ino, _| {
        assert_eq!(other.fs.stat(ino).await.unwrap().size, STREAM_BYTES);
        let while_away = async {
            assert_eq!(other.fs.stat(ino).await.unwrap().size, 5 << 20);
            assert!(other.read(other.open(ino).await, 5 << 20, 4096).await.is_empty());
        };
        client.evict_and(while_away).await;
    };
    client.with_unsaved_stream(look).await;
    soon(client.fs.sync_all()).await.unwrap();
}
