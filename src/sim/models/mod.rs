//! Models of what the manual promises, and the search for an order of calls that satisfies them.
//!
//! A history is linearizable if every call can be given one moment between its beginning and its
//! end, so that the model gives the same answers in that order (Herlihy and Wing, 1990). The search
//! keeps every state that explains the answers so far. When a call ends, it tries the orders of the
//! calls in progress that end with this one (just-in-time linearization; Lowe, 2017). A model may
//! have several outcomes for a call, because unsaved changes may or may not survive their mount.

pub(super) mod directory;
pub(super) mod locks;
pub(super) mod names;
pub(super) mod register;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use super::history::{Fate, Owner, Span, Tick};

/// The search takes quadratic time in the number of states with the same [core](Model::core).
const ALIKE_MAX: usize = 2000;

/// Says what had become of an owner at a tick.
pub(super) type Fates<'a> = &'a dyn Fn(Owner, Tick) -> Fate;

/// A state of the model, and the calls in progress that have taken effect in it.
type State<M> = (M, Vec<usize>);

/// States of which none covers another, by their calls and the hash of their core.
struct States<M>(BTreeMap<(Vec<usize>, u64), Vec<M>>);

pub(super) trait Model: Clone + PartialEq + Debug {
    /// A call together with its answer.
    type Call;

    /// Returns the states after the call. There are none if this state cannot explain its answer.
    fn step(&self, call: &Self::Call, span: Span, fates: Fates<'_>) -> Vec<Self>;

    /// Returns true for a call that can only narrow down what happens next.
    fn is_observation(call: &Self::Call) -> bool;

    /// The part of a state that must be equal in a state that covers it.
    fn core(&self) -> impl Hash;

    /// Returns true if this state explains every future that the other explains.
    fn covers(&self, other: &Self) -> bool;
}

/// Returns the first call that no order explains.
pub(super) fn unexplained<'a, M: Model>(
    initial: M,
    calls: &'a [(Span, M::Call)],
    fates: Fates<'_>,
) -> Option<&'a (Span, M::Call)> {
    let ticks = |(number, (span, _)): (usize, &(Span, _))| {
        [(span.began, false, number), (span.ended, true, number)]
    };
    let mut events = Vec::from_iter(calls.iter().enumerate().flat_map(ticks));
    events.sort_unstable();
    let mut open: Vec<usize> = Vec::new();
    let mut states = States(BTreeMap::new());
    states.keep((initial, Vec::new()));
    for (now, has_ended, number) in events {
        if !has_ended {
            open.push(number);
            continue;
        }
        // An operation that takes effect by now cannot depend on a later loss.
        let fates: Fates<'_> = &|owner, at| fates(owner, at.min(now));
        let mut seen = States(std::mem::take(&mut states.0));
        let mut left = seen.to_vec();
        while let Some((state, mut done)) = left.pop() {
            if let Ok(at) = done.binary_search(&number) {
                done.remove(at);
                states.keep((state, done));
                continue;
            }
            let step = |&next: &usize| (next, state.step(&calls[next].1, calls[next].0, fates));
            let mut steps =
                Vec::from_iter(open.iter().filter(|call| !done.contains(call)).map(step));
            // An observation that fits this state as it is gains nothing by coming later.
            let fits = |(next, after): &(usize, Vec<M>)| {
                M::is_observation(&calls[*next].1) && after.contains(&state)
            };
            if let Some(at) = steps.iter().position(fits) {
                steps = vec![(steps[at].0, vec![state])];
            }
            for (next, after) in steps {
                let mut done = done.clone();
                done.insert(done.partition_point(|call| *call < next), next);
                left.extend(after.into_iter().filter_map(|state| seen.keep((state, done.clone()))));
            }
        }
        if states.0.is_empty() {
            return Some(&calls[number]);
        }
        open.retain(|call| *call != number);
    }
    None
}

impl<M: Model> States<M> {
    /// Adds a state and returns it, unless a known state covers it. Drops the states that it
    /// covers.
    fn keep(&mut self, (new, done): State<M>) -> Option<State<M>> {
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(new.core());
        let alike = self.0.entry((done.clone(), hash)).or_default();
        if alike.iter().any(|old| old.covers(&new)) {
            return None;
        }
        alike.retain(|old| !new.covers(old));
        assert!(alike.len() < ALIKE_MAX, "the model has too many states like {new:?}");
        alike.push(new.clone());
        Some((new, done))
    }

    fn to_vec(&self) -> Vec<State<M>> {
        let all =
            self.0.iter().flat_map(|((done, _), alike)| alike.iter().map(move |one| (one, done)));
        all.map(|(state, done)| (state.clone(), done.clone())).collect()
    }
}

/// Builds histories for the tests of the models.
#[cfg(test)]
pub(super) fn span(pid: i32, session: u64, began: Tick, ended: Tick) -> Span {
    let by = Owner { pid, session: okapifs_protocol::types::SessionId(session) };
    Span { began, ended, first: by, by, follows_loss: false }
}
