//! Scenarios of a rename that replaces a file with one whose data is not saved yet.

use tokio::join;

use super::commits::TOO_OFTEN;
use super::harness::{Client, soon, until, waits};
use super::tap::{Stage, is_chain, is_commit, ops};
use okapifs_client::write::commit::Ready;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::metadata::Request;
use okapifs_protocol::wire::mutations::{Op, RenameMode};

stories! { a_replacing_rename_follows_its_commit:
    replacing_a_file_takes_three_round_trips,
    a_rename_does_not_overtake_its_commit,
    a_rename_waits_until_its_refused_commit_is_repeated,
    a_rename_fails_if_its_commit_is_lost,
    a_rename_whose_reply_is_lost_is_applied_once,
    a_waiting_rename_delays_no_commit,
    a_chained_rename_whose_reply_is_lost_is_applied_once,
    a_chained_rename_survives_an_eviction,
    a_rename_stays_out_of_an_earlier_commit,
    a_rename_fails_if_an_earlier_stripe_is_lost,
    a_waiting_rename_fails_if_the_replay_loses_another_file,
}

/// A closed file with unsaved data, and the saved file that it is about to replace.
struct Replacement<'a> {
    client: &'a Client<'a>,
    dir: Ino,
}

impl<'a> Replacement<'a> {
    async fn new(client: &'a Client<'a>) -> Self {
        Self::prepare(client, false).await
    }

    async fn prepare(client: &'a Client<'a>, is_watched: bool) -> Self {
        let dir = client.other().make_directory().await;
        for name in ["old", "new"] {
            let (ino, handle) = client.create_in(dir, name).await;
            client.write(handle, 0, name.as_bytes()).await;
            client.fs.flush(handle, name == "old").await.unwrap();
            client.fs.release(handle).await;
            if is_watched && name == "old" {
                until(|| !client.is_held(ino)).await;
                client.other().fs.getattr(ino).await.unwrap();
            }
        }
        Self { client, dir }
    }

    /// Another mount has a lease on the old file, so the rename is not tried as a part of a chain.
    async fn watched(client: &'a Client<'a>) -> Self {
        Self::prepare(client, true).await
    }

    /// Rewrites the new file twice, and returns the two stripes, which only the story commits.
    async fn place_two_stripes(&self) -> [Ready; 2] {
        let client = self.client;
        let ino = client.fs.lookup(self.dir, b"new").await.unwrap().ino;
        let handle = client.open(ino).await;
        let stripes = [client.place(ino, handle, 101).await, client.place(ino, handle, 102).await];
        client.fs.release(handle).await;
        stripes
    }

    async fn rename(&self) -> Result<(), Errno> {
        self.client.fs.rename(self.dir, b"new", self.dir, b"old", RenameMode::Replace).await
    }

    /// Checks the content under the old name, as another mount sees it.
    async fn check(&self, content: &[u8]) {
        let other = self.client.other();
        other.check(other.fs.lookup(self.dir, b"old").await.unwrap().ino, content).await;
    }
}

fn is_rename(request: &Request) -> bool {
    !is_chain(request) && ops(request).any(|op| matches!(op, Op::Rename(_)))
}

async fn replacing_a_file_takes_three_round_trips(client: &Client<'_>) {
    let files = Replacement::new(client).await;
    // The first two round trips are the creation and the put.
    soon(files.rename()).await.unwrap();
    assert_eq!([is_chain, is_rename].map(|is| client.tap.count(is)), [1, 0]);
    files.check(b"new").await;
}

async fn a_rename_does_not_overtake_its_commit(client: &Client<'_>) {
    let files = Replacement::new(client).await;
    let commit = client.tap.hold(Stage::Request, is_commit);
    let mut rename = Box::pin(files.rename());
    let (request, ()) = join!(commit, waits(&mut rename));
    files.check(b"old").await;
    drop(request);
    assert_eq!(rename.await, Ok(()));
    files.check(b"new").await;
}

