//! Queues for exclusive grants, which keep writers from starving each other or a reader.
//!
//! Suppose that two hosts write to one file. The host that returns the grant wants it back for its
//! next write, and finds it free, because the other host is still waiting for the first to drop its
//! cached pages. A host never has to wait for its own pages, so the first would win every time.
//! That is useful for a while: many writes in a row are faster than moving the grant for each one.
//! But sessions that have waited for [`WAIT_MAX`] go next, in the order in which they asked.
//!
//! A request keeps its place until it is granted. Only one request per file is in the log at a
//! time, because all others would be refused there. Silent sessions are passed over, because a dead
//! one would keep the file until it is evicted.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use okapifs_protocol::types::{Ino, SessionId};

/// How long later requests may overtake the first.
const WAIT_MAX: Duration = Duration::from_millis(500);

#[derive(Default)]
pub(crate) struct GrantQueues {
    next: u64,
    queues: HashMap<Ino, Queue>,
}

/// One request's place in a file's queue.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Place {
    pub(crate) ino: Ino,
    pub(crate) session: SessionId,
    number: u64,
    since: Duration,
}

#[derive(Default)]
struct Queue {
    /// Reads come first, and then the oldest request.
    waiting: VecDeque<Place>,
    in_log: Option<Place>,
}

impl GrantQueues {
    pub(crate) fn join(&mut self, ino: Ino, session: SessionId, now: Duration) -> Place {
        self.next += 1;
        let place = Place { ino, session, number: self.next, since: now };
        self.queues.entry(ino).or_default().waiting.push_back(place);
        place
    }

    /// Puts a read before all requests, so that it gets its lease when the present holder releases
    /// the grant. Writers cannot starve, because reads join only while there is a holder.
    pub(crate) fn join_as_reader(&mut self, ino: Ino, session: SessionId) -> Place {
        self.next += 1;
        let place = Place { ino, session, number: self.next, since: Duration::ZERO };
        self.queues.entry(ino).or_default().waiting.push_front(place);
        place
    }

    /// Returns true if no other request has to go first.
    pub(crate) fn may_go(
        &self,
        place: Place,
        now: Duration,
        is_silent: impl Fn(SessionId) -> bool,
    ) -> bool {
        let Some(queue) = self.queues.get(&place.ino) else { return true };
        let first = || queue.waiting.iter().find(|other| !is_silent(other.session));
        queue.in_log.is_none_or(|other| other == place)
            && !is_silent(place.session)
            && first().is_none_or(|first| *first == place || now < first.since + WAIT_MAX)
    }

    /// Records that this request is put into the log. The others wait until [`Self::left_log`].
    pub(crate) fn enters_log(&mut self, place: Place) {
        self.queues.entry(place.ino).or_default().in_log = Some(place);
    }

    /// Records that this request is not in the log. Returns true if it was.
    pub(crate) fn left_log(&mut self, place: Place) -> bool {
        let queue = self.queues.get_mut(&place.ino);
        queue.is_some_and(|queue| queue.in_log.take_if(|other| *other == place).is_some())
    }

    /// Removes a request that was granted or given up. Returns true if others are waiting.
    pub(crate) fn leave(&mut self, place: Place) -> bool {
        self.left_log(place);
        let Some(queue) = self.queues.get_mut(&place.ino) else { return false };
        queue.waiting.retain(|other| *other != place);
        let others = !queue.waiting.is_empty();
        if !others {
            self.queues.remove(&place.ino);
        }
        others
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Ino = Ino(7);
    const LATER: Duration = WAIT_MAX;

    fn three() -> (GrantQueues, [Place; 3]) {
        let mut queues = GrantQueues::default();
        let places = [1, 2, 3].map(|id| queues.join(FILE, SessionId(id), Duration::ZERO));
        (queues, places)
    }

    #[test]
    fn a_request_that_has_waited_long_goes_next() {
        let (mut queues, places) = three();
        let going =
            |queues: &GrantQueues, now| places.map(|one| queues.may_go(one, now, |_| false));
        assert_eq!(going(&queues, Duration::ZERO), [true; 3]);
        assert_eq!(going(&queues, LATER), [true, false, false]);
        let elsewhere = queues.join(Ino(8), SessionId(2), LATER);
        assert!(queues.may_go(elsewhere, LATER, |_| false));
        assert!(queues.leave(places[0]));
        assert_eq!(going(&queues, LATER)[1..], [true, false]);
        assert!(queues.leave(places[1]));
        assert!(!queues.leave(places[2]) && !queues.leave(elsewhere));
        assert!(queues.queues.is_empty());
    }

    #[test]
    fn only_one_request_is_in_the_log_and_it_keeps_its_place() {
        let (mut queues, [first, second, _]) = three();
        queues.enters_log(second);
        assert!(!queues.may_go(first, LATER, |_| false));
        assert!(!queues.left_log(first) && queues.left_log(second));
        queues.enters_log(first);
        queues.leave(first);
        assert!(queues.may_go(second, LATER, |_| false));
    }

    #[test]
    fn a_silent_session_is_passed_over() {
        let (queues, places) = three();
        let going = places.map(|one| queues.may_go(one, LATER, |id| id == SessionId(1)));
        assert_eq!(going, [false, true, false]);
    }
}
