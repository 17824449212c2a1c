//! The client's tickets, which prove to the storage servers that the monitors have authorized it.
//!
//! The monitors send a complete set of tickets when the session opens, and with renewals. The
//! client presents each ticket before its next call to that server. After a third of the tickets'
//! lifetime, the next renewal asks for new ones, so that calls normally never wait for them.
//!
//! A server may still refuse a ticket, because its key has changed or a clock was set. The client
//! then asks for a new set at once, and the call waits for it and is retried once.
//!
//! Each set has a number, and each connection records the number that it has presented. A call only
//! compares the two.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::sync::{Notify, watch};

use okapifs_protocol::types::{ServerId, SignedTicket, TICKET_LIFE};

const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default)]
pub struct Tickets {
    held: watch::Sender<Held>,
    /// Whether a server has refused a ticket of the current set.
    refused: AtomicBool,
    wanted: Notify,
}

#[derive(Default)]
struct Held {
    number: u64,
    since: Duration,
    by_server: HashMap<ServerId, Vec<SignedTicket>>,
}

impl Tickets {
    /// Stores a complete set of tickets that was requested at `sent` (by the client's monotonic
    /// clock). Ignores a reply that a later one has overtaken.
    pub fn received(&self, tickets: Vec<SignedTicket>, sent: Duration) {
        if sent < self.held.borrow().since {
            return;
        }
        let mut by_server: HashMap<ServerId, Vec<SignedTicket>> = HashMap::new();
        for signed in tickets {
            by_server.entry(signed.ticket.server).or_default().push(signed);
        }
        self.refused.store(false, Ordering::SeqCst);
        self.held.send_modify(|held| {
            *held = Held { number: held.number + 1, since: sent, by_server };
        });
    }

    pub(crate) fn are_due(&self, now: Duration) -> bool {
        self.refused.load(Ordering::SeqCst)
            || now.saturating_sub(self.held.borrow().since) >= TICKET_LIFE / 3
    }

    /// Resolves when a call is waiting for new tickets.
    pub async fn wanted(&self) {
        self.wanted.notified().await;
    }

    /// Returns the number of the current set, or 0 before the first.
    pub(crate) fn number(&self) -> u64 {
        self.held.borrow().number
    }

    /// Returns the number of the current set, and its tickets for a server.
    pub fn of(&self, server: ServerId) -> (u64, Vec<SignedTicket>) {
        let held = self.held.borrow();
        (held.number, held.by_server.get(&server).cloned().unwrap_or_default())
    }

    /// Requests a new set after set `number` was refused, and waits for a limited time. Returns
    /// true if a later set has arrived.
    pub(crate) async fn later_than(&self, number: u64) -> bool {
        let mut held = self.held.subscribe();
        if held.borrow_and_update().number > number {
            return true;
        }
        self.refused.store(true, Ordering::SeqCst);
        self.wanted.notify_one();
        let later = held.wait_for(|held| held.number > number);
        tokio::time::timeout(RENEWAL_TIMEOUT, later).await.is_ok_and(|later| later.is_ok())
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[tokio::test]
    async fn new_ones_are_asked_for_in_time_or_when_old_ones_are_refused() {
        let tickets = Arc::new(Tickets::default());
        tickets.received(Vec::new(), at(100));
        assert!(!tickets.are_due(at(119)));
        assert!(tickets.are_due(at(120)));
        let waiting = Arc::clone(&tickets);
        let waits = tokio::spawn(async move { waiting.later_than(1).await });
        tickets.wanted().await;
        assert!(tickets.are_due(at(100)));
        tickets.received(Vec::new(), at(100));
        assert!(waits.await.unwrap());
        assert!(!tickets.are_due(at(100)), "these were refused by nobody");
        assert!(tickets.later_than(1).await, "it is there already");
        tickets.received(Vec::new(), at(99));
        assert_eq!(tickets.number(), 2, "overtaken");
    }
}
