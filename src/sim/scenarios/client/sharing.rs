//! Scenarios in which two mounts use one file at the same time.

use super::harness::{Client, READ_WRITE};
use crate::types::{Errno, Ino};

stories! { two_mounts_share_a_file:
    a_lease_does_not_open_a_file_that_only_another_mount_keeps,
}

async fn a_lease_does_not_open_a_file_that_only_another_mount_keeps(client: &Client<'_>) {
    let other = client.other();
    let (ino, handle) = other.create_in(Ino::ROOT, "lock").await;
    other.fs.unlink(Ino::ROOT, b"lock").await.unwrap();
    let attr = client.fs.getattr(ino).await.unwrap();
    client.fs.getattr(ino).await.unwrap();
    assert!(client.fs.is_leased(ino) && client.fs.needs_pin(&attr));
    assert_eq!(client.fs.open(ino, READ_WRITE).await, Err(Errno::Stale));
    other.fs.release(handle).await;
}
