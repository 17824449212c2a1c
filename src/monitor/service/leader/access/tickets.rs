//! Issues tickets, which prove to the storage servers what the monitors allow a session to do.
//!
//! A session may read every stripe (the maps that the monitors hand out tell it which stripes are
//! useful), and may put the stripes whose IDs were leased to it. These permissions change with its
//! leased IDs, and end with the session. So tickets are issued when the session opens, and again
//! with renewals, long before the old ones expire. Tickets are not stored: every leader can derive
//! them from the keys and the leases.

use std::ops::RangeInclusive;

use crate::namespace::query;
use crate::service::leader::Leadership;
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::types::{
    Operation, SessionId, SignedTicket, StripeId, TICKET_LIFE, TICKETS_MAX, Ticket, Timestamp,
};
use okapifs_protocol::wire::metadata::Refusal;

/// A ticket's operation and range of stripes, without the server for which it is valid.
type Right = (Operation, StripeId, StripeId);

/// The permission to read all stripes.
const READ: Right = (Operation::Read, StripeId(0), StripeId(u64::MAX));

impl Leadership {
    /// Returns all tickets of a client's session. A janitor's tickets name no session, so servers
    /// give programs priority over it.
    pub(crate) fn tickets_of(
        &self,
        client: &Identity,
        session: SessionId,
    ) -> Result<Vec<SignedTicket>, Refusal> {
        let leased = match self.policy_of(&client.name)?.read_only {
            true => Vec::new(),
            false => query::leased_stripes(&*self.store, session)?,
        };
        let record = query::session(&*self.store, session)?;
        let is_janitor = record.is_some_and(|record| !record.client.is_mount());
        // In the unlikely case of too many open ranges, keep the newest: their stripes have yet to
        // be written.
        let latest = leased.into_iter().rev().take(TICKETS_MAX - 1);
        let mut rights = vec![READ];
        rights.extend(latest.map(|(from, to)| (Operation::Write, from, to)));
        Ok(self.signed(client, if is_janitor { SessionId(0) } else { session }, &rights))
    }

    /// The tickets of an administrator's command, which has no session.
    pub(crate) fn tickets_to_read(&self, client: &Identity) -> Vec<SignedTicket> {
        self.signed(client, SessionId(0), &[READ])
    }

    /// Returns the tickets with which a storage server rebuilds shards. They allow it to read every
    /// stripe in the range.
    pub(crate) fn tickets_to_restore(
        &self,
        server: &Identity,
        stripes: RangeInclusive<StripeId>,
    ) -> Vec<SignedTicket> {
        let right = (Operation::Read, *stripes.start(), StripeId(stripes.end().0 + 1));
        self.signed(server, SessionId(0), &[right])
    }

    /// Signs one ticket for each combination of right and server.
    fn signed(&self, holder: &Identity, session: SessionId, rights: &[Right]) -> Vec<SignedTicket> {
        let now = self.clock.now();
        let life = i64::try_from(TICKET_LIFE.as_secs()).expect("a minute");
        let expires = Timestamp { seconds: now.seconds.saturating_add(life), ..now };
        let keys = self.state.lock().ticket_keys.clone();
        let mut tickets = Vec::with_capacity(keys.len() * rights.len());
        for (server, key) in keys {
            for &(operation, from, to) in rights {
                let ticket = Ticket { server, session, operation, from, to, expires };
                tickets.push(key.sign(ticket, holder));
            }
        }
        tickets
    }
}
