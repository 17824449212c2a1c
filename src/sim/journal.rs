//! Checks that a mount's journal matches its live state whenever no call is running.

use std::sync::atomic::Ordering::Relaxed;

use super::checker::Checker;
use super::handover::Serving;
use okapifs_client::Fs;
use okapifs_client::journal::audit::Audit;
use okapifs_runtime::is_killed;
use okapifs_runtime::sim::{marks, process};

/// A mount with more rows and files than this skips audits in proportion, so that the cost of a run
/// does not grow with the square of its size.
const COST_PER_CALL: usize = 32;

impl Serving {
    /// The daemon calls this after each call.
    pub(super) fn audit_if_idle(&self, fs: &Fs) {
        if is_killed() || self.calls.try_write().is_err() {
            return;
        }
        let left = self.audits_to_skip.load(Relaxed).checked_sub(1);
        self.audits_to_skip.store(left.unwrap_or_else(|| audit(fs) / COST_PER_CALL), Relaxed);
    }
}

/// Fails the run with all differences between the journal and the live state. Returns the cost.
pub(super) fn audit(fs: &Fs) -> usize {
    let Some(Audit { differences, cost, .. }) = Audit::of(fs) else { return 0 };
    process::reach(marks::AUDITED);
    if !differences.is_empty() {
        let (session, all) = (fs.session_id(), differences.join("\n"));
        Checker::Journal
            .fail(format_args!("the journal of session {session} differs from its mount:\n{all}"));
    }
    cost
}
