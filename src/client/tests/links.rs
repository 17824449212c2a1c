//! Tests of the monitor link during a change of leader: it attaches first, and then resends the
//! unanswered requests.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use crate::net::link::Monitors;
use crate::net::monitors::MonitorLink;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{Ino, SessionId};
use okapifs_protocol::wire::metadata::{Attach, Request, Response};
use okapifs_runtime::net::monitors::fake::{FakeCluster, Mode};

const LONG: Duration = Duration::from_secs(60);
const SESSION: SessionId = SessionId(7);

fn unpin() -> Request {
    Request::Unpin { session: SESSION, pins: vec![(Ino(5), 1)] }
}

fn parts() -> Vec<Attach> {
    let part = |ino, more| Attach { session: SESSION, pins: vec![(Ino(ino), 1)], more };
    vec![part(1, true), part(2, true), part(3, true)]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_attaches_to_a_new_leader_before_its_calls_are_resent() {
    let cluster = FakeCluster::new(1);
    let mut hung = cluster.monitor(Mode::Hangs);
    let mut next = cluster.monitor(Mode::Answers);
    hung.announce(1, &hung.address);
    let addresses = [hung.address.clone()];
    let credentials = cluster.credentials(Role::Client);
    let (link, _notices) = MonitorLink::connect(&addresses, credentials, LONG).await.unwrap();
    let asking = Arc::clone(&link);
    let asked = tokio::spawn(async move { asking.call(&unpin()).await });
    assert_eq!(hung.asked.recv().await, Some(unpin()));
    link.attach_with(Box::new(|| std::future::ready(parts()).boxed()));
    hung.announce(2, &next.address);
    for part in parts() {
        assert_eq!(next.asked.recv().await, Some(Request::Attach(part)));
    }
    // An attachment ends with the session's answer, and this monitor does not know it: another is
    // tried, which is this one again.
    assert_eq!(next.asked.recv().await, Some(Request::Attach(parts().remove(0))));
    assert!(!asked.is_finished());
    asked.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_under_way_are_asked_again_at_once_when_the_leader_changes() {
    let cluster = FakeCluster::new(1);
    let mut hung = cluster.monitor(Mode::Hangs);
    let mut next = cluster.monitor(Mode::Answers);
    hung.announce(1, &hung.address);
    let addresses = [hung.address.clone()];
    let credentials = cluster.credentials(Role::Client);
    let (link, _notices) = MonitorLink::connect(&addresses, credentials, LONG).await.unwrap();
    let asking = Arc::clone(&link);
    let asked = tokio::spawn(async move { asking.call(&unpin()).await });
    assert_eq!(hung.asked.recv().await, Some(unpin()));
    hung.announce(2, &next.address);
    assert_eq!(next.asked.recv().await, Some(unpin()));
    assert_eq!(asked.await.unwrap(), Response::Done);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitors_are_not_flooded_while_there_is_no_leader() {
    let cluster = FakeCluster::new(1);
    let mut monitors = [cluster.monitor(Mode::Refuses), cluster.monitor(Mode::Refuses)];
    let addresses = [monitors[0].address.clone(), monitors[1].address.clone()];
    let credentials = cluster.credentials(Role::Client);
    let (link, _notices) = MonitorLink::connect(&addresses, credentials, LONG).await.unwrap();
    link.attach_with(Box::new(|| std::future::ready(parts()).boxed()));
    let call = unpin();
    tokio::time::timeout(Duration::from_secs(1), link.call(&call)).await.unwrap_err();
    let mut asked = 0;
    for monitor in &mut monitors {
        while monitor.asked.try_recv().is_ok() {
            asked += 1;
        }
    }
    assert!((2..60).contains(&asked), "{asked}");
}
