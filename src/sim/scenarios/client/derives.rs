//! Scenarios of copies whose parity the servers derive.

use std::time::Duration;

use tokio::join;
use tokio::time::{Instant, sleep};

use super::harness::{Client, SERVERS, calm_down, content, soon};
use super::streams::{Link, MIB, OUTGOING};
use crate::cluster::{Cluster, Shape};
use crate::faults::{Fault, Kind};
use crate::run::scenario;
use okapifs_protocol::types::{Ino, Levels};
use okapifs_runtime::sim::marks::DERIVE;
use okapifs_runtime::sim::net::Flaw;
use okapifs_runtime::sim::world;

const SHAPE: Shape = Shape { mounts: 1, ..Shape::SMALL };
/// docs/reference/guarantees.md promises "about 3 s" for a server or a link.
const WAIT_MAX: Duration = Duration::from_secs(3);

#[test]
fn a_copy_sends_its_bytes_once() {
    for (servers, data, parity) in [(3, 2, 1), (2, 1, 1), (4, 2, 2)] {
        scenario(Shape { servers, data, parity, ..SHAPE }, async move |cluster| {
            let share = sent_for_each_byte(cluster, 24).await;
            assert!(share < 1.1, "{data}+{parity}: {share}");
        });
    }
}

#[test]
fn a_copy_sends_its_parity_at_level_6() {
    scenario(Shape { held_level: Some(Levels::OURS.oldest), ..SHAPE }, async |cluster| {
        assert!(sent_for_each_byte(cluster, 12).await >= 1.5);
        assert_eq!(world::get().marks.last(DERIVE[0]), None);
    });
}

stories! { a_failed_derive_blames_no_server:
    links_between_servers_fail,
    a_fetched_shard_is_damaged,
}

#[test]
fn a_server_dies_or_hangs_at_each_step_of_a_derive() {
    for (kind, mark) in
        [Kind::Kill, Kind::Pause].into_iter().flat_map(|it| DERIVE.map(|at| (it, at)))
    {
        for is_source in [false, true] {
            scenario(SHAPE, async move |cluster| {
                calm_down(cluster).await;
                let story = async |client: &Client<'_>| {
                    let fault = async {
                        // The parity server is known once it fetches.
                        let marks = &world::get().marks;
                        let deriver = marks.next(DERIVE[1]).await;
                        if mark != DERIVE[1] {
                            marks.next(mark).await;
                        }
                        let server = SERVERS.into_iter().find(|it| (*it != deriver) == is_source);
                        Fault::new(kind, &[server.unwrap()])
                    };
                    client.copy_beside(fault).await;
                };
                Box::pin(Client::with(cluster, "copier", story)).await;
            });
        }
    }
}

/// Returns how many bytes leave the machine for each byte of a copy, once the servers are connected.
async fn sent_for_each_byte(cluster: &Cluster, mib: u64) -> f64 {
    calm_down(cluster).await;
    let mut share = 0.0;
    let story = async |client: &Client<'_>| {
        let (link, (ino, handle)) = (Link::plug(50, 1), client.create().await);
        let data = content(((20 + mib) * MIB) as usize);
        let (start, rest) = data.split_at(20 << 20);
        client.write(handle, 0, start).await;
        client.fs.fsync(handle).await.unwrap();
        let before = link.carried(OUTGOING);
        client.write(handle, 20 * MIB, rest).await;
        client.fs.fsync(handle).await.unwrap();
        share = (link.carried(OUTGOING) - before) as f64 / (mib * MIB) as f64;
        client.close(ino, handle).await;
        let kill = Fault::new(Kind::Kill, &SERVERS[..1]);
        kill.during(cluster, client.other().check(ino, &data)).await;
    };
    Box::pin(Client::with(cluster, "copier", story)).await;
    share
}

impl Client<'_> {
    /// Copies until a fault has begun, and for some seconds of it. No call may fail or wait long.
    async fn copy_beside(&self, fault: impl Future<Output = Fault>) -> Ino {
        Link::plug(50, 1);
        let ((ino, handle), data) = (self.create().await, content(MIB as usize));
        let (has_struck, mut length) = (std::cell::Cell::new(None::<Instant>), 0);
        let (is_over, ended) = tokio::sync::oneshot::channel();
        let copy = async {
            while has_struck.get().is_none_or(|at| at.elapsed() < Duration::from_secs(2)) {
                let began = Instant::now();
                self.write(handle, length, &data).await;
                assert!(began.elapsed() < WAIT_MAX, "a write has taken {:?}", began.elapsed());
                length += MIB;
            }
            soon(self.fs.fsync(handle)).await.unwrap();
            is_over.send(()).unwrap();
        };
        let strike = async {
            let fault = soon(fault).await;
            has_struck.set(Some(Instant::now()));
            fault.during(self.cluster, ended).await.unwrap();
        };
        join!(copy, strike);
        self.close(ino, handle).await;
        self.other().check(ino, &data.repeat((length / MIB) as usize)).await;
        ino
    }

    async fn stays_wide_despite(&self, fault: Fault) {
        let at_a_fetch = async {
            world::get().marks.next(DERIVE[1]).await;
            fault
        };
        let ino = self.copy_beside(at_a_fetch).await;
        assert!(self.widths(ino).iter().all(|width| *width == (2, 1)), "a server was avoided");
        // The mount pauses its derives.
        sleep(Duration::from_secs(10)).await;
    }
}

async fn links_between_servers_fail(client: &Client<'_>) {
    for kind in [Kind::Cut, Kind::Link(Flaw::LostLargePackets)] {
        client.stays_wide_despite(Fault::new(kind, &SERVERS[..1]).from(&SERVERS[1..])).await;
    }
}

async fn a_fetched_shard_is_damaged(client: &Client<'_>) {
    client.stays_wide_despite(Fault::new(Kind::BadMemory, &SERVERS[..1])).await;
}
