//! Checks that a rebuild proceeds, or that `status` says why it does not.

use std::collections::BTreeMap;

use super::checker::Checker;
use okapifs_protocol::types::{ServerDuty, ServerId, ServerState, StripeId, StripeRecord};
use okapifs_protocol::wire::admin::Status;

/// A shard may wait this many checks without an explanation. That is two minutes, or four passes.
const CHECKS_MAX: u32 = 60;
const EXPLANATIONS: [&str; 2] = ["cannot be rebuilt", "may not be readable"];

/// The shards that must leave their servers, and for how many checks each has waited.
#[derive(Default)]
pub(super) struct Overdue(BTreeMap<(StripeId, ServerId), u32>);

impl Overdue {
    pub(super) fn check(&mut self, status: &Status, stripes: &[StripeRecord]) {
        let before = std::mem::take(&mut self.0);
        if status.reasons.iter().any(|why| EXPLANATIONS.iter().any(|text| why.contains(text))) {
            return;
        }
        for stripe in stripes {
            for server in to_leave(status, stripe) {
                let checks = before.get(&(stripe.id, server)).map_or(0, |checks| checks + 1);
                if checks > CHECKS_MAX {
                    Checker::Redundancy.fail(format_args!(
                        "stripe {} stays on server {server}, but status says only {:?}",
                        stripe.id, status.reasons
                    ));
                }
                self.0.insert((stripe.id, server), checks);
            }
        }
    }
}

/// Returns the servers whose shards must be rebuilt now (docs/reference/storage.md, "Rebuilding
/// degraded data").
fn to_leave(status: &Status, stripe: &StripeRecord) -> Vec<ServerId> {
    let holders = status.servers.iter().filter(|one| {
        one.duty != ServerDuty::Maintenance
            && !one.is_lent()
            && stripe.shards.iter().any(|place| place.server == one.id)
    });
    let down = holders.clone().filter(|one| one.state == ServerState::Down).count();
    let is_urgent = down >= stripe.width.parity.into();
    holders
        .filter(|one| {
            one.duty == ServerDuty::Drain || (is_urgent && one.state == ServerState::Down)
        })
        .map(|one| one.id)
        .collect()
}
