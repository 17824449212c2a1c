//! Rebuilds lost shards automatically.
//!
//! A shard is lost when its server dies or reports it as damaged. The leader learns of this from
//! the servers' heartbeats and shard listings (`state::servers`). The plan (`state::rebuild`) finds
//! the stripe and chooses the server that rebuilds the shard: the same server if it is healthy,
//! otherwise another. In the second case the move is recorded first (`namespace::moves`). The order
//! goes out in the reply to the chosen server's next heartbeat. That server reads the rest of the
//! stripe from the other servers, computes the shard, stores it durably, and reports success in a
//! heartbeat. The stripe's record then names the new server, and the old server is ordered to
//! delete its copy if it comes back.
//!
//! Rebalancing moves shards in the same way, when there is nothing else to do (`state::rebuild`).
//! So does a fast server that is getting full.
//!
//! Only the moves are part of the replicated state, because any leader can find the missing shards
//! again.

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::counted::View;
use crate::namespace::command::{Action, ShardMove};
use crate::namespace::query::{self, Absences, Impaired};
use crate::service::leader::state::rebuild::{Look, Writers};
use crate::service::leader::{Leadership, State};
use crate::service::origin::Origin;
use okapifs_protocol::types::{Epoch, ServerId, StripeId};
use okapifs_protocol::wire::activity::Source;
use okapifs_protocol::wire::admin::RebuildStatus;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::servers::Restores;
use okapifs_protocol::wire::shards::ShardId;
use okapifs_runtime::sometimes;

const TICK: Duration = Duration::from_millis(200);
/// How long rebuilding pauses after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The maximum number of moves that one command cancels.
const ENDED_MAX: usize = 1000;

/// The stripes that one search has found, and where the next one begins.
type Found = (Vec<Impaired>, Option<StripeId>);

