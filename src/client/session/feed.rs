//! Reads the [change feed](okapifs_protocol::wire::feed), and decrypts its paths.

use super::{Session, unpack};
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::feed::{Change, Cursor, Kind, Page};
use okapifs_protocol::wire::path::Component;
use okapifs_protocol::wire::queries::{Answer, Query};

impl Session {
    /// Returns a page with the stored names. This does not wait for deferred operations.
    pub async fn changes(&self, dir: Ino, cursor: Option<Cursor>) -> Result<Page, Errno> {
        unpack!(Answer::Changes, self.ask_aside(Query::Changes { dir, cursor }).await)
    }

    /// The changes in a volume whose key is gone become a gap.
    pub async fn decrypt_changes(&self, mut page: Page) -> Page {
        for mut change in std::mem::take(&mut page.changes) {
            match self.decrypt_change(&mut change).await {
                Ok(()) => page.changes.push(change),
                Err(_) => return Page { has_gap: true, ..page },
            }
        }
        page
    }

    async fn decrypt_change(&self, change: &mut Change) -> Result<(), Errno> {
        if let Kind::Renamed { from } = &mut change.kind {
            self.decrypt_path(from).await?;
        }
        self.decrypt_path(&mut change.path).await
    }

    /// This needs only keys, so it recalls nothing, and works in directories that are gone.
    pub async fn decrypt_path(&self, path: &mut [Component]) -> Result<(), Errno> {
        for Component { dir, name, key, .. } in path {
            if let Some(volume) = *key {
                *name = self.name_key(volume).await?.decrypt_name(*dir, name).ok_or(Errno::Io)?;
                *key = None;
            }
        }
        Ok(())
    }
}
