//! The leader's periodic tasks.
//!
//! They detach and evict silent sessions, mark silent servers as suspect, rebuild lost shards, and
//! free unreachable data, one bounded command at a time. They also check the servers' shards of
//! stripes that can no longer be committed, so that a dead client leaves no garbage behind.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::future::join;
use tokio::time::MissedTickBehavior;

use super::state::evicted;
use super::storage::rebuild;
use super::{Leadership, events, room, standby};
use crate::namespace::command::Action;
use crate::namespace::query;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{SessionId, StripeId, limits};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::servers::Listing;
use okapifs_runtime::sometimes;

const TICK: Duration = Duration::from_millis(250);
/// A tick that is this late means that the process was stalled.
const STALL_MIN: Duration = Duration::from_secs(1);
/// The minimum pause between searches for inodes to free. Most removals free their inode at once,
/// so a search after each one would be wasted.
const FREE_INTERVAL: Duration = Duration::from_millis(100);
/// How long freeing waits after a failure before it tries again.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often the leader checks for newly closed stripe IDs.
const LIST_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader checks which evicted sessions' replies it can forget.
const FORGET_INTERVAL: Duration = Duration::from_secs(30);

/// Runs all periodic tasks until the leadership is over.
pub(crate) async fn run(leader: Arc<Leadership>) {
    tokio::select! {
        () = leader.ended() => {}
        () = close_halves(&leader) => {}
        _ = join(keep_time(&leader), leader.shorten_grace()) => {}
        () = free_orphans(&leader) => {}
        () = forget_evicted(&leader) => {}
        () = leader.expire_courtesy() => {}
        () = standby::run(&leader) => {}
        () = rebuild::run(&leader) => {}
        () = leader.ping_servers() => {}
        () = leader.watch_monitor_paths() => {}
        () = leader.walk_stripes() => {}
        () = list_closed(&leader) => {}
        () = events::run(&leader) => {}
        () = leader.recall_outside_subtrees() => {}
        () = leader.count_running_time() => {}
        () = leader.thin_history() => {}
        () = leader.make_room() => {}
        () = leader.age_protections() => {}
        () = leader.count_owners() => {}
    }
}

