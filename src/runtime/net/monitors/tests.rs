//! Tests that use fake monitors to check where calls go when the leader hangs, stops or becomes
//! unreachable.

use std::time::{Duration, Instant};

use tokio::net::{TcpListener, TcpStream};

use super::fake::{FakeCluster, FakeMonitor, Mode};
use super::*;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::SessionId;
use okapifs_protocol::wire::metadata::{Request, Response};

/// Longer than any test may take. No test relies on this timeout expiring.
const LONG: Duration = Duration::from_secs(60);
const QUESTION: Request = Request::CloseSession(SessionId(7));

fn links(cluster: &FakeCluster, monitors: &[&FakeMonitor]) -> MonitorLinks {
    let addresses: Vec<String> = monitors.iter().map(|monitor| monitor.address.clone()).collect();
    MonitorLinks::start(&addresses, cluster.credentials(Role::Client), Incarnation(0)).0
}

/// Returns an address on which no process listens.
fn nobody() -> String {
    let socket = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    socket.local_addr().unwrap().to_string()
}

async fn answered(links: &MonitorLinks) {
    let began = Instant::now();
    let answer = links.ask(&QUESTION, LONG, LONG).await.unwrap();
    assert_eq!(answer, Response::Done);
    assert!(began.elapsed() < LONG / 2, "{:?}", began.elapsed());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_hangs_is_left_as_soon_as_another_is_announced() {
    let cluster = FakeCluster::new(1);
    let mut hung = cluster.monitor(Mode::Hangs);
    let next = cluster.monitor(Mode::Answers);
    hung.announce(1, &hung.address);
    next.announce(1, &hung.address);
    let links = links(&cluster, &[&hung, &next]);
    let at_hung = |target: &Option<Target>| {
        target.as_ref().is_some_and(|target| target.address == hung.address)
    };
    links.target().wait_for(at_hung).await.unwrap();
    let election = async {
        assert_eq!(hung.asked.recv().await, Some(QUESTION));
        next.announce(2, &next.address);
        hung.announce(1, &hung.address);
    };
    tokio::join!(answered(&links), election);
    answered(&links).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_is_not_resent_if_its_monitor_turns_out_to_be_the_leader() {
    let cluster = FakeCluster::new(1);
    let mut leader = cluster.monitor(Mode::Hangs);
    let links = links(&cluster, &[&leader]);
    let question = tokio::spawn(async move { links.ask(&QUESTION, LONG, LONG).await });
    assert_eq!(leader.asked.recv().await, Some(QUESTION));
    leader.announce(1, &leader.address);
    leader.announce(2, &leader.address);
    let again = tokio::time::timeout(Duration::from_millis(300), leader.asked.recv()).await;
    assert!(again.is_err(), "{again:?}");
    question.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forwarded_call_is_not_resent_when_the_leader_is_reached() {
    let cluster = FakeCluster::new(1);
    let (mut passes_on, mut leader) =
        (cluster.monitor(Mode::Hangs), cluster.monitor(Mode::Answers));
    let links = links(&cluster, &[&passes_on]);
    let mut targets = links.target();
    let question = tokio::spawn(async move { links.ask(&QUESTION, LONG, LONG).await });
    assert_eq!(passes_on.asked.recv().await, Some(QUESTION));
    let first = targets.borrow().clone().expect("it was asked");
    passes_on.announce(1, &leader.address);
    let at_leader = |target: &Option<Target>| {
        target.as_ref().is_some_and(|target| target.address == leader.address)
    };
    targets.wait_for(at_leader).await.unwrap();
    let again = tokio::time::timeout(Duration::from_millis(300), leader.asked.recv()).await;
    assert!(again.is_err(), "{again:?}");
    // The forwarding monitor ignores pings too, so its connection is eventually closed.
    first.connection.closed().await;
    assert_eq!(question.await.unwrap().unwrap(), Response::Done);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_first_monitor_reached_redirects_to_the_leader() {
    let cluster = FakeCluster::new(1);
    let first = cluster.monitor(Mode::Refuses);
    let mut leader = cluster.monitor(Mode::Answers);
    first.announce(3, &leader.address);
    let links = links(&cluster, &[&first]);
    answered(&links).await;
    assert_eq!(leader.asked.recv().await, Some(QUESTION));
    assert_eq!(links.incarnation(), Incarnation(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_that_cannot_be_reached_is_asked_through_another_monitor() {
    let cluster = FakeCluster::new(1);
    let (refuses, helps) = (cluster.monitor(Mode::Refuses), cluster.monitor(Mode::Answers));
    refuses.announce(1, &nobody());
    let links = links(&cluster, &[&refuses, &helps]);
    answered(&links).await;
    answered(&links).await;
    helps.stop();
    let failed = links.ask(&QUESTION, LONG, Duration::from_millis(300)).await;
    assert!(matches!(failed, Err(AskError::NoLeader)), "{failed:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_cable_breaks_is_asked_through_another_monitor() {
    let cluster = FakeCluster::new(1);
    let (leader, helps) = (cluster.monitor(Mode::Hangs), cluster.monitor(Mode::Answers));
    leader.announce(1, &leader.address);
    helps.announce(1, &leader.address);
    let links = links(&cluster, &[&leader, &helps]);
    let at_leader = |target: &Option<Target>| {
        target.as_ref().is_some_and(|target| target.address == leader.address)
    };
    links.target().wait_for(at_leader).await.unwrap();
    // No new leader is announced, because the other monitors can still reach this one.
    answered(&links).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_permanent_connection_error_is_returned_without_waiting() {
    let (ours, theirs) = (FakeCluster::new(1), FakeCluster::new(2));
    let other = theirs.monitor(Mode::Answers);
    let links = links(&ours, &[&other]);
    let began = Instant::now();
    let error = links.connected(LONG).await.unwrap_err();
    assert!(!error.may_pass(), "{error}");
    let failed = links.ask(&QUESTION, LONG, LONG).await;
    assert!(matches!(failed, Err(AskError::Unreachable(_))), "{failed:?}");
    assert!(began.elapsed() < LONG / 2);
    // A second address may start to work, so `connected` waits for it. `connected_at_once` does
    // not.
    links.learn(&[nobody()]);
    let (waited, timeout) = (Instant::now(), Duration::from_millis(300));
    links.connected(timeout).await.unwrap_err();
    assert!(waited.elapsed() >= timeout);
    links.connected_at_once(LONG).await.unwrap_err();
    assert!(began.elapsed() < LONG / 2);
}

#[tokio::test]
async fn a_host_that_was_too_busy_to_answer_is_asked_again() {
    let cluster = FakeCluster::new(1);
    let monitor = cluster.monitor(Mode::Answers);
    let busy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = busy.local_addr().unwrap().to_string();
    let links =
        MonitorLinks::start(&[address], cluster.credentials(Role::Client), Incarnation(0)).0;
    let lets_in_the_second = async {
        let (_silent, _) = busy.accept().await.unwrap();
        let (mut client, _) = busy.accept().await.unwrap();
        let mut server = TcpStream::connect(&monitor.address).await.unwrap();
        tokio::io::copy_bidirectional(&mut client, &mut server).await.ok();
    };
    tokio::select! {
        connected = links.connected_at_once(LONG) => connected.unwrap(),
        () = lets_in_the_second => panic!("the client has gone away"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn monitors_that_there_were_not_yet_are_learnt() {
    let cluster = FakeCluster::new(1);
    let (first, mut later) = (cluster.monitor(Mode::Answers), cluster.monitor(Mode::Answers));
    let links = links(&cluster, &[&first]);
    answered(&links).await;
    first.introduce(&[first.address.clone(), later.address.clone()]);
    let connected = || links.0.state.lock().links.values().all(|link| link.connection.is_some());
    while links.0.state.lock().links.len() < 2 || !connected() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let both = [first.address.clone(), later.address.clone()];
    links.reached().wait_for(|reached| *reached == both).await.unwrap();
    first.stop();
    answered(&links).await;
    assert_eq!(later.asked.recv().await, Some(QUESTION));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_monitor_that_was_replaced_is_forgotten_and_a_configured_one_is_not() {
    let cluster = FakeCluster::new(1);
    let leader = cluster.monitor(Mode::Answers);
    let (replaced, configured) = (nobody(), nobody());
    let addresses = [leader.address.clone(), configured.clone()];
    let credentials = cluster.credentials(Role::Client);
    let (links, _told) = MonitorLinks::start(&addresses, credentials, Incarnation(0));
    answered(&links).await;
    links.learn(&[leader.address.clone(), replaced.clone()]);
    let known = |address: &str| links.0.state.lock().links.contains_key(address);
    assert!(known(&replaced));
    let failed = || links.0.state.lock().links[&replaced].failure.is_some();
    while !failed() {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    links.learn(&[]);
    assert!(known(&replaced), "nobody was named");
    links.learn(std::slice::from_ref(&leader.address));
    assert!(!known(&replaced));
    assert!(known(&configured) && known(&leader.address));
    let began = Instant::now();
    // One task for each known monitor, and one that waits for a recovery.
    while links.0.tasks.lock().len() > 3 {
        assert!(began.elapsed() < LONG);
        while links.0.tasks.lock().try_join_next().is_some() {}
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    links.learn(&[leader.address.clone(), replaced.clone()]);
    assert!(known(&replaced), "it may come back");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stale_monitor_list_does_not_make_a_newer_monitor_unreachable() {
    let cluster = FakeCluster::new(1);
    let (first, mut later) = (cluster.monitor(Mode::Answers), cluster.monitor(Mode::Answers));
    let links = links(&cluster, &[&first]);
    answered(&links).await;
    // A lagging monitor sends a shorter list before the newest monitor is connected.
    links.learn(&[first.address.clone(), later.address.clone()]);
    links.learn(std::slice::from_ref(&first.address));
    first.stop();
    answered(&links).await;
    assert_eq!(later.asked.recv().await, Some(QUESTION));
    // A monitor that was forgotten during a connection attempt can be added again.
    let target = links.target().borrow().clone().expect("it was asked");
    let forgotten = nobody();
    assert!(!links.0.connected(&forgotten, &target.connection));
    links.learn(&[later.address.clone(), forgotten.clone()]);
    assert!(links.0.state.lock().links.contains_key(&forgotten));
}
