//! The intervals and timeouts on which two processes rely together.
//!
//! The protocol is safe because one side stops using a lease before the other side revokes it, and
//! it stays available because several renewals fit into each timeout. The compiler checks these
//! relations at the end of this file. A timeout that concerns only one process stays in its module.
//!
//! Released programs have these values built in. A new value must therefore also keep each relation
//! with the released value on the other side.

use std::time::Duration;

/// The time between two renewals of an idle mount.
pub const IDLE_RENEWAL_INTERVAL: Duration = Duration::from_secs(2);
/// The time between two renewals of a mount that uses its cache.
pub const BUSY_RENEWAL_INTERVAL: Duration = Duration::from_millis(500);

/// How long after sending a successful renewal a client may use its shared leases.
pub const SHARED_TERM: Duration = Duration::from_millis(2500);
/// How long after a successful renewal the leader may revoke a client's shared leases.
pub const SHARED_TIMEOUT: Duration = Duration::from_secs(3);
/// The `attr_valid` and `entry_valid` timeouts in replies to the kernel.
pub const KERNEL_TIMEOUT: Duration = Duration::from_secs(1);

/// How long after sending its last renewal a client may use its grants and locks.
pub const GRANT_TERM: Duration = Duration::from_secs(12);
/// How long after its last renewal a session is evicted.
pub const SESSION_TIMEOUT: Duration = Duration::from_secs(15);
/// The longest that an unfinished attachment can postpone an eviction. Without a limit, a client
/// whose attachments always fail near their end would keep its locks forever.
pub const POSTPONEMENT_MAX: Duration = Duration::from_secs(120);
/// The leader refuses the renewals of a client that makes no progress on a recall for this long.
pub const RECALL_TIMEOUT: Duration = Duration::from_secs(3);

/// A client's default timeout for a call to a monitor.
pub const CALL_TIMEOUT: Duration = Duration::from_secs(25);
/// A client's timeout for queries and mutations. It is long because a grant's holder may itself be
/// waiting for servers, and the session's renewals already detect a dead monitor.
pub const OPERATION_TIMEOUT: Duration = Duration::from_secs(5 * 60);
/// A monitor's timeout for a call that it forwards to the leader.
pub const FORWARD_TIMEOUT: Duration = Duration::from_secs(6 * 60);

/// The shortest time for which the replies of an evicted session are kept.
pub const REPLIES_KEPT: Duration = Duration::from_secs(600);

/// How long a ticket is valid. The servers refuse a revoked client after this time at the latest.
pub const TICKET_LIFE: Duration = Duration::from_secs(60);

/// The time between two heartbeats of a server.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A server that is silent for this long gets no new data.
pub const SUSPECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A server that has not reached a leader for this long serves only reads.
pub const MONITORS_TIMEOUT: Duration = Duration::from_secs(10);
/// A server that is silent for this long is down.
pub const DOWN_TIMEOUT: Duration = Duration::from_secs(15);

const _: () = {
    // A member stops before the leader assumes that it has. The margin allows for clock drift.
    assert!(is_well_below(SHARED_TERM, SHARED_TIMEOUT));
    assert!(is_well_below(GRANT_TERM, SESSION_TIMEOUT));
    assert!(is_well_below(MONITORS_TIMEOUT, DOWN_TIMEOUT));

    // The kernel caches under a shared lease, which ends before the session's grant term.
    assert!(is_well_below(KERNEL_TIMEOUT, SHARED_TERM));
    assert!(is_well_below(SHARED_TIMEOUT, GRANT_TERM));

    // A healthy member loses nothing, even if a few of its messages are late.
    assert!(is_well_below(IDLE_RENEWAL_INTERVAL, SHARED_TERM));
    assert!(is_well_below(BUSY_RENEWAL_INTERVAL.saturating_mul(4), SHARED_TERM));
    assert!(is_well_below(IDLE_RENEWAL_INTERVAL.saturating_mul(4), GRANT_TERM));
    assert!(is_well_below(HEARTBEAT_INTERVAL.saturating_mul(4), SUSPECT_TIMEOUT));
    assert!(is_well_below(KERNEL_TIMEOUT, RECALL_TIMEOUT));
    assert!(is_well_below(SESSION_TIMEOUT, TICKET_LIFE));

    // Writers avoid a cut-off server before it refuses their shards.
    assert!(is_well_below(SUSPECT_TIMEOUT, MONITORS_TIMEOUT));

    // A call outlasts a recall from a stuck client, and an operation also outlasts a slow
    // attachment. The client gives up before a forwarding monitor.
    assert!(is_well_below(RECALL_TIMEOUT.saturating_add(SESSION_TIMEOUT), CALL_TIMEOUT));
    assert!(is_well_below(CALL_TIMEOUT.saturating_add(POSTPONEMENT_MAX), OPERATION_TIMEOUT));
    assert!(is_well_below(OPERATION_TIMEOUT, FORWARD_TIMEOUT));
};

/// Returns true if `short` is at most nine tenths of `long`.
const fn is_well_below(short: Duration, long: Duration) -> bool {
    short.as_millis() * 10 <= long.as_millis() * 9
}
