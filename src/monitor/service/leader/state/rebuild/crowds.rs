//! Schedules the scans for stripes that have two shards in one failure domain.
//!
//! This can only happen when a server changes its domain, so each such change triggers a scan of
//! all stripes. One scan may not be enough: the only free domain may be full or about to be
//! drained, and an ordered move may fail. So a scan that finds something is followed by another,
//! until one finds nothing. Because each scan reads every stripe, the pause between scans is long
//! compared with a scan.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::placeless::Tally;
use crate::service::leader::state::servers::Host;
use okapifs_protocol::types::ServerId;

/// After a scan that found crowded shards, the pause is this many times the scan's duration.
const PAUSES: u32 = 20;
/// The longest pause. A scan that orders many moves waits for them, which inflates its duration.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The failure domain of each server.
pub(crate) type Domains = BTreeMap<ServerId, String>;

/// The state of one leader's scans. Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Crowds {
    /// The failure domains at the start of the last scan.
    domains: Arc<Domains>,
    /// The start time of the last scan.
    begun: Duration,
    /// When the next scan is due even if no domain changes. `None` if the last scan found nothing.
    next: Option<Duration>,
    found: u64,
    placeless: Tally,
    /// The shards for which the last complete scan found no destination.
    placeless_before: Tally,
}

impl Crowds {
    /// Begins a scan and returns true, if one is due.
    pub(crate) fn begin(&mut self, hosts: &[Host], now: Duration) -> bool {
        let domains: Domains =
            hosts.iter().map(|host| (host.entry.id, host.entry.domain.clone())).collect();
        if *self.domains == domains && self.next.is_none_or(|next| now < next) {
            return false;
        }
        // The scan stays due until it ends, because urgent work may interrupt it.
        (self.domains, self.begun, self.next) = (Arc::new(domains), now, Some(now));
        (self.found, self.placeless) = (0, Tally::default());
        true
    }

    /// Returns the failure domains that the current scan checks.
    pub(crate) fn domains(&self) -> Arc<Domains> {
        Arc::clone(&self.domains)
    }

    /// Counts shards that must move, because their domain has another shard of the same stripe.
    /// Those in `placeless` have no server to move to.
    pub(super) fn found(&mut self, shards: usize, placeless: &Tally) {
        self.found += shards as u64;
        self.placeless.add(placeless);
    }

    /// Ends a scan that has visited every stripe.
    pub(crate) fn end(&mut self, now: Duration) {
        let pause = (PAUSES * now.saturating_sub(self.begun)).min(PAUSE_MAX);
        self.next = (self.found > 0).then_some(now + pause);
        self.placeless_before = self.placeless.clone();
    }

    /// Returns the crowded shards that have no destination.
    pub(super) fn placeless(&self) -> &Tally {
        self.placeless.or_larger(&self.placeless_before)
    }

    /// Returns true if the latest scan found crowded shards.
    pub(crate) fn are_known(&self) -> bool {
        self.found > 0
    }

    /// Returns true if no crowded shard is left that could be moved.
    pub(crate) fn is_calm(&self) -> bool {
        self.found == self.placeless.shards
    }
}
