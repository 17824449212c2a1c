//! Computes how the absence of some servers affects the stripes.
//!
//! The counts answer most questions at once. The others need a [walk](super::super::state::walks),
//! and there are two ways to wait for one. `status` must answer promptly, so it settles for bounds.
//! A command that decides whether a server may stop must not guess, so it waits. A walk can take
//! longer than a request may, so the leader then refuses the request with the walk's progress, and
//! the command asks again.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::losses::Doubts;
use crate::counted::View;
use crate::namespace::query::{self, Exposure, Figures, Outage, StripeWalk};
use crate::service::leader::Leadership;
use crate::service::leader::state::walks::{Answer, STATUS_PATIENCE, Waiter, Walk};
use crate::store::StoreError;
use okapifs_protocol::types::{ServerId, VolumeId};
use okapifs_protocol::wire::admin::{Losses, STILL_COUNTING};
use okapifs_protocol::wire::metadata::Refusal;

/// How long a request waits for exact figures. Commands allow 30 s for an answer.
pub(super) const REQUEST_PATIENCE: Duration = Duration::from_secs(20);
/// How often waiters and walks look for changes in the servers' status.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// A command gives up when new losses have made it start over this often.
const SETBACKS_MAX: u32 = 5;

/// The exact effect of an outage on the stripes.
#[derive(Default)]
pub(super) struct Affected {
    pub(super) losses: Losses,
    /// See [`Exposure::without_parity`].
    pub(super) without_parity: BTreeMap<VolumeId, u64>,
}

/// Figures for `status`.
pub(super) struct Estimate {
    pub(super) figures: Figures,
    /// If false, the figures are [bounds](Figures::bounds), and the unreadable stripes are those
    /// that an earlier walk has found.
    pub(super) is_exact: bool,
    /// True if this monitor is still counting the stripes, and so does not know their parity. The
    /// figures then have all stripes at risk, and no domain to spare.
    pub(super) is_counting: bool,
}

impl Leadership {
    /// Returns the figures without these servers. Waits for a walk until `deadline` at most.
    pub(super) async fn estimate(
        &self,
        absent: BTreeSet<ServerId>,
        deadline: Duration,
    ) -> Result<Estimate, Refusal> {
        let (outage, since) = {
            let state = self.state.lock();
            (state.servers.outage(absent), state.walks.next_number())
        };
        let asked = outage.clone();
        let counted = self.on_view(move |View { state, counts }| {
            let exposure = Exposure::from_counts(&*state, counts.as_deref(), &asked)?;
            let figures = match &exposure {
                Some(exposure) => exposure.figures(),
                None => Figures::bounds(&*state, counts.as_deref(), &asked)?,
            };
            let is_counting = counts.is_none() && figures.stripes.total > 0;
            let needs_walk = exposure.is_none();
            let estimate = Estimate { figures, is_exact: !needs_walk && !is_counting, is_counting };
            Ok((estimate, needs_walk, query::op_seq(&*state)?))
        });
        let (mut estimate, needs_walk, latest) = counted.await?;
        // A walk only for the stripes' parity would end later than the count that is under way.
        if !needs_walk {
            return Ok(estimate);
        }
        let unchanged = {
            let walks = &self.state.lock().walks;
            walks.same(&outage).filter(|walked| walked.state == latest).map(Exposure::figures)
        };
        let walked = match unchanged {
            None => self.walk_briefly(&outage, since, deadline).await?,
            known => known,
        };
        if let Some(figures) = walked {
            return Ok(Estimate { figures, is_exact: true, is_counting: false });
        }
        let stripes = &mut estimate.figures.stripes;
        stripes.unreadable = self.state.lock().walks.unreadable(&outage).min(stripes.at_risk);
        Ok(estimate)
    }

    /// Like [`Self::estimate`], but the stripes on doubted servers are at risk too. They never
    /// count as unreadable, because mounts may still be able to read from those servers.
    pub(super) async fn estimate_with_doubts(
        &self,
        absent: BTreeSet<ServerId>,
        deadline: Duration,
    ) -> Result<Estimate, Refusal> {
        let with_doubted = &absent | &self.state.lock().servers.doubted();
        let has_doubts = with_doubted != absent;
        let mut estimate = self.estimate(with_doubted, deadline).await?;
        if has_doubts && (estimate.figures.stripes.unreadable > 0 || !estimate.is_exact) {
            let certain = self.estimate(absent, deadline).await?.figures.stripes;
            estimate.figures.stripes.unreadable = certain.unreadable;
        }
        Ok(estimate)
    }

    /// Returns the figures of a new walk, unless it is slow. A slow walk continues for later
    /// callers.
    async fn walk_briefly(
        &self,
        outage: &Outage,
        since: u64,
        deadline: Duration,
    ) -> Result<Option<Figures>, Refusal> {
        if self.state.lock().walks.is_resting(outage, self.clock.monotonic()) {
            return Ok(None);
        }
        loop {
            let walk_ended = self.walk_ended.notified();
            let until = match self.ask_walks(outage, since) {
                Answer::Ready(exposure) => return Ok(Some(exposure?.figures())),
                Answer::After(walk) => deadline.min(walk.begun + STATUS_PATIENCE),
            };
            let left = until.saturating_sub(self.clock.monotonic());
            if tokio::time::timeout(left, walk_ended).await.is_err() {
                return Ok(None);
            }
        }
    }

