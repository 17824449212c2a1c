//! Decides how long the replies and inode numbers of evicted sessions are kept.
//!
//! A mount needs them when it comes back, which for a laptop may be weeks later. Without them it
//! cannot tell whether its last requests were applied, and cannot replay the files that it created.

use std::time::Duration;

use crate::namespace::records::{Evicted, Session};
use okapifs_protocol::types::timing::REPLIES_KEPT;
use okapifs_protocol::types::{Levels, SessionId, Timestamp};

const KEPT_FOR_MOUNTS: Duration = Duration::from_secs(30 * 24 * 60 * 60);
/// Most evicted mounts have died and never ask, so only this many are kept for that long.
const MOUNTS_MAX: usize = 1000;

/// Returns the sessions to forget now. `evicted` lists the oldest first.
pub(crate) fn to_forget(
    evicted: &[(SessionId, Evicted)],
    open: &[(SessionId, Session)],
    now: Timestamp,
) -> Vec<SessionId> {
    let has_passed = |time: Duration, since: Timestamp| {
        u64::try_from(now.seconds.saturating_sub(since.seconds))
            .is_ok_and(|age| age >= time.as_secs())
    };
    let surplus = evicted.len().saturating_sub(MOUNTS_MAX);
    let is_due = |(place, old): &(usize, &(SessionId, Evicted))| {
        let Evicted { client, at, .. } = &old.1;
        // The record of an older release keeps the cluster's level from rising.
        let is_current = client.program.level >= Levels::OURS.newest;
        let has_reconnected =
            open.iter().any(|new| replaces(new, old) && has_passed(REPLIES_KEPT, new.1.opened));
        let may_return = client.is_mount() && is_current && *place >= surplus && !has_reconnected;
        has_passed(if may_return { KEPT_FOR_MOUNTS } else { REPLIES_KEPT }, *at)
    };
    evicted.iter().enumerate().filter(is_due).map(|(_, (session, _))| *session).collect()
}

/// Whether a session serves the mount that an evicted session served before.
pub(crate) fn replaces(
    (new_id, new): &(SessionId, Session),
    (old_id, old): &(SessionId, Evicted),
) -> bool {
    new_id > old_id
        && (&new.owner, &new.client.node, &new.client.mountpoint)
            == (&old.owner, &old.client.node, &old.client.mountpoint)
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::Program;
    use okapifs_protocol::wire::metadata::ClientInfo;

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
        assert_eq!(to_forget(&evicted, &[], after(599)), []);
        assert_eq!(to_forget(&evicted, &[], after(29 * DAY)), [SessionId(2)]);
        assert_eq!(to_forget(&evicted, &[], after(30 * DAY)), [SessionId(1), SessionId(2)]);
    }

    #[test]
    fn replies_go_ten_minutes_after_the_mount_has_returned() {
        let evicted = [mount(1, u32::MAX)];
        let Evicted { owner, client, .. } = evicted[0].1.clone();
        let open = [(
            SessionId(2),
            Session { owner, client, nonce: 0, opened: after(DAY), closing: None },
        )];
        assert_eq!(to_forget(&evicted, &open, after(DAY + 599)), []);
        assert_eq!(to_forget(&evicted, &open, after(DAY + 600)), [SessionId(1)]);
    }

    #[test]
    fn the_oldest_of_too_many_go_after_ten_minutes() {
        let evicted: Vec<_> = (0..=MOUNTS_MAX as u64).map(|id| mount(id, u32::MAX)).collect();
        assert_eq!(to_forget(&evicted, &[], after(600)), [SessionId(0)]);
    }
}
