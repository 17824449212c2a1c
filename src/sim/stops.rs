//! A plan in which an operator stops machines whenever the cluster allows it.
//!
//! The cluster first gets a [`Weakness`] that does not disturb programs. The operator then asks about
//! several sets of machines, with `server maintenance` or `safe-to-stop`. After each yes the machines
//! lose power, and the mounts must go on reading and writing.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use super::checker::Checker;
use super::checks::eventually;
use super::choices::pick;
use super::cluster::{Cluster, Shape};
use super::faults::{Fault, Kind};
use super::files::{Files, content};
use super::past::{or_fail, while_tight};
use okapifs_protocol::types::{Errno, ServerDuty};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;
use okapifs_runtime::sim::net::Flaw;
use okapifs_runtime::sim::run::now;
use okapifs_tools::admin::duties;
use okapifs_tools::admin::losses::Verdict;

const FILE_BYTES: [usize; 3] = [3000, 70_000, 1 << 20];
/// docs/reference/guarantees.md promises "about 3 s" for each of a leader and a server.
const BOUND: Duration = Duration::from_secs(8);
/// The time in which the cluster notices a weakness, or that a machine is gone or back.
const NOTICE: Duration = Duration::from_secs(20);

/// Machines are named by their numbers. Each has a server, and the first ones have a monitor.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Stops {
    weakness: Weakness,
    questions: Vec<Question>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
enum Weakness {
    None,
    Off(u16),
    TightMonitor(u16),
    /// Neither machine can connect to the other.
    BlockedPorts(u16, u16),
    /// The machines without a monitor can connect only to the first monitor.
    BlockedFollowers,
}

/// The operator asks for the maintenance of some machines, one after the other, and then whether
/// others can stop too.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Question {
    maintenance: Vec<u16>,
    others: Vec<u16>,
}

impl Stops {
    pub(super) fn shape(random: &SeededRandom) -> Shape {
        let (monitors, servers, data, parity) =
            pick(random, &[(3, 3, 2, 1), (3, 5, 2, 2), (3, 5, 2, 2), (5, 5, 2, 2)]);
        Shape { monitors, servers, data, parity, shares_addresses: true, ..Shape::SMALL }
    }

    pub(super) fn new(random: &SeededRandom, shape: Shape) -> Self {
        let number = |count: u16| 1 + random.below(count.into()) as u16;
        let one = number(shape.monitors);
        // The first monitor leads at first, and notices by itself whom it cannot reach.
        let blocked = Weakness::BlockedPorts(pick(random, &[1, 2, 2, 2]), 3);
        let weaknesses = [
            Weakness::None,
            Weakness::Off(one),
            Weakness::TightMonitor(one),
            blocked,
            Weakness::BlockedFollowers,
        ];
        let machine = |_| number(pick(random, &[shape.monitors, shape.servers]));
        let some = || Vec::from_iter((0..random.below(3)).map(machine));
        let questions = (0..5).map(|_| Question { maintenance: some(), others: some() }).collect();
        Self { weakness: pick(random, &weaknesses), questions }
    }

    pub(super) async fn run(&self, cluster: &Cluster) {
        for bytes in FILE_BYTES {
            let name = format!("stored-{bytes}");
            let stored = Files::on(cluster, 1).write_synced(&name, &content(&name, bytes)).await;
            or_fail("writing", stored.map_err(anyhow::Error::from));
        }
        let operate = Box::pin(async {
            for question in &self.questions {
                sleep(NOTICE).await;
                question.ask(cluster).await;
            }
        });
        match self.weakness {
            Weakness::None => operate.await,
            Weakness::Off(machine) => power_cut(cluster, &[machine]).during(cluster, operate).await,
            Weakness::TightMonitor(machine) => {
                while_tight(cluster, &format!("monitor-{machine}"), operate).await;
            }
            Weakness::BlockedFollowers => {
                let Shape { monitors, servers, .. } = cluster.shape;
                let machines = (2..=monitors).map(server).collect();
                // A fault without peers would block all others. A machine never blocks itself.
                let peers = (monitors + 1..=servers).chain([2]).map(server).collect();
                let blocked = Fault { kind: Kind::Link(Flaw::BlockedPort), machines, peers };
                blocked.during(cluster, operate).await;
            }
            Weakness::BlockedPorts(one, other) => {
                let blocked = |to: u16, from: u16| {
                    Fault::new(Kind::Link(Flaw::BlockedPort), &[&server(to)]).from(&[&server(from)])
                };
                let (there, back) = (blocked(one, other), blocked(other, one));
                there.during(cluster, Box::pin(back.during(cluster, operate))).await;
            }
        }
    }
}

impl Question {
    async fn ask(&self, cluster: &Cluster) {
        let (admin, mut stopped) = (&cluster.admin, Vec::new());
        for &machine in &self.maintenance {
            let names = [server(machine)];
            let granted = duties::assign(admin, &names[0], &names, ServerDuty::Maintenance).await;
            log::info!("the maintenance of {names:?}: {:?}", granted.as_ref().err());
            stopped.extend(granted.is_ok().then_some(machine));
        }
        let others = Vec::from_iter(self.others.iter().copied().map(server));
        if !others.is_empty() {
            let verdict = Verdict::of(admin, &others).await;
            log::info!("safe-to-stop: {verdict:?}");
            stopped
                .extend(self.others.iter().filter(|_| verdict.as_ref().is_ok_and(|it| it.is_safe)));
        }
        if !stopped.is_empty() {
            let fault = power_cut(cluster, &stopped);
            let keep_working = async {
                let end = Instant::now() + NOTICE;
                while Instant::now() < end {
                    let outcome = timeout(BOUND, work(cluster)).await;
                    if outcome != Ok(Ok(())) {
                        Checker::Latency
                            .fail(format_args!("{fault} was allowed, but gives {outcome:?}"));
                    }
                    sleep(NOTICE / 4).await;
                }
            };
            fault.during(cluster, Box::pin(keep_working)).await;
        }
        let names = Vec::from_iter(self.maintenance.iter().copied().map(server));
        let end = async || duties::end(admin, &names, ServerDuty::Maintenance).await.map(drop);
        eventually(Checker::Liveness, end).await;
    }
}

fn server(machine: u16) -> String {
    format!("server-{machine}")
}

fn power_cut(cluster: &Cluster, machines: &[u16]) -> Fault {
    let is_hit = |name: &String| {
        machines.iter().any(|it| *name == server(*it) || *name == format!("monitor-{it}"))
    };
    let machines = cluster.shape.machines().into_iter().filter(is_hit).collect();
    Fault { machines, ..Fault::new(Kind::PowerCut, &[]) }
}

/// Writes a new file on one mount, and reads it and the stored files on the other.
async fn work(cluster: &Cluster) -> Result<(), Errno> {
    let new = (format!("written-{}", now()), FILE_BYTES[1]);
    Files::on(cluster, 1).write_synced(&new.0, &content(&new.0, new.1)).await?;
    for (name, bytes) in FILE_BYTES.map(|it| (format!("stored-{it}"), it)).into_iter().chain([new])
    {
        if Files::on(cluster, 2).read(&name).await? != content(&name, bytes) {
            Checker::Content.fail(format_args!("{name} has wrong bytes"));
        }
    }
    Ok(())
}
