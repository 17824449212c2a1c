//! Tracks the walks over all stripes, so that callers share them.
//!
//! When the counts cannot tell what an outage means, the leader has to read every stripe, which
//! takes minutes in a large cluster. At most one walk runs for each set of absent servers, and its
//! result is kept for as long as those servers stay absent.
//!
//! Walks are numbered as they begin. A result answers a caller only if the walk began after the
//! caller asked, and no other shard has been lost since. Otherwise the caller waits for the walk to
//! end and begins the next one. No walk is broken off for a newer one, so callers cannot starve one
//! another.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use crate::namespace::query::{Exposure, Outage};
use crate::service::origin::OriginId;
use okapifs_protocol::types::ServerId;
use okapifs_protocol::wire::metadata::Refusal;

/// How long `status` waits for a walk.
pub(crate) const STATUS_PATIENCE: Duration = Duration::from_secs(1);
/// After a walk that outlasted `STATUS_PATIENCE`, `status` begins no other for this many times that
/// walk's duration.
const REST: u32 = 4;
/// A caller that has not asked again for this long is gone.
const CALLER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) type WalkResult = Result<Arc<Exposure>, Refusal>;

/// Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Walks {
    next_number: u64,
    by_absent: BTreeMap<BTreeSet<ServerId>, Series>,
    /// Walks that have a number, but have yet to take their snapshot.
    new: Vec<(u64, Outage)>,
    /// Commands that were told to ask again, and when.
    suspended: Vec<(Waiter, Duration)>,
}

/// The walks for one set of absent servers.
#[derive(Debug, Default)]
struct Series {
    asked: Duration,
    running: Option<Walk>,
    last: Option<Finished>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Walk {
    number: u64,
    /// Together with `lost`, identifies the lost shards that the walk knows of.
    last_loss: u64,
    lost: usize,
    pub(crate) begun: Duration,
    /// From 0 to 1.
    pub(crate) progress: f64,
}

#[derive(Debug)]
struct Finished {
    walk: Walk,
    ended: Duration,
    result: WalkResult,
}

/// A command that waits for exact figures, perhaps with several requests in a row.
#[derive(Clone, Debug)]
pub(crate) struct Waiter {
    origin: OriginId,
    named: Vec<ServerId>,
    /// The number of the first walk that began after the command asked.
    pub(crate) since: u64,
    /// How often another loss has made it start over.
    pub(crate) setbacks: u32,
}

#[derive(Debug)]
pub(crate) enum Answer {
    Ready(WalkResult),
    /// Ask again when this walk has ended.
    After(Walk),
}

impl Walks {
    /// Returns the number that the next walk gets.
    pub(crate) fn next_number(&self) -> u64 {
        self.next_number
    }

    /// Asks for the result of a walk with at least the number `since`, and begins one if needed.
    pub(crate) fn ask(&mut self, outage: &Outage, since: u64, now: Duration) -> Answer {
        let series = self.by_absent.entry(outage.servers.clone()).or_default();
        series.asked = now;
        if let Some(Finished { walk, result, .. }) = &series.last
            && walk.number >= since
            && walk.last_loss >= outage.last_loss
        {
            return Answer::Ready(result.clone());
        }
        Answer::After(*series.running.get_or_insert_with(|| {
            let (number, lost) = (self.next_number, outage.lost.count());
            self.next_number += 1;
            self.new.push((number, outage.clone()));
            Walk { number, last_loss: outage.last_loss, lost, begun: now, progress: 0.0 }
        }))
    }

    /// Returns true if a slow walk has ended so recently that `status` should not begin another.
    pub(crate) fn is_resting(&self, outage: &Outage, now: Duration) -> bool {
        self.last(outage).is_some_and(|Finished { walk, ended, .. }| {
            let took = ended.saturating_sub(walk.begun);
            took > STATUS_PATIENCE && now < *ended + REST * took
        })
    }

    /// Returns the latest result for exactly these servers and shards.
    pub(crate) fn same(&self, outage: &Outage) -> Option<&Exposure> {
        let Finished { walk, result, .. } = self.last(outage)?;
        let is_same = (walk.last_loss, walk.lost) == (outage.last_loss, outage.lost.count());
        result.as_deref().ok().filter(|_| is_same)
    }

    /// Returns how many stripes the latest walk found unreadable, without these servers or else
    /// without some of them. Losses since then cannot have made those stripes readable.
    pub(crate) fn unreadable(&self, outage: &Outage) -> u64 {
        let smaller = self.by_absent.iter().filter(|(absent, _)| absent.is_subset(&outage.servers));
        let newest =
            || smaller.filter_map(|(_, one)| one.last.as_ref()).max_by_key(|last| last.walk.number);
        let exposure = self.last(outage).or_else(newest).and_then(|last| last.result.as_ref().ok());
        exposure.map_or(0, |exposure| exposure.figures().stripes.unreadable)
    }

