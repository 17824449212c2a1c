//! The state machine that writes one stripe to its servers, even if some of them fail or hang.
//!
//! All shards are sent at once, except that parity may be *withheld* for its servers to
//! [derive](super::derives). The stripe counts as placed only when every shard is durable.
//!
//! ```text
//!   withheld ──────── derived ─────────┐
//!    │ declined, failed or slow; or    │
//!    │ a data shard has trouble        │
//!    ▼            finished             ▼       all finished
//!   sent ─────────────────────────▶ durable ──────────────────▶ Placed
//!    │ failed, full, or late while k' of them have finished
//!    ▼
//!   stalled ──▶ a spare domain? ── yes ──▶ sent there (the first of the two replies counts)
//!                   │ no
//!                   ▼
//!                 can it be narrower? ── yes ──▶ Narrow: encode again, under a new id
//!                   │ no
//!                   ▼
//!                 keep waiting (a late shard may finish); if it fails: Narrow, which then waits
//! ```
//!
//! A shard is late if it has had no reply after max(250 ms, 8 × the median time of the stripe's
//! finished shards). It is late one second after that median if its server has neither answered
//! nor accepted data in that second. While fewer than k' shards have finished, no shard is late,
//! because all disks are busy. The same applies if the other servers keep other stripes waiting just
//! as long ([`pace`](crate::net::pace)). The exception is a silent server that other stripes
//! have already found to hang, because all of a stripe's servers may be cut off together.

use std::time::Duration;

use super::derives::DERIVE_TIMEOUT;
use crate::net::latency::median;
use okapifs_protocol::types::{Epoch, ServerId};

const LATE_MIN: Duration = Duration::from_millis(250);
/// Among equal disks, the four stripes of a copy may all be queued at one server, where small puts
/// may take half of the time.
const LATE_FACTOR: u32 = 8;
/// A server that is merely busy answers some call within this time.
const SILENCE_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    Finished(usize, ServerId, Epoch),
    Failed(usize, ServerId),
    /// The server has no space for the shard, but is otherwise healthy.
    Full(usize, ServerId),
    /// The server has not derived the shard. That says nothing against the server.
    NotDerived(usize),
    Tick,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Step {
    /// Send the shard to a spare server.
    Put(usize, ServerId),
    /// Send a withheld shard after all.
    Release(usize, ServerId),
    /// Ask the server to derive a withheld shard, because all data shards are durable.
    Derive(usize, ServerId),
    Avoid(ServerId),
    /// Abandon this stripe and encode its payload again.
    Narrow,
    /// Every shard is durable. Lists each shard's server and epoch, by shard index.
    Placed(Vec<(ServerId, Epoch)>),
}

/// The information that the state machine needs about the cluster.
pub(crate) trait Cluster {
    /// Returns a server for one more shard that can be used together with `kept` and is not in
    /// `tried`.
    fn spare(&self, kept: &[ServerId], tried: &[ServerId]) -> Option<ServerId>;
    fn can_narrow(&self, tried: &[ServerId]) -> bool;
    /// Returns true if this particular server, which was sent a shard at `since`, is hanging.
    fn hangs(&self, server: ServerId, since: Duration) -> bool;
    /// Returns true if another stripe has found that the server hangs or fails.
    fn is_avoided(&self, server: ServerId) -> bool;
    /// Returns true if the server has neither answered a call nor accepted data since that time.
    fn is_silent(&self, server: ServerId, since: Duration) -> bool;
}

#[derive(Debug)]
pub(crate) struct StripeWrite {
    data: usize,
    shards: Vec<Shard>,
    took: Vec<Duration>,
    over: bool,
}

#[derive(Debug)]
struct Shard {
    tries: Vec<Try>,
    durable: Option<(ServerId, Epoch)>,
}

#[derive(Clone, Copy, Debug)]
struct Try {
    server: ServerId,
    since: Duration,
    state: TryState,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum TryState {
    Withheld,
    Deriving,
    Sent,
    Late,
    Failed,
}

impl StripeWrite {
    /// Starts tracking a stripe whose shards have just been sent to `servers`. `data` is the number
    /// of data shards.
    pub(crate) fn new(data: usize, servers: &[ServerId], now: Duration) -> Self {
        let sent = |&server: &ServerId| Try { server, since: now, state: TryState::Sent };
        let shard = |server| Shard { tries: vec![sent(server)], durable: None };
        Self { data, shards: servers.iter().map(shard).collect(), took: Vec::new(), over: false }
    }

