//! Models of what the manual promises, and the search for an order of calls that satisfies them.
//!
//! A history is linearizable if every call can be given one moment between its beginning and its
//! end, so that the model gives the same answers in that order (Herlihy and Wing, 1990). The search
//! keeps every state that explains the answers so far. When a call ends, it tries the orders of the
//! calls in progress that end with this one (just-in-time linearization; Lowe, 2017). A model may
//! have several outcomes for a call, because unsaved changes may or may not survive their mount.

pub(super) mod names;
pub(super) mod register;

use std::fmt::Debug;

use super::history::{Fate, Owner, Span, Tick};

/// The search takes quadratic time in the number of states.
const STATES_MAX: usize = 2000;

/// Says what had become of an owner at a tick.
pub(super) type Fates<'a> = &'a dyn Fn(Owner, Tick) -> Fate;

/// A state of the model, and the calls in progress that have taken effect in it.
type State<M> = (M, Vec<usize>);

pub(super) trait Model: Clone + PartialEq + Debug {
    /// A call together with its answer.
    type Call;

    /// Returns the states after the call. There are none if this state cannot explain its answer.
    fn step(&self, call: &Self::Call, span: Span, fates: Fates<'_>) -> Vec<Self>;

    /// Returns true for a call that can only narrow down what happens next.
    fn is_observation(call: &Self::Call) -> bool;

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
    let mut states: Vec<State<M>> = vec![(initial, Vec::new())];
    for (now, has_ended, number) in events {
        if !has_ended {
            open.push(number);
            continue;
        }
        // Whatever takes effect by now cannot depend on a later loss.
        let fates: Fates<'_> = &|owner, at| fates(owner, at.min(now));
        let mut seen = std::mem::take(&mut states);
        let mut left = seen.clone();
        while let Some((state, mut done)) = left.pop() {
            if let Ok(at) = done.binary_search(&number) {
                done.remove(at);
                keep(&mut states, (state, done));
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
                left.extend(
                    after.into_iter().filter_map(|state| keep(&mut seen, (state, done.clone()))),
                );
            }
        }
        if states.is_empty() {
            return Some(&calls[number]);
        }
        open.retain(|call| *call != number);
    }
    None
}

/// Adds a state and returns it, unless a known state covers it. Drops the states that it covers.
fn keep<M: Model>(known: &mut Vec<State<M>>, new: State<M>) -> Option<State<M>> {
    let covers = |one: &State<M>, other: &State<M>| one.1 == other.1 && one.0.covers(&other.0);
    if known.iter().any(|old| covers(old, &new)) {
        return None;
    }
    known.retain(|old| !covers(&new, old));
    assert!(known.len() < STATES_MAX, "the model has too many states, such as {:?}", &known[..3]);
    known.push(new.clone());
    Some(new)
}

/// Builds histories for the tests of the models.
#[cfg(test)]
fn span(pid: i32, session: u64, began: Tick, ended: Tick) -> Span {
    let by = Owner { pid, session: crate::types::SessionId(session) };
    Span { began, ended, first: by, by }
}
