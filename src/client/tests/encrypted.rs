//! Tests of an encrypted volume on untrusted servers.

use std::time::Duration;

use super::fakes::Mood;
use super::whole::{BOTH, Mounted, mounted};
use crate::client::fs::Handle;
use crate::types::{KeyId, OpSeq, Secret, VolumeId};
use crate::wire::keys::Lent;

/// A file of that length, open and not cached, and its content.
async fn written(length: usize) -> (Mounted, Handle, Vec<u8>) {
    let mount = mounted().await;
    let id = KeyId { volume: VolumeId::ROOT, birth: OpSeq(1) };
    *mount.monitors.key.lock() = Some(Lent { id, contents: Secret([3; 32]), names: None });
    let content: Vec<u8> = (0..length).map(|at| (at % 251) as u8).collect();
    let (ino, handle) = mount.create("f").await;
    mount.write(handle, 0, &content).await;
    mount.close(ino, handle).await;
    assert_eq!(mount.monitors.attr(ino).md5, None);
    let handle = mount.fs.open(ino, BOTH).await.expect("opened");
    (mount, handle, content)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_server_may_forge_or_be_dead() {
    for length in [1, 4097, 3 * 4096, (1 << 20) + 5] {
        for (server, mood) in (1..=3).flat_map(|at| [(at, Mood::Forging), (at, Mood::Dead)]) {
            let (mount, handle, content) = written(length).await;
            mount.shards.set(server, mood);
            assert!(mount.read(handle, 0, 2 << 20).await == content, "{length} bytes, {server}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_read_that_two_servers_forge() {
    let (mount, handle, content) = written(100_000).await;
    [1, 2].into_iter().for_each(|server| mount.shards.set(server, Mood::Forging));
    let read = mount.fs.read(handle, 0, 100_000);
    tokio::pin!(read);
    let tried = tokio::time::timeout(Duration::from_millis(500), &mut read).await;
    assert!(tried.is_err(), "it tries on, as with servers that are away");
    mount.shards.heal(1);
    assert!(read.await.expect("read").concat() == content);
}