    /// Records that the parity shards have not been sent.
    pub(crate) fn withhold_parity(&mut self) {
        self.shards[self.data..].iter_mut().for_each(|it| it.tries[0].state = TryState::Withheld);
    }

    /// Handles an event and returns the actions to take. `Narrow` and `Placed` are final.
    pub(crate) fn on(&mut self, event: Event, now: Duration, cluster: &impl Cluster) -> Vec<Step> {
        if self.over {
            return Vec::new();
        }
        let mut steps = Vec::new();
        match event {
            Event::Finished(index, server, epoch) => self.finished(index, server, epoch, now),
            Event::Failed(index, server) => {
                self.mark(index, server, TryState::Failed);
                steps.push(Step::Avoid(server));
            }
            Event::Full(index, server) => self.mark(index, server, TryState::Failed),
            Event::NotDerived(index) => steps.extend(self.release(index, TryState::Deriving, now)),
            Event::Tick => {}
        }
        if let Some(placed) = self.placed() {
            self.over = true;
            return vec![Step::Placed(placed)];
        }
        for index in 0..self.shards.len() {
            self.look_after(index, now, cluster, &mut steps);
        }
        if !self.over {
            self.look_after_withheld(now, cluster, &mut steps);
        }
        steps
    }

    pub(crate) fn deadline(&self) -> Option<Duration> {
        let after = self.late_after().map_or(SILENCE_MAX, |(busy, silent)| busy.min(silent));
        let after = if self.withheld().next().is_some() { DERIVE_TIMEOUT } else { after };
        let open = self.shards.iter().filter(|shard| shard.durable.is_none());
        let sent =
            open.flat_map(|shard| &shard.tries).filter(|a_try| a_try.state == TryState::Sent);
        sent.map(|a_try| a_try.since + after).min()
    }

    /// Returns the shards that are not durable yet, with the servers that they are waiting for.
    pub(crate) fn waiting(&self) -> impl Iterator<Item = (usize, ServerId)> {
        let open = self.shards.iter().enumerate().filter(|(_, shard)| shard.durable.is_none());
        open.flat_map(|(index, shard)| {
            let live = shard.tries.iter().filter(|a_try| a_try.state != TryState::Failed);
            live.map(move |a_try| (index, a_try.server))
        })
    }

    fn look_after(
        &mut self,
        index: usize,
        now: Duration,
        cluster: &impl Cluster,
        steps: &mut Vec<Step>,
    ) {
        if self.over || self.shards[index].durable.is_some() {
            return;
        }
        let late = self.late_tries(index, now, cluster);
        let is_pending = |a_try: &Try| !matches!(a_try.state, TryState::Late | TryState::Failed);
        let waits = self.shards[index].tries.iter().any(is_pending);
        if waits && late.is_empty() {
            return;
        }
        let tried: Vec<ServerId> =
            self.shards[index].tries.iter().map(|a_try| a_try.server).collect();
        let spare = cluster.spare(&self.kept(index), &tried);
        let helps = spare.is_some() || self.all_failed(index) || cluster.can_narrow(&tried);
        if !helps || !late.iter().all(|late| cluster.hangs(late.server, late.since)) {
            return;
        }
        for late in late {
            self.mark(index, late.server, TryState::Late);
            steps.push(Step::Avoid(late.server));
        }
        if let Some(spare) = spare {
            let sent = Try { server: spare, since: now, state: TryState::Sent };
            self.shards[index].tries.push(sent);
            steps.push(Step::Put(index, spare));
        } else {
            steps.push(Step::Narrow);
            self.over = true;
        }
    }

    /// Has the withheld shards derived once the data is durable. Sends them if a data shard has
    /// trouble, because no shard counts as late until enough others have finished.
    fn look_after_withheld(
        &mut self,
        now: Duration,
        cluster: &impl Cluster,
        steps: &mut Vec<Step>,
    ) {
        let data = &self.shards[..self.data];
        let has_trouble = |shard: &Shard| {
            let Try { server, since, state } = shard.tries[0];
            let is_silent =
                || now >= since + DERIVE_TIMEOUT && cluster.is_silent(server, now - DERIVE_TIMEOUT);
            state != TryState::Sent || shard.durable.is_none() && is_silent()
        };
        let is_durable = data.iter().all(|shard| shard.durable.is_some());
        let withheld = Vec::from_iter(self.withheld());
        if !withheld.is_empty() && data.iter().any(has_trouble) {
            steps.extend(
                withheld.iter().filter_map(|at| self.release(*at, TryState::Withheld, now)),
            );
        } else if is_durable {
            for index in withheld {
                let a_try = &mut self.shards[index].tries[0];
                (a_try.state, a_try.since) = (TryState::Deriving, now);
                steps.push(Step::Derive(index, a_try.server));
            }
        }
    }

