//! A wrapper around a client's link to the monitors, with which a test delays, loses and counts
//! messages. It never changes one or makes one up.

use std::cmp::Reverse;
use std::ops::Range;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use okapifs_client::net::link::Monitors;
use okapifs_protocol::types::Incarnation;
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_protocol::wire::mutations::Op;

/// The shortest round trip on the simulated network.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(2);

pub(super) type Filter = fn(&Request) -> bool;

#[derive(Default)]
pub(super) struct Tap {
    link: OnceLock<Arc<dyn Monitors>>,
    /// While this is true, new requests wait.
    pub(super) is_paused: watch::Sender<bool>,
    traps: Mutex<Vec<(Stage, Filter, oneshot::Sender<Held>)>>,
    sent: Mutex<Vec<Request>>,
    /// When each request that a program may wait for was sent and answered.
    answered: Mutex<Vec<Range<Instant>>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    /// The monitors have not seen the request yet.
    Request,
    /// The monitors have answered, and the client has not seen the reply yet.
    Reply,
}

/// A call that waits until this is dropped.
pub(super) struct Held {
    pub(super) request: Request,
    lose: oneshot::Sender<()>,
}

impl Held {
    /// Loses the message. The request is sent again, as after a broken connection.
    pub(super) fn lose(self) {
        self.lose.send(()).expect("the call waits");
    }
}

impl Tap {
    pub(super) fn wrap(self: &Arc<Self>, link: Arc<dyn Monitors>) -> Arc<dyn Monitors> {
        self.link.get_or_init(|| link);
        Arc::clone(self) as _
    }

    /// The link itself, for requests that the client must not notice.
    pub(super) fn link(&self) -> &dyn Monitors {
        &**self.link.get().expect("the client has a tap")
    }

    /// Holds the next matching call. The trap is set at once, before the future is polled.
    pub(super) fn hold(&self, stage: Stage, filter: Filter) -> BoxFuture<'static, Held> {
        let (catch, caught) = oneshot::channel();
        self.traps.lock().push((stage, filter, catch));
        caught.map(|held| held.expect("the tap is alive")).boxed()
    }

    /// Counts the matching requests that were sent so far.
    pub(super) fn count(&self, filter: impl Fn(&Request) -> bool) -> usize {
        self.sent.lock().iter().filter(|request| filter(request)).count()
    }

    /// Counts the round trips in series that a call has waited for, by going back from its end.
    /// Local work takes no simulated time, so a wait that no reply explains was one for servers.
    pub(super) fn round_trips_since(&self, began: Instant) -> usize {
        let (answered, mut until, mut count) = (self.answered.lock(), Instant::now(), 0);
        while until >= began + ROUND_TRIP_MIN {
            let earlier = answered.iter().filter(|trip| trip.end <= until);
            until = match earlier.max_by_key(|trip| (trip.end, Reverse(trip.start))) {
                Some(trip) if until < trip.end + ROUND_TRIP_MIN => trip.start,
                Some(trip) => trip.end,
                None => began,
            };
            count += 1;
        }
        count
    }

    /// Waits if a trap catches the call. Returns false if the message is lost.
    async fn passes(&self, stage: Stage, request: &Request) -> bool {
        let (lose, is_lost) = oneshot::channel();
        let matches = |(at, filter, _): &mut (Stage, Filter, _)| *at == stage && filter(request);
        let Some((.., catch)) = self.traps.lock().extract_if(.., matches).next() else {
            return true;
        };
        drop(catch.send(Held { request: request.clone(), lose }));
        is_lost.await.is_err()
    }
}

impl Monitors for Tap {
    fn call<'a>(&'a self, request: &'a Request) -> BoxFuture<'a, Response> {
        async move {
            loop {
                drop(self.is_paused.subscribe().wait_for(|is_paused| !is_paused).await);
                if self.passes(Stage::Request, request).await {
                    self.sent.lock().push(request.clone());
                    let (sent, response) = (Instant::now(), self.link().call(request).await);
                    if !is_background(request) {
                        self.answered.lock().push(sent..Instant::now());
                    }
                    if self.passes(Stage::Reply, request).await {
                        return response;
                    }
                }
            }
        }
        .boxed()
    }

    fn await_copy(&self) -> BoxFuture<'_, ()> {
        self.link().await_copy()
    }

    fn level(&self) -> u32 {
        self.link().level()
    }

    fn incarnation(&self) -> Incarnation {
        self.link().incarnation()
    }

    fn set_muted(&self, is_muted: bool) {
        self.link().set_muted(is_muted);
    }
}

/// Returns the mutations in a request.
pub(super) fn ops(request: &Request) -> impl Iterator<Item = &Op> {
    let mutations = match request {
        Request::Mutate { mutations, .. } | Request::Chain { mutations, .. } => &mutations[..],
        _ => &[],
    };
    mutations.iter().map(|mutation| &mutation.op)
}

fn is_background(request: &Request) -> bool {
    matches!(request, Request::TimedRenew { .. } | Request::Unpin { .. })
        || matches!(ops(request).next(), Some(Op::Release { .. }))
}

pub(super) fn is_chain(request: &Request) -> bool {
    matches!(request, Request::Chain { .. })
}

pub(super) fn is_commit(request: &Request) -> bool {
    ops(request).any(|op| matches!(op, Op::Commit(_)))
}
