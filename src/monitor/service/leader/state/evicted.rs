//! How long the replies and inode numbers of evicted sessions are kept.
//!
//! A mount needs them when it comes back, which for a laptop may be weeks later. Without them it
//! cannot tell whether its last requests were applied, and cannot replay the files that it created.

use std::time::Duration;

use crate::monitor::namespace::REPLIES_KEPT;
use crate::monitor::namespace::records::Evicted;
use crate::types::{Levels, SessionId, Timestamp};

const KEPT_FOR_MOUNTS: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Most evicted mounts have died and never ask, so only this many are kept for that long.
const MOUNTS_MAX: usize = 1000;

/// Returns the sessions to forget now. `evicted` lists the oldest first.
pub(crate) fn to_forget(evicted: &[(SessionId, Evicted)], now: Timestamp) -> Vec<SessionId> {
    let surplus = evicted.len().saturating_sub(MOUNTS_MAX);
    let is_due = |(place, (_, Evicted { client, at, .. })): &(usize, &(SessionId, Evicted))| {
        // The record of an older release keeps the cluster's level from rising.
        let is_current = client.program.level >= Levels::OURS.newest;
        let is_kept_long = client.is_mount() && is_current && *place >= surplus;
        let kept = if is_kept_long { KEPT_FOR_MOUNTS } else { REPLIES_KEPT };
        u64::try_from(now.seconds.saturating_sub(at.seconds)).is_ok_and(|age| age >= kept.as_secs())
    };
    evicted.iter().enumerate().filter(is_due).map(|(_, (session, _))| *session).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Program;
    use crate::wire::metadata::ClientInfo;

    const DAY: i64 = 24 * 60 * 60;

    fn mount(id: u64, level: u32) -> (SessionId, Evicted) {
        let [node, boot, run_lock, host, mountpoint] =
            ["n", "b", "r", "h", "/mnt"].map(String::from);
        let program = Program::this().held_at(level);
        let client = ClientInfo { node, boot, run_lock, host, mountpoint, pid: 1, program };
        (SessionId(id), Evicted { owner: String::new(), client, at: Timestamp::default() })
    }

    fn after(seconds: i64) -> Timestamp {
        Timestamp { seconds, nanos: 0 }
    }

    #[test]
    fn replies_are_kept_for_a_month_unless_they_block_an_upgrade() {
        let evicted = [mount(1, u32::MAX), mount(2, Levels::OURS.newest - 1)];
        assert_eq!(to_forget(&evicted, after(599)), []);
        assert_eq!(to_forget(&evicted, after(29 * DAY)), [SessionId(2)]);
        assert_eq!(to_forget(&evicted, after(30 * DAY)), [SessionId(1), SessionId(2)]);
    }

    #[test]
    fn the_oldest_of_too_many_go_after_ten_minutes() {
        let evicted: Vec<_> = (0..=MOUNTS_MAX as u64).map(|id| mount(id, u32::MAX)).collect();
        assert_eq!(to_forget(&evicted, after(600)), [SessionId(0)]);
    }
}