    fn withheld(&self) -> impl Iterator<Item = usize> {
        (self.data..self.shards.len())
            .filter(|at| self.shards[*at].tries[0].state == TryState::Withheld)
    }

    /// Sends a shard that is still in this state. Its time counts from now, because a derive also
    /// waits for other servers.
    fn release(&mut self, index: usize, from: TryState, now: Duration) -> Option<Step> {
        let a_try = self.shards[index].tries.first_mut().filter(|a_try| a_try.state == from)?;
        (a_try.state, a_try.since) = (TryState::Sent, now);
        Some(Step::Release(index, a_try.server))
    }

    fn finished(&mut self, index: usize, server: ServerId, epoch: Epoch, now: Duration) {
        let Some(shard) = self.shards.get_mut(index) else {
            return;
        };
        let Some(a_try) = shard.tries.iter().find(|a_try| a_try.server == server) else {
            return;
        };
        self.took.push(now.saturating_sub(a_try.since));
        shard.durable.get_or_insert((server, epoch));
    }

    fn mark(&mut self, index: usize, server: ServerId, state: TryState) {
        let tries = self.shards.get_mut(index).map(|shard| shard.tries.iter_mut());
        if let Some(a_try) = tries.into_iter().flatten().find(|a_try| a_try.server == server) {
            a_try.state = state;
        }
    }

    fn placed(&self) -> Option<Vec<(ServerId, Epoch)>> {
        self.shards.iter().map(|shard| shard.durable).collect()
    }

    fn all_failed(&self, index: usize) -> bool {
        self.shards[index].tries.iter().all(|a_try| a_try.state == TryState::Failed)
    }

    /// Returns after how long a shard is late on a server that is busy, and on one that is silent.
    fn late_after(&self) -> Option<(Duration, Duration)> {
        let durable = self.shards.iter().filter(|shard| shard.durable.is_some()).count();
        let usual = (durable >= self.data).then(|| median(&self.took))?;
        Some((LATE_MIN.max(usual * LATE_FACTOR), usual + SILENCE_MAX))
    }

    fn late_tries(&self, index: usize, now: Duration, cluster: &impl Cluster) -> Vec<Try> {
        let late_after = self.late_after();
        let is_late = |Try { server, since, .. }: &&Try| {
            let is_silent_after =
                |time| now >= *since + time && cluster.is_silent(*server, now - SILENCE_MAX);
            match late_after {
                Some((busy, silent)) => now >= *since + busy || is_silent_after(silent),
                None => is_silent_after(SILENCE_MAX) && cluster.is_avoided(*server),
            }
        };
        let sent = self.shards[index].tries.iter().filter(|a_try| a_try.state == TryState::Sent);
        sent.filter(is_late).copied().collect()
    }