    /// Returns the exact losses without the named servers and all others that cannot be counted
    /// on. Refuses with [`STILL_COUNTING`] if a walk is still running at `deadline`.
    pub(super) async fn exact_losses(
        &self,
        named: &[ServerId],
        doubts: Doubts,
        waiter: &mut Waiter,
        deadline: Duration,
    ) -> Result<Affected, Refusal> {
        let mut earlier: Option<Outage> = None;
        loop {
            let walk_ended = self.walk_ended.notified();
            let (outage, unsure) = self.assumed_outage(named, doubts)?;
            if let Some(exposure) = self.counted_exposure(outage.clone()).await? {
                return self.affected(Arc::new(exposure), unsure).await;
            }
            waiter.setbacks += u32::from(earlier.is_some_and(|one| outage.is_worse_than(&one)));
            let walk = match self.ask_walks(&outage, waiter.since) {
                Answer::Ready(exposure) => return self.affected(exposure?, unsure).await,
                Answer::After(walk) => walk,
            };
            if waiter.setbacks > SETBACKS_MAX {
                return Err(Refusal::Malformed(
                    "the affected stripes cannot be counted, because more servers or shards keep failing: see `okapifs status`, and try again when that has stopped".to_owned(),
                ));
            }
            let now = self.clock.monotonic();
            if now >= deadline {
                self.state.lock().walks.suspend(waiter.clone(), now);
                return Err(still_counting(&walk, now));
            }
            earlier = Some(outage);
            tokio::time::timeout(LOOK_INTERVAL, walk_ended).await.ok();
        }
    }

    async fn affected(
        &self,
        exposure: Arc<Exposure>,
        unsure: Vec<String>,
    ) -> Result<Affected, Refusal> {
        let without_parity = exposure.without_parity();
        let losses = self.on_snapshot(move |read| exposure.losses(read)).await?;
        Ok(Affected { losses: Losses { unsure, ..losses }, without_parity })
    }

    /// Returns the exposure if the counts determine it.
    async fn counted_exposure(&self, outage: Outage) -> Result<Option<Exposure>, Refusal> {
        self.on_view(move |View { state, counts }| {
            let exact = Exposure::from_counts(&*state, counts.as_deref(), &outage)?;
            let Some(mut exposure) = exact else { return Ok(None) };
            exposure.find_examples(&*state, &outage)?;
            Ok(Some(exposure))
        })
        .await
    }

    fn ask_walks(&self, outage: &Outage, since: u64) -> Answer {
        let answer = self.state.lock().walks.ask(outage, since, self.clock.monotonic());
        self.walk_wanted.notify_one();
        answer
    }

    /// Runs a query in the background, on a snapshot and its counts.
    pub(crate) async fn on_view<T: Send + 'static>(
        &self,
        query: impl FnOnce(View) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let counted = Arc::clone(&self.member.counted);
        self.in_background(move |_| query(counted.view()?)).await
    }

    /// Carries out the walks until the leadership is over. They take turns, so together they
    /// occupy one thread.
    pub(crate) async fn walk_stripes(&self) {
        let mut running = VecDeque::new();
        loop {
            let new = {
                let state = &mut *self.state.lock();
                let absent =
                    state.servers.not_counted_on().into_iter().chain(state.servers.doubted());
                let present =
                    state.servers.outage(absent.chain(state.servers.unconfirmed()).collect());
                state.walks.forget_unwanted(&present, self.clock.monotonic());
                state.walks.take_new()
            };
            for (number, outage) in new {
                match self.in_background(|store| StripeWalk::new(store.snapshot(), outage)).await {
                    Ok(walk) => running.push_back((number, walk)),
                    Err(refusal) => self.end_walk(number, Err(refusal)),
                }
            }
            let Some((number, mut walk)) = running.pop_front() else {
                tokio::time::timeout(LOOK_INTERVAL, self.walk_wanted.notified()).await.ok();
                continue;
            };
            match self.in_background(move |_| walk.step().map(|result| (walk, result))).await {
                Ok((walk, None)) => {
                    if self.state.lock().walks.advanced(number, walk.progress()) {
                        running.push_back((number, walk));
                    }
                }
                Ok((_, Some(exposure))) => self.end_walk(number, Ok(exposure)),
                Err(refusal) => self.end_walk(number, Err(refusal)),
            }
        }
    }

    fn end_walk(&self, number: u64, result: Result<Exposure, Refusal>) {
        self.state.lock().walks.finished(number, result.map(Arc::new), self.clock.monotonic());
        self.walk_ended.notify_waiters();
    }
}

/// Returns the refusal that makes a command ask again. Only older commands show the advice.
fn still_counting(walk: &Walk, now: Duration) -> Refusal {
    let (done, seconds) = (walk.progress, now.saturating_sub(walk.begun).as_secs_f64());
    let left = match done > 0.0 {
        true => format!(", about {:.0} s left", seconds * (1.0 - done) / done),
        false => String::new(),
    };
    Refusal::Malformed(format!(
        "{STILL_COUNTING} ({:.0} % done{left}); upgrade okapifs on this machine, so that the command waits for the result",
        100.0 * done
    ))
}