async fn a_rename_waits_until_its_refused_commit_is_repeated(client: &Client<'_>) {
    let files = Replacement::new(client).await;
    assert_eq!(join!(client.refuse_commits(1), files.rename()).1, Ok(()));
    files.check(b"new").await;
}

async fn a_rename_fails_if_its_commit_is_lost(client: &Client<'_>) {
    let files = Replacement::new(client).await;
    assert_eq!(join!(client.refuse_commits(TOO_OFTEN), files.rename()).1, Err(Errno::Io));
    assert_eq!(client.tap.count(is_rename), 0);
    files.check(b"old").await;
}

async fn a_rename_whose_reply_is_lost_is_applied_once(client: &Client<'_>) {
    let files = Replacement::watched(client).await;
    let lose = async { soon(client.tap.hold(Stage::Reply, is_rename)).await.lose() };
    assert_eq!(join!(lose, files.rename()).1, Ok(()));
    assert_eq!(client.tap.count(is_rename), 2);
    files.check(b"new").await;
}

async fn a_chained_rename_whose_reply_is_lost_is_applied_once(client: &Client<'_>) {
    let files = Replacement::new(client).await;
    let lose = async { client.tap.hold(Stage::Reply, is_chain).await.lose() };
    assert_eq!(join!(lose, files.rename()).1, Ok(()));
    assert_eq!([is_chain, is_rename].map(|is| client.tap.count(is)), [2, 0]);
    files.check(b"new").await;
}

async fn a_chained_rename_survives_an_eviction(client: &Client<'_>) {
    for stage in [Stage::Request, Stage::Reply] {
        let files = Replacement::new(client).await;
        assert_eq!(join!(client.evict_at(stage, is_chain), files.rename()).1, Ok(()));
        files.check(b"new").await;
        assert_eq!(client.fs.lookup(files.dir, b"new").await, Err(Errno::NotFound));
        assert_eq!(client.fs.sync_and_report(|| true).await, Ok(()));
    }
}

async fn a_waiting_rename_delays_no_commit(client: &Client<'_>) {
    let files = Replacement::watched(client).await;
    let sync = async {
        let _rename = client.tap.hold(Stage::Reply, is_rename).await;
        soon(client.synced(b"other")).await;
    };
    assert_eq!(join!(sync, files.rename()).1, Ok(()));
}

/// A crash between the two commits would otherwise leave neither the old content nor the new.
async fn a_rename_stays_out_of_an_earlier_commit(client: &Client<'_>) {
    let files = Replacement::new(client).await;
    let [first, last] = files.place_two_stripes().await;
    let old = client.fs.lookup(files.dir, b"old").await.unwrap().ino;
    let mut rename = Box::pin(files.rename());
    waits(&mut rename).await;
    client.commit(vec![first]).await;
    assert_eq!(client.stored(old).map(|attr| attr.nlink), Some(1), "the old file has its name");
    assert_eq!(join!(client.commit(vec![last]), rename).1, Ok(()));
    files.check(&[102; 4096]).await;
}

async fn a_rename_fails_if_an_earlier_stripe_is_lost(client: &Client<'_>) {
    let files = Replacement::new(client).await;
    let [first, last] = files.place_two_stripes().await;
    let mut rename = Box::pin(files.rename());
    waits(&mut rename).await;
    client.fs.flusher.lose(&first.frozen, Errno::Io).await;
    assert_eq!(join!(client.commit(vec![last]), rename).1, Err(Errno::Io));
    files.check(b"old").await;
}

/// The lost file may be a backup of the file that the rename would replace.
async fn a_waiting_rename_fails_if_the_replay_loses_another_file(client: &Client<'_>) {
    let ((backup, handle), files) = (client.create().await, Replacement::new(client).await);
    let _uncommitted = files.place_two_stripes().await;
    let mut rename = Box::pin(files.rename());
    waits(&mut rename).await;
    client.write(handle, 0, b"old").await;
    client.evict_and(client.other().truncate(backup, 0)).await;
    assert_eq!(join!(client.fs.session.renew(), soon(rename)).1, Err(Errno::Io));
    files.check(b"old").await;
}
