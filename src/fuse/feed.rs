//! Passes the [change feed](okapifs_protocol::wire::feed) on to `okapifs watch`.

use std::time::Duration;

use data_encoding::HEXLOWER;

use super::mount_state::Shared;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::feed::{Kind, Polled};
use okapifs_protocol::wire::{decode, encode};

/// A running call blocks upgrades and `umount`, so a poll does not wait for an outage to end.
const POLL_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the value of the attribute whose name ends with this encoded cursor.
pub(super) async fn poll(my: &Shared, dir: Ino, hex: &[u8]) -> Result<Vec<u8>, Errno> {
    let cursor = HEXLOWER.decode(hex).ok().and_then(|bytes| decode(&bytes).ok());
    let (cursor, session) = (cursor.ok_or(Errno::Invalid)?, &my.fs.session);
    let asking = async { Ok(session.decrypt_changes(session.changes(dir, cursor).await?).await) };
    let mut page =
        tokio::time::timeout(POLL_TIMEOUT, asking).await.unwrap_or(Err(Errno::Unreachable))?;
    for change in &mut page.changes {
        let removed = (change.kind == Kind::Removed).then_some(&mut change.ino);
        for unlinked in removed.into_iter().chain(&mut change.replaced) {
            *unlinked = Ino(my.nodes.node(*unlinked).0);
        }
    }
    Ok(encode(&Polled { dir: (session.cluster, dir), session: session.id(), page }))
}