/// Rebuilds lost shards until the leadership is over.
pub(crate) async fn run(leader: &Leadership) {
    while let Err(why) = leader.end_old_moves().await {
        log::warn!("shard moves in progress cannot be finished yet: {why}");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    loop {
        tokio::time::sleep(TICK).await;
        // Servers that do not follow a recovery yet are expected back.
        if !leader.is_read_only.load(Ordering::Relaxed)
            && let Err(why) = leader.rebuild().await
        {
            log::warn!("rebuilding is postponed: {why}");
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

impl Leadership {
    /// Cancels the moves of earlier leaders, because their urgency and sources were known only to
    /// those leaders. The moves that are still needed are found again.
    async fn end_old_moves(&self) -> Result<(), Refusal> {
        let moves = query::moves(&*self.store)?;
        self.end_moves(moves.into_iter().map(|(shard, _)| shard).collect()).await
    }

    /// Runs one step: searches for shards to rebuild and orders them, if more orders are allowed.
    async fn rebuild(&self) -> Result<(), Refusal> {
        self.give_up_silent().await?;
        let abandoned = {
            let state = &mut *self.state.lock();
            let kinds = state.servers.room_kinds();
            let frees_nothing = kinds.iter().any(|kind| state.servers.frees_nothing(kind.class));
            state.rebuild.writers = Writers { kinds, frees_nothing };
            state.rebuild.abandon(&state.servers.hosts())
        };
        self.end_moves(abandoned).await?;
        self.move_down().await?;
        let Some(look) = self.next_look().await? else { return Ok(()) };
        let walk = look.clone();
        let found = self
            .on_view(move |View { state, counts }| match walk {
                Look::For(walk, absences) => query::impaired(&*state, &absences, walk),
                Look::Crowds { .. } if counts.is_some_and(|counts| !counts.has_crowds()) => {
                    Ok((Vec::new(), None))
                }
                Look::Crowds { domains, from, found_max, looked_at_max } => {
                    query::crowded(&*state, &domains, from, looked_at_max, found_max)
                }
            })
            .await?;
        let (found, stale) = self.with_stale_copies(found).await?;
        let moves = {
            let (now, mut state) = (self.clock.monotonic(), self.state.lock());
            let hosts = state.servers.hosts();
            state.rebuild.avoid(stale);
            state.rebuild.found(&look, found, &hosts, now)
        };
        self.begin_moves(moves).await
    }

    /// Orders the oldest shards of a fast server that is too full to move to main servers.
    async fn move_down(&self) -> Result<(), Refusal> {
        let search = {
            let State { servers, rebuild, .. } = &mut *self.state.lock();
            rebuild.next_descent(&servers.hosts(), servers.losses(), self.clock.monotonic())
        };
        let Some(search) = search else { return Ok(()) };
        let found = self.on_snapshot(move |read| {
            query::oldest_on(read, search.server, search.walk, |stripe| search.wants(stripe))
        });
        let (found, stale) = self.with_stale_copies(found.await?).await?;
        let moves = {
            let State { servers, rebuild, .. } = &mut *self.state.lock();
            rebuild.avoid(stale);
            rebuild.descend(search.server, found, &servers.hosts(), self.clock.monotonic())
        };
        if !moves.is_empty() {
            sometimes!("shards move down");
        }
        self.begin_moves(moves).await
    }

    async fn begin_moves(&self, moves: Vec<ShardMove>) -> Result<(), Refusal> {
        if moves.is_empty() {
            return Ok(());
        }
        let wanted: BTreeSet<(ShardId, ServerId)> =
            moves.iter().map(|wanted| (wanted.shard, wanted.to)).collect();
        self.submit(Action::BeginMoves(moves)).await?;
        let begun = query::moves(&*self.store)?.into_iter().collect();
        let mut not_begun: Vec<ShardId> =
            wanted.difference(&begun).map(|(shard, _)| *shard).collect();
        self.state.lock().rebuild.not_begun(&not_begun, self.clock.monotonic());
        // A move stays recorded if its server restarts just as it finishes, and blocks all others.
        let moving = BTreeSet::from_iter(begun.iter().map(|(shard, _)| *shard));
        not_begun.retain(|shard| moving.contains(shard));
        self.end_moves(not_begun).await
    }

    /// Adds the servers to which the wanted shards cannot move yet.
    async fn with_stale_copies(
        &self,
        found: Found,
    ) -> Result<(Found, BTreeSet<(ShardId, ServerId)>), Refusal> {
        if found.0.is_empty() {
            return Ok((found, BTreeSet::new()));
        }
        let hosts = self.state.lock().servers.hosts().into_iter().filter(|host| host.takes_data);
        let servers = Vec::from_iter(hosts.map(|host| (host.entry.id, host.deletes)));
        self.on_snapshot(move |read| {
            query::stale_copies(read, &found.0, &servers).map(|stale| (found, stale))
        })
        .await
    }

    /// Returns what the plan wants to look for. A new pass needs its own copy of the lost shards.
    /// If there are many, that copy is made without holding the lock.
    async fn next_look(&self) -> Result<Option<Look>, Refusal> {
        let now = self.clock.monotonic();
        let (hosts, losses, absent, lost) = {
            let State { servers, rebuild, .. } = &mut *self.state.lock();
            let (hosts, losses, lost) = (servers.hosts(), servers.losses(), servers.to_restore());
            if !lost.are_many() || !rebuild.begins_pass(now, &hosts, losses) {
                return Ok(rebuild.next(now, &hosts, losses, || servers.absences()));
            }
            (hosts, losses, servers.absent_servers(), lost)
        };
        let lost = self.in_background(move |_| Ok(lost.to_set())).await?;
        Ok(self.state.lock().rebuild.next(now, &hosts, losses, || Absences { lost, ..absent }))
    }

    /// Gives up the servers that have been away for too long, or whose directory is gone.
    async fn give_up_silent(&self) -> Result<(), Refusal> {
        let (after, now) = (self.member.rebuild_after, self.clock.monotonic());
        let mut silent = self.state.lock().servers.silent_for(after, now);
        if let Some(seconds) = self.seconds_away_max() {
            let ages = self.ages();
            silent.extend(self.state.lock().servers.away_for(seconds, ages));
        }
        for (server, epoch) in silent {
            log::warn!(
                "server {server} has been silent for too long, or is lost: its data is rebuilt elsewhere"
            );
            self.submit(Action::GiveUpServer { server, epoch }).await?;
            let record = query::server(&*self.store, server)?;
            let name = record.map(|record| record.name).unwrap_or_default();
            let mut state = self.state.lock();
            state.servers.given_up(server, epoch);
            let text = "its data is rebuilt elsewhere".to_owned();
            state.event_log.note(EventKind::ServerGivenUp, &name, text);
        }
        Ok(())
    }

    async fn end_moves(&self, shards: Vec<ShardId>) -> Result<(), Refusal> {
        for some in shards.chunks(ENDED_MAX) {
            self.submit(Action::CancelMoves(some.to_vec())).await?;
        }
        Ok(())
    }

    /// Handles a server's report of the shards that it has rebuilt, or failed to rebuild.
    pub(crate) async fn heard_of_restores(
        &self,
        (server, epoch): (ServerId, Epoch),
        restored: Vec<ShardId>,
        unrestored: &[ShardId],
    ) -> Result<(), Refusal> {
        let now = self.clock.monotonic();
        let (finished, ended) = {
            let mut state = self.state.lock();
            state.servers.restored(server, epoch, &restored);
            let bytes = state.rebuild.bytes_ordered(&restored);
            state.loads.note_copy(Source::ShardMoves, bytes, now);
            let finished = state.rebuild.made(server, &restored, now);
            (finished, state.rebuild.failed(server, unrestored, now))
        };
        if !finished.is_empty() {
            self.submit(Action::FinishMoves { server, epoch, shards: finished }).await?;
        }
        self.end_moves(ended).await
    }

    /// Returns a server's rebuild orders, with the addresses and tickets that it needs for them.
    pub(crate) fn restores_for(&self, caller: &Origin, server: ServerId) -> Restores {
        let state = self.state.lock();
        let shards = state.rebuild.of_server(server);
        let (Some(first), Some(last)) = (shards.first(), shards.last()) else {
            return Restores::default();
        };
        let stripes = first.stripe.id..=last.stripe.id;
        let sources: BTreeSet<ServerId> = shards
            .iter()
            .flat_map(|restore| {
                let places = &restore.stripe.shards;
                restore.readable.iter().map(|index| places[usize::from(index.0)].server)
            })
            .collect();
        let addresses = state.servers.placement().servers.into_iter();
        let addresses = addresses.filter(|entry| sources.contains(&entry.id));
        let addresses = addresses.map(|entry| (entry.id, entry.address)).collect();
        drop(state);
        let mut tickets = self.tickets_to_restore(caller.identity(), stripes);
        tickets.retain(|signed| sources.contains(&signed.ticket.server));
        Restores { shards, sources: addresses, tickets }
    }

    /// Returns the progress of rebuilding, or `None` if there is nothing to do.
    pub(crate) async fn rebuild_status(&self) -> Result<Option<RebuildStatus>, Refusal> {
        let (progress, leaving, lost, under_way) = {
            let State { servers, rebuild, .. } = &mut *self.state.lock();
            let progress = rebuild.progress(self.clock.monotonic());
            (progress, servers.absent_servers().leaving, servers.to_restore(), rebuild.under_way())
        };
        let held: u64 = self.shards_on(leaving).await?.values().sum();
        let lost = match lost.are_many() {
            true => lost.count(),
            false => {
                self.on_snapshot(move |read| query::still_lost(read, &lost.to_set())).await?.len()
            }
        } as u64;
        let (count, bytes) = under_way;
        let pace = progress.bytes_per_second;
        let shards_left = (held + lost).max(count).max(progress.shards_without_place);
        let status = RebuildStatus {
            shards_left,
            shards_without_place: progress.shards_without_place,
            shards_done: progress.shards_done,
            bytes_per_second: pace,
            seconds_left: (pace > 0 && count > 0).then(|| bytes / count * shards_left / pace),
        };
        if shards_left == 0 {
            self.state.lock().rebuild.forget_progress();
        }
        Ok((shards_left > 0).then_some(status))
    }
}
