//! Space credits: how much of the servers' free space this client may fill.
//!
//! Each lease renewal carries a credit for each kind of space (`RoomKind`). The client subtracts
//! the bytes that it commits from that credit until the monitors have counted them too. The first
//! renewal requested after the commit includes them.

use std::collections::BTreeMap;

use okapifs_protocol::types::RoomKind;
use okapifs_protocol::wire::metadata::Credit;

/// All raw bytes that this client has committed, by kind of space.
pub(crate) type Spent = BTreeMap<RoomKind, u64>;

#[derive(Default, Debug)]
pub(crate) struct Credits {
    /// The totals that `spent` may reach.
    limits: BTreeMap<RoomKind, u64>,
    spent: Spent,
}

impl Credits {
    /// Returns how many raw bytes of this kind may be buffered but uncommitted.
    pub(crate) fn of(&self, kind: RoomKind) -> u64 {
        let of = |bytes: &BTreeMap<RoomKind, u64>| bytes.get(&kind).copied().unwrap_or(0);
        of(&self.limits).saturating_sub(of(&self.spent))
    }

    pub(crate) fn spend(&mut self, kind: RoomKind, bytes: u64) {
        *self.spent.entry(kind).or_default() += bytes;
    }

    /// Returns the amounts spent so far. Call this before requesting a renewal, and pass the result
    /// to [`told`](Self::told) with the reply.
    pub(crate) fn spent(&self) -> Spent {
        self.spent.clone()
    }

    /// Records new credits from the monitors, which already account for the bytes in `spent`.
    pub(crate) fn told(&mut self, credits: &[Credit], spent: &Spent) {
        let limit = |it: &Credit| it.bytes.saturating_add(*spent.get(&it.kind).unwrap_or(&0));
        self.limits = credits.iter().map(|credit| (credit.kind, limit(credit))).collect();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::StorageClass;

    const KIND: RoomKind = RoomKind { class: StorageClass::NONE, copies: 2 };

    #[test]
    fn committed_bytes_reduce_the_credit_until_the_leader_has_counted_them() {
        let mut credits = Credits::default();
        credits.told(&[Credit { kind: KIND, bytes: 100 }], &Spent::new());
        credits.spend(KIND, 30);
        let before = credits.spent();
        credits.spend(KIND, 20);
        assert_eq!(credits.of(KIND), 50);
        credits.told(&[Credit { kind: KIND, bytes: 70 }], &before);
        assert_eq!(credits.of(KIND), 50);
        credits.told(&[Credit { kind: KIND, bytes: 70 }], &before);
        assert_eq!(credits.of(KIND), 50, "a concurrent renewal has not counted more");
        assert_eq!(credits.of(RoomKind { copies: 3, ..KIND }), 0);
    }
}