/// Finishes closing the sessions that an earlier leader left half closed, or that ended with their
/// incarnation. They block all other sessions until they are gone.
async fn close_halves(leader: &Leadership) {
    loop {
        while let Err(error) = close_all_halves(leader).await {
            log::warn!("a session could not be closed yet: {error}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
        leader.closing.notified().await;
    }
}

async fn close_all_halves(leader: &Leadership) -> Result<(), Refusal> {
    for (session, record) in query::sessions(&*leader.store)? {
        if record.closing.is_some() {
            leader.close_session(session, true).await?;
        }
    }
    Ok(())
}

async fn keep_time(leader: &Leadership) {
    let mut ticks = tokio::time::interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut last = leader.clock.monotonic();
    loop {
        ticks.tick().await;
        look_at_room(leader);
        leader.check_learners();
        look_at_volumes(leader);
        leader.expire_lock_waiters();
        leader.member.machine.recording.lock().take_if(|it| it.is_idle(leader.clock.monotonic()));
        let expired = {
            let now = leader.clock.monotonic();
            let mut state = leader.state.lock();
            // After this process has stalled, give all members time to renew.
            let pause = now.saturating_sub(last).saturating_sub(TICK);
            if pause > STALL_MIN {
                log::warn!("this monitor stalled for {} ms", pause.as_millis());
                state.servers.excuse(pause);
                state.sessions.excuse(pause);
                state.agents.excuse(pause);
            }
            last = now;
            state.servers.tick(now);
            state.leases.tick(now);
            state.loads.expire(now);
            state.sessions.condemn_expired(now)
        };
        if let Some(next) = leader.detach_lapsed().filter(|next| *next < TICK) {
            ticks.reset_after(next);
        }
        for session in expired {
            let why = "it was silent, or did not release leases that other mounts were waiting for";
            sometimes!("a session is evicted");
            leader.note_eviction(session, why);
            log::warn!(
                "session {session} is silent or does not release leases that other mounts are waiting for: evicted"
            );
            if let Err(error) = leader.close_session(session, true).await {
                log::warn!("session {session} could not be evicted yet: {error}");
            }
        }
    }
}

/// Deletes the stored replies of evicted sessions once no client can need them.
async fn forget_evicted(leader: &Leadership) {
    loop {
        if let Err(error) = forget_old(leader).await {
            log::warn!("the replies of evicted sessions are kept for longer: {error}");
        }
        tokio::time::sleep(FORGET_INTERVAL).await;
    }
}

async fn forget_old(leader: &Leadership) -> Result<(), Refusal> {
    let (gone, mut open) = (query::evicted(&*leader.store)?, query::sessions(&*leader.store)?);
    // A mount that is not attached may have lost the monitors again before it could recover.
    open.retain(|(session, _)| leader.state.lock().callers.contains_key(session));
    for session in evicted::to_forget(&gone, &open, leader.clock.now()) {
        leader.submit(Action::ForgetSession { session }).await?;
    }
    Ok(())
}

/// Asks the servers to list their shards in each newly closed range of stripe IDs. Ranges that were
/// closed before this leadership are covered by the full listings that a new leader requests.
async fn list_closed(leader: &Leadership) {
    let mut open = Vec::new();
    loop {
        match open_ids(&*leader.store) {
            Ok(now) => {
                let closed = closed_since(&open, &now);
                if !closed.is_empty() {
                    leader.state.lock().servers.closed(&closed);
                }
                open = now;
            }
            Err(error) => log::warn!("leased stripe ids cannot be read: {error}"),
        }
        tokio::time::sleep(LIST_INTERVAL).await;
    }
}

/// Returns the stripe IDs that can still be committed, in ascending order. They include the IDs
/// that are not leased yet, because a range can be leased and closed between two checks.
fn open_ids(read: &dyn Read) -> Result<Vec<Listing>, StoreError> {
    // Read first, so that a range that is leased meanwhile counts as open.
    let next = query::next_stripe(read)?;
    let leased = query::open_stripes(read)?;
    let leased = leased
        .range(..next)
        .map(|(start, from)| Listing { from: *from, to: StripeId(start.0 + limits::STRIPE_RANGE) });
    Ok(leased.chain([Listing { from: next, ..Listing::ALL }]).collect())
}

/// Returns the ids that were open before and are not open now.
fn closed_since(before: &[Listing], now: &[Listing]) -> Vec<Listing> {
    let mut closed = Vec::new();
    for &Listing { mut from, to } in before {
        let first = now.partition_point(|open| open.to <= from);
        for open in now[first..].iter().take_while(|open| open.from < to) {
            closed.push(Listing { from, to: open.from });
            from = open.to;
        }
        closed.push(Listing { from, to });
    }
    closed.retain(|ids| ids.from < ids.to);
    closed
}

fn look_at_room(leader: &Leadership) {
    let is_short = room::is_short(leader.member.id, &leader.group());
    let was_short = leader.member.short_of_room.swap(is_short, Ordering::Relaxed);
    match (was_short, is_short) {
        (false, true) => log::error!(
            "the disks of the monitors are nearly full: new names and data are refused until a majority has free space again"
        ),
        (true, false) => log::info!("a majority of the monitors has free space again"),
        _ => {}
    }
}

/// Refreshes the list of volumes, because a volume disappears with its last file, without notice.
fn look_at_volumes(leader: &Leadership) {
    if let Err(error) = leader.tell_volumes() {
        log::warn!("the volumes could not be read: {error}");
    }
}

async fn free_orphans(leader: &Arc<Leadership>) {
    while let Err(error) = close_forgotten(leader).await {
        log::warn!("postponed the search for deleted files that are no longer open: {error}");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    loop {
        if let Err(error) = free_all(leader).await {
            log::warn!("postponed freeing deleted files: {error}");
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        leader.orphaned.notified().await;
        tokio::time::sleep(FREE_INTERVAL).await;
    }
}

/// Releases the removed files that were closed just as an earlier leader died. Waits for the grace
/// period first, in which the sessions report their open files.
async fn close_forgotten(leader: &Arc<Leadership>) -> Result<(), Refusal> {
    leader.wait_for_grace().await?;
    for (session, _) in query::sessions(&*leader.store)? {
        let_go_of_closed(leader, session).await?;
    }
    Ok(())
}

/// Releases the removed files that a session keeps and does not have open.
async fn let_go_of_closed(leader: &Arc<Leadership>, session: SessionId) -> Result<(), Refusal> {
    let kept = query::orphans(&*leader.store, session)?;
    leader.let_go(kept.into_iter().map(|ino| (session, ino)).collect()).await
}

async fn free_all(leader: &Arc<Leadership>) -> Result<(), Refusal> {
    const PORTION: usize = 256;
    let mut swept = None;
    loop {
        let reattached = std::mem::take(&mut leader.state.lock().reattached);
        for session in reattached {
            let_go_of_closed(leader, session).await?;
        }
        let orphans = query::doomed(&*leader.store, PORTION)?;
        // Removed files come first, because deleted snapshots may have left far more to free.
        if orphans.is_empty() {
            swept = leader.sweep_snapshots(swept).await?;
            if swept.is_none() {
                return Ok(());
            }
        }
        leader.free_inodes(orphans).await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_ranges_that_are_no_longer_open_are_reported_as_closed() {
        let ids = |from, to| Listing { from: StripeId(from), to: StripeId(to) };
        let before = [ids(10, 100), ids(100, 200), ids(200, 300), ids(300, u64::MAX)];
        let now = [ids(107, 200), ids(200, 300), ids(400, 500), ids(600, u64::MAX)];
        let closed = [ids(10, 100), ids(100, 107), ids(300, 400), ids(500, 600)];
        assert_eq!(closed_since(&before, &now), closed);
        assert_eq!(closed_since(&now, &now), []);
    }
}
