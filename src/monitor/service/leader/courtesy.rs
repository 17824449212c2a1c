//! Deletes the entries of courtesy records that no mount needs any more.

use std::time::Duration;

use super::Leadership;
use crate::namespace::command::Action;
use crate::namespace::courtesy::{self, Expired};
use okapifs_protocol::types::timing::SESSION_TIMEOUT;
use okapifs_protocol::types::{Ino, SessionId, Timestamp};
use okapifs_protocol::wire::metadata::Refusal;

/// A mount can reclaim the locks that ended in the ten minutes before its outage. It may count as
/// attached until its session times out.
const KEPT: Duration = Duration::from_secs(600).saturating_add(SESSION_TIMEOUT);
const SEARCH_INTERVAL: Duration = Duration::from_secs(60);

impl Leadership {
    /// Never returns.
    pub(super) async fn expire_courtesy(&self) {
        loop {
            tokio::time::sleep(SEARCH_INTERVAL).await;
            if let Err(error) = self.forget_expired_courtesy().await {
                log::warn!("postponed deleting the records of old locks: {error}");
            }
        }
    }

    async fn forget_expired_courtesy(&self) -> Result<(), Refusal> {
        let ages = self.ages();
        let is_old = |session: SessionId, time: Timestamp| {
            ages.of(time.seconds) > KEPT.as_secs().cast_signed()
                && self.state.lock().callers.contains_key(&session)
        };
        let mut from = Some(Ino(0));
        while let Some(first) = from {
            let Expired { entries, as_of, next } = courtesy::expired(&*self.store, first, is_old)?;
            if !entries.is_empty() {
                self.submit(Action::ForgetCourtesy { entries, as_of }).await?;
            }
            from = next;
            tokio::task::yield_now().await;
        }
        Ok(())
    }
}