    /// Returns the servers that have, or may still store, the other shards.
    fn kept(&self, except: usize) -> Vec<ServerId> {
        let others = self.shards.iter().enumerate().filter(|(index, _)| *index != except);
        others
            .flat_map(|(_, shard)| match shard.durable {
                Some((server, _)) => vec![server],
                None => shard.tries.iter().map(|a_try| a_try.server).collect(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const T0: Duration = Duration::from_secs(100);

    struct Fake {
        servers: Vec<u64>,
        narrow: bool,
        /// Whether other stripes are waiting too.
        busy: bool,
    }

    impl Cluster for Fake {
        fn spare(&self, kept: &[ServerId], tried: &[ServerId]) -> Option<ServerId> {
            let free =
                |id: &&u64| !kept.contains(&ServerId(**id)) && !tried.contains(&ServerId(**id));
            self.servers.iter().find(free).map(|id| ServerId(*id))
        }
        fn can_narrow(&self, _tried: &[ServerId]) -> bool {
            self.narrow
        }
        fn hangs(&self, _server: ServerId, _since: Duration) -> bool {
            !self.busy
        }
        fn is_avoided(&self, server: ServerId) -> bool {
            !self.servers.contains(&server.0)
        }
        fn is_silent(&self, server: ServerId, _since: Duration) -> bool {
            server == ServerId(3)
        }
    }

    fn three() -> StripeWrite {
        StripeWrite::new(2, &[ServerId(1), ServerId(2), ServerId(3)], T0)
    }

    fn ms(milliseconds: u64) -> Duration {
        T0 + Duration::from_millis(milliseconds)
    }

    fn ok(index: usize, server: u64) -> Event {
        Event::Finished(index, ServerId(server), Epoch(7))
    }

    #[test]
    fn a_stripe_is_placed_only_when_every_shard_is_durable() {
        let (mut placing, cluster) =
            (three(), Fake { servers: vec![1, 2, 3], narrow: true, busy: false });
        assert_eq!(placing.on(ok(0, 1), ms(10), &cluster), []);
        assert_eq!(placing.on(ok(2, 3), ms(11), &cluster), []);
        let places = [1, 2, 3].map(|id| (ServerId(id), Epoch(7))).to_vec();
        assert_eq!(placing.on(ok(1, 2), ms(12), &cluster), [Step::Placed(places)]);
    }

    #[test]
    fn withheld_parity_is_derived_and_a_slow_derive_blames_no_server() {
        let (mut placing, cluster) =
            (three(), Fake { servers: vec![1, 2, 3, 4], narrow: true, busy: false });
        placing.withhold_parity();
        assert_eq!(placing.on(ok(0, 1), ms(10), &cluster), []);
        assert_eq!(placing.on(ok(1, 2), ms(10), &cluster), [Step::Derive(2, ServerId(3))]);
        assert_eq!(placing.on(Event::Tick, ms(500), &cluster), []);
        let steps = placing.on(Event::NotDerived(2), ms(510), &cluster);
        assert_eq!(steps, [Step::Release(2, ServerId(3))]);
        assert_eq!(placing.deadline(), Some(ms(760)));
    }

    #[test]
    fn withheld_parity_is_sent_if_a_data_server_is_silent_or_fails() {
        let cluster = Fake { servers: vec![1, 2, 3, 4], narrow: true, busy: false };
        let [mut silent, mut failing] = [(); 2].map(|()| {
            let mut placing = StripeWrite::new(2, &[1, 3, 2].map(ServerId), T0);
            placing.withhold_parity();
            placing.on(ok(0, 1), ms(10), &cluster);
            placing
        });
        assert_eq!(silent.deadline(), Some(ms(500)));
        assert_eq!(silent.on(Event::Tick, ms(500), &cluster), [Step::Release(2, ServerId(2))]);
        assert_eq!(
            failing.on(Event::Full(1, ServerId(3)), ms(20), &cluster),
            [Step::Put(1, ServerId(4)), Step::Release(2, ServerId(2))]
        );
    }

    #[test]
    fn a_hung_server_is_replaced_by_a_spare() {
        let (mut placing, cluster) =
            (three(), Fake { servers: vec![1, 2, 3, 4], narrow: true, busy: false });
        placing.on(ok(0, 1), ms(10), &cluster);
        assert_eq!(placing.deadline(), Some(ms(1000)), "too few have finished to compare them");
        placing.on(ok(1, 2), ms(11), &cluster);
        assert_eq!(placing.deadline(), Some(ms(250)));
        assert_eq!(placing.on(Event::Tick, ms(249), &cluster), []);
        let steps = placing.on(Event::Tick, ms(250), &cluster);
        assert_eq!(steps, [Step::Avoid(ServerId(3)), Step::Put(2, ServerId(4))]);
        let steps = placing.on(ok(2, 3), ms(300), &cluster);
        assert!(matches!(&steps[..], [Step::Placed(at)] if at[2].0 == ServerId(3)), "late is fine");
    }

    #[test]
    fn before_any_shard_has_finished_only_an_avoided_server_is_late() {
        let (mut placing, mut cluster) =
            (three(), Fake { servers: vec![1, 2, 3, 4], narrow: true, busy: false });
        assert_eq!(placing.on(Event::Tick, ms(5000), &cluster), []);
        cluster.servers = vec![1, 2, 4];
        let steps = placing.on(Event::Tick, ms(5000), &cluster);
        assert_eq!(steps, [Step::Avoid(ServerId(3)), Step::Put(2, ServerId(4))]);
    }

    #[test]
    fn without_a_spare_the_stripe_becomes_narrower() {
        let (mut placing, cluster) =
            (three(), Fake { servers: vec![1, 2, 3], narrow: true, busy: false });
        placing.on(ok(0, 1), ms(100), &cluster);
        placing.on(ok(1, 2), ms(100), &cluster);
        assert_eq!(placing.on(Event::Tick, ms(799), &cluster), [], "8 × 100 ms");
        let steps = placing.on(Event::Tick, ms(800), &cluster);
        assert_eq!(steps, [Step::Avoid(ServerId(3)), Step::Narrow]);
        assert_eq!(placing.on(ok(2, 3), ms(801), &cluster), [], "it is over");
    }

    #[test]
    fn among_slow_servers_a_silent_one_is_late_after_a_second() {
        let cluster = Fake { servers: vec![1, 2, 3], narrow: true, busy: false };
        let (mut silent, mut busy) = (three(), three());
        for (placing, second) in [(&mut silent, ok(1, 2)), (&mut busy, ok(2, 3))] {
            placing.on(ok(0, 1), ms(700), &cluster);
            placing.on(second, ms(700), &cluster);
            assert_eq!(placing.on(Event::Tick, ms(1699), &cluster), []);
        }
        assert_eq!(silent.deadline(), Some(ms(1700)));
        assert_eq!(
            silent.on(Event::Tick, ms(1700), &cluster),
            [Step::Avoid(ServerId(3)), Step::Narrow]
        );
        assert_eq!(busy.on(Event::Tick, ms(5599), &cluster), []);
    }

    #[test]
    fn slow_disks_narrow_nothing() {
        let (mut placing, cluster) =
            (three(), Fake { servers: vec![1, 2, 3, 4], narrow: true, busy: false });
        placing.on(ok(0, 1), ms(10), &cluster);
        assert_eq!(placing.on(Event::Tick, ms(20_000), &cluster), []);
    }

    #[test]
    fn where_all_servers_are_busy_a_late_one_is_waited_for() {
        let mut cluster = Fake { servers: vec![1, 2, 3, 4], narrow: true, busy: true };
        let mut placing = three();
        placing.on(ok(0, 1), ms(10), &cluster);
        placing.on(ok(1, 2), ms(10), &cluster);
        assert_eq!(placing.on(Event::Tick, ms(800), &cluster), []);
        cluster.busy = false;
        let steps = placing.on(Event::Tick, ms(820), &cluster);
        assert_eq!(steps, [Step::Avoid(ServerId(3)), Step::Put(2, ServerId(4))]);
    }

    #[test]
    fn a_failed_put_does_not_wait_to_be_late() {
        let (mut placing, cluster) =
            (three(), Fake { servers: vec![1, 2, 3, 4], narrow: true, busy: false });
        let steps = placing.on(Event::Failed(1, ServerId(2)), ms(1), &cluster);
        assert_eq!(steps, [Step::Avoid(ServerId(2)), Step::Put(1, ServerId(4))]);
        let steps = placing.on(Event::Failed(1, ServerId(4)), ms(2), &cluster);
        assert_eq!(steps, [Step::Avoid(ServerId(4)), Step::Narrow]);
    }

    #[test]
    fn a_full_server_is_replaced_and_not_to_be_avoided() {
        let (mut placing, cluster) =
            (three(), Fake { servers: vec![1, 2, 3, 4], narrow: true, busy: false });
        let steps = placing.on(Event::Full(1, ServerId(2)), ms(1), &cluster);
        assert_eq!(steps, [Step::Put(1, ServerId(4))]);
        assert_eq!(placing.on(Event::Full(1, ServerId(4)), ms(2), &cluster), [Step::Narrow]);
    }

    #[test]
    fn where_nothing_else_is_left_a_late_server_is_waited_for() {
        let mut placing = StripeWrite::new(1, &[ServerId(1), ServerId(2)], T0);
        let cluster = Fake { servers: vec![1, 2], narrow: false, busy: false };
        placing.on(ok(0, 1), ms(10), &cluster);
        assert_eq!(placing.on(Event::Tick, ms(9000), &cluster), []);
        assert!(matches!(&placing.on(ok(1, 2), ms(9001), &cluster)[..], [Step::Placed(_)]));
    }
}