    fn last(&self, outage: &Outage) -> Option<&Finished> {
        self.by_absent.get(&outage.servers)?.last.as_ref()
    }

    /// Returns the walks that must be started, with their numbers.
    pub(crate) fn take_new(&mut self) -> Vec<(u64, Outage)> {
        std::mem::take(&mut self.new)
    }

    /// Records a walk's progress. Returns false if its result is no longer wanted.
    pub(crate) fn advanced(&mut self, number: u64, progress: f64) -> bool {
        let walk = self.series_of(number).and_then(|series| series.running.as_mut());
        walk.map(|walk| walk.progress = progress).is_some()
    }

    pub(crate) fn finished(&mut self, number: u64, result: WalkResult, now: Duration) {
        if let Some(series) = self.series_of(number) {
            series.last = series.running.take().map(|walk| Finished { walk, ended: now, result });
        }
    }

    fn series_of(&mut self, number: u64) -> Option<&mut Series> {
        let mut all = self.by_absent.values_mut();
        all.find(|series| series.running.is_some_and(|walk| walk.number == number))
    }

    /// Forgets the walks that no caller waits for, unless the next `status` can use them.
    pub(crate) fn forget_unwanted(&mut self, present: &Outage, now: Duration) {
        self.suspended.retain(|(_, told)| now < *told + CALLER_TIMEOUT);
        self.by_absent.retain(|absent, series| {
            let needs_walks = !absent.is_empty() || present.lost.are_many();
            now < series.asked + CALLER_TIMEOUT
                || (needs_walks && absent.is_subset(&present.servers))
        });
    }

    /// Returns the waiter for a request about these servers. It is a new one unless the same
    /// connection has just been told to ask again.
    pub(crate) fn waiter(&mut self, origin: OriginId, named: &[ServerId]) -> Waiter {
        let mut known = self.suspended.iter();
        match known.position(|(one, _)| one.origin == origin && one.named == named) {
            Some(at) => self.suspended.swap_remove(at).0,
            None => Waiter { origin, named: named.to_vec(), since: self.next_number, setbacks: 0 },
        }
    }

    /// Remembers a waiter until its next request.
    pub(crate) fn suspend(&mut self, waiter: Waiter, now: Duration) {
        self.suspended.push((waiter, now));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_runtime::fixtures::at;

    fn outage(last_loss: u64) -> Outage {
        Outage { servers: [ServerId(1), ServerId(2)].into(), last_loss, ..Outage::default() }
    }

    /// Finishes the one walk that has begun. Its result does not matter here.
    fn finish(walks: &mut Walks, now: Duration) {
        let [(number, _)] = walks.take_new()[..] else { panic!("not exactly one walk") };
        walks.finished(number, Err(Refusal::NoLeader), now);
    }

    fn is_ready(walks: &mut Walks, outage: &Outage, since: u64) -> bool {
        matches!(walks.ask(outage, since, at(0)), Answer::Ready(_))
    }

    #[test]
    fn callers_share_a_walk_but_accept_none_that_began_before_they_asked() {
        let mut walks = Walks::default();
        let early = walks.next_number();
        assert!(!is_ready(&mut walks, &outage(0), early));
        let late = walks.next_number();
        assert!(!is_ready(&mut walks, &outage(0), late));
        finish(&mut walks, at(0));
        assert!(is_ready(&mut walks, &outage(0), early));
        assert!(!is_ready(&mut walks, &outage(0), late));
        finish(&mut walks, at(0));
        assert!(is_ready(&mut walks, &outage(0), late));
    }

    #[test]
    fn a_walk_is_void_once_another_shard_or_server_is_lost() {
        let mut walks = Walks::default();
        assert!(!is_ready(&mut walks, &outage(0), 0));
        finish(&mut walks, at(0));
        assert!(!is_ready(&mut walks, &outage(1), 0));
        let three = Outage { servers: [1, 2, 3].map(ServerId).into(), ..outage(0) };
        assert!(!is_ready(&mut walks, &three, 0));
    }

    #[test]
    fn status_rests_only_after_a_slow_walk() {
        let mut walks = Walks::default();
        walks.ask(&outage(0), 0, at(0));
        finish(&mut walks, at(1));
        assert!(!walks.is_resting(&outage(0), at(1)));
        walks.ask(&outage(0), 1, at(10));
        finish(&mut walks, at(20));
        assert!(walks.is_resting(&outage(0), at(59)) && !walks.is_resting(&outage(0), at(60)));
    }

    #[test]
    fn a_walk_without_a_caller_continues_only_while_its_servers_are_absent() {
        let mut walks = Walks::default();
        walks.ask(&outage(0), 0, at(0));
        walks.forget_unwanted(&Outage::default(), at(9));
        walks.forget_unwanted(&outage(0), at(3600));
        assert!(walks.advanced(0, 0.5));
        walks.forget_unwanted(&Outage::default(), at(3601));
        assert!(!walks.advanced(0, 0.6));
    }
}
