//! A wrapper around a client's link to the monitors, with which a test delays, loses and counts
//! messages. It never changes one or makes one up.

use std::sync::{Arc, OnceLock};

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use crate::client::net::link::Monitors;
use crate::types::Incarnation;
use crate::wire::metadata::{Request, Response};
use crate::wire::mutations::Op;

pub(super) type Filter = fn(&Request) -> bool;

#[derive(Default)]
pub(super) struct Tap {
    link: OnceLock<Arc<dyn Monitors>>,
    /// While this is true, new requests wait.
    pub(super) is_paused: watch::Sender<bool>,
    traps: Mutex<Vec<(Stage, Filter, oneshot::Sender<Held>)>>,
    sent: Mutex<Vec<Request>>,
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
                    let response = self.link().call(request).await;
                    if self.passes(Stage::Reply, request).await {
                        return response;
                    }
                }
            }
        }
        .boxed()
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

pub(super) fn is_commit(request: &Request) -> bool {
    ops(request).any(|op| matches!(op, Op::Commit(_)))
}
