//! Scenarios of the losses that `okapifs sync` reports.

use super::harness::{Client, until};
use okapifs_client::fs::Handle;
use okapifs_protocol::types::{Errno, Ino};

stories! { a_loss_is_kept_until_it_is_reported:
    only_a_sync_that_is_answered_uses_up_the_report,
    a_failed_write_is_reported_unless_its_program_knows_or_has_discarded_it,
}

impl Client<'_> {
    async fn okapifs_sync(&self) -> Result<(), Errno> {
        self.fs.sync_and_report(|| true).await
    }

    /// Creates a file with a failed write.
    async fn with_failed_write(&self, name: &str) -> (Ino, Handle) {
        let (ino, handle) = self.create_in(Ino::ROOT, name).await;
        self.fs.fail_mappings();
        (ino, handle)
    }
}

async fn only_a_sync_that_is_answered_uses_up_the_report(old: &Client<'_>) {
    let (first, second) = (old.closed(b"original").await, old.closed(b"original").await);
    let (ino, handle) = old.synced(b"old").await;
    old.write(handle, 0, b"new").await;
    old.evict_and(old.other().truncate(ino, 1)).await;
    until(|| old.fs.session.losses().count() > 0).await;
    until(|| old.fs.session.is_working()).await;
    assert_eq!(old.fs.sync_directory(Ino::ROOT).await, Err(Errno::Io));
    assert_eq!(old.fs.sync_and_report(|| false).await, Err(Errno::Interrupted));

    let client = old.successor().await;
    old.hand_over(&client, async {}).await;
    assert_eq!(client.fs.sync_directory(Ino::ROOT).await, Ok(()));
    assert_eq!(client.truncate(first, 0).await, Err(Errno::Io), "the guard has not ended");
    assert_eq!(client.okapifs_sync().await, Err(Errno::Io));
    assert_eq!(client.okapifs_sync().await, Ok(()));
    assert_eq!(client.truncate(second, 0).await, Ok(0));
}

async fn a_failed_write_is_reported_unless_its_program_knows_or_has_discarded_it(
    client: &Client<'_>,
) {
    let (_, handle) = client.with_failed_write("kept").await;
    client.fs.release(handle).await;
    assert_eq!(client.okapifs_sync().await, Err(Errno::Io));

    let (_, handle) = client.with_failed_write("synced").await;
    assert_eq!(client.fs.fsync(handle).await, Err(Errno::Io));
    client.fs.release(handle).await;
    assert_eq!(client.okapifs_sync().await, Ok(()));

    let (ino, handle) = client.with_failed_write("emptied").await;
    client.close(ino, handle).await;
    client.truncate(ino, 0).await.unwrap();
    assert_eq!(client.okapifs_sync().await, Ok(()));

    let (_, handle) = client.with_failed_write("removed").await;
    client.fs.release(handle).await;
    client.fs.unlink(Ino::ROOT, b"removed").await.unwrap();
    assert_eq!(client.okapifs_sync().await, Ok(()));
}
