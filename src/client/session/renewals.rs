//! Renews the session in the background, and answers whether the metadata cache may be used.
//!
//! Shared leases have a short term ([`SHARED_TERM`]), so a mount that uses its cache renews four
//! times as often as an idle one. When the term lapses, the cache is kept. Calls that it could
//! answer wait for one renewal, instead of each asking a leader that may be overloaded.
//!
//! [`SHARED_TERM`]: okapifs_protocol::types::timing::SHARED_TERM

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::Session;
use crate::session::contact::{Contact, SharedTerm};
use okapifs_protocol::types::timing::{BUSY_RENEWAL_INTERVAL, IDLE_RENEWAL_INTERVAL};
use okapifs_protocol::wire::queries::Query;
use okapifs_runtime::task;

/// The minimum interval between renewals that are sent to get new tickets.
const TICKETS_INTERVAL: Duration = Duration::from_millis(100);

impl Session {
    /// Renews the session. Never returns.
    pub(crate) async fn keep_alive(self: Arc<Self>) {
        let mut sent = Instant::now();
        loop {
            let is_due = async {
                sleep_until(sent + BUSY_RENEWAL_INTERVAL).await;
                timeout_at(sent + IDLE_RENEWAL_INTERVAL, self.cache_used.notified()).await.ok();
            };
            let wants_tickets = tokio::select! {
                () = self.tickets.wanted() => true,
                () = is_due => false,
            };
            sent = Instant::now();
            let session = self.id();
            tokio::select! {
                biased;
                () = self.renew() => {}
                // A new session needs renewals while the caches of the old one are being dropped.
                _ = self.when(|contact| contact.session() != session) => {}
            }
            task::spawn(Arc::clone(&self).close_stripes());
            if wants_tickets {
                sleep(TICKETS_INTERVAL).await;
            }
        }
    }

    /// Returns a token that permits answering from the metadata cache, unless its term has lapsed.
    pub fn shared_term(&self) -> Option<SharedTerm> {
        self.cache_used.notify_one();
        self.contact.borrow().shared_term(self.monotonic())
    }

    /// When the term of shared leases ends unless it is renewed, by the client's own clock.
    pub(crate) fn shared_term_end(&self) -> Duration {
        self.cache_used.notify_one();
        self.contact.borrow().shared_term_end()
    }

    /// Waits for a renewal if the term has lapsed and the cache could otherwise answer this query.
    /// The term may still be lapsed afterwards, because the leader can refuse to extend it.
    pub(crate) async fn wait_out_lapse(&self, query: &Query) {
        let began = self.monotonic();
        if self.shared_term().is_none() && self.leases.knows(query) {
            let is_over = |contact: &Contact| {
                contact.shared_term(self.monotonic()).is_some()
                    || contact.last_answered() + BUSY_RENEWAL_INTERVAL >= began
            };
            self.when(is_over).await;
        }
    }
}
