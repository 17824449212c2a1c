//! A partial failure that lasts for two minutes, and the checks that run before it is healed.
//!
//! A process on a dead disk or behind a firewall still sends heartbeats, so `status` is no witness
//! here. The cluster gets a minute to notice the fault. Its reports are then compared with the
//! [`truth`] about the simulated disks and links, and a [`visitor`] tests each answer of
//! `safe-to-stop`. After the healing, all warnings must go away by themselves.

mod draw;
mod truth;
mod visitor;

use std::time::Duration;

use anyhow::ensure;
use futures::future::join;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};

use self::visitor::Visitor;
use super::administrator;
use super::checker::Checker;
use super::checks::eventually;
use super::cluster::Cluster;
use super::faults::{Fault, Kind};
use okapifs_monitor::namespace::query;
use okapifs_protocol::types::{ServerState, StripeRecord};
use okapifs_protocol::wire::admin::PARKED;
use okapifs_runtime::sim::marks::LEADS;
use okapifs_runtime::sim::net::Flaw;
use okapifs_runtime::sim::{DiskErrors, world};
use okapifs_tools::admin::losses::Verdict;

/// The programs store some data first.
const WARM_UP: Duration = Duration::from_secs(8);
/// The time for noticing the fault, for an election, and for catching up.
const NOTICE: Duration = Duration::from_secs(60);
const DURATION: Duration = Duration::from_secs(120);
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Lasting {
    pub(super) fault: Fault,
    pub(super) moment: Moment,
}

/// The state of the cluster when the fault strikes.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) enum Moment {
    Ordinary,
    /// The servers have restarted this long ago, and scan their disks.
    Scan {
        after_ms: u64,
    },
    /// Another server has died this long ago. It returns only after the healing.
    Rebuild {
        dead: String,
        after_ms: u64,
    },
    /// The leader restarts.
    Election,
    /// The monitor returns, and has missed more than a megabyte of changes.
    Backlog,
}

impl Lasting {
    pub(super) async fn run(&self, cluster: &Cluster) {
        let visitor = Visitor(cluster);
        visitor.store_files().await;
        sleep(WARM_UP).await;
        let usual = cluster.admin.status().await.expect("nothing has failed yet").reasons;

        let fault = &self.fault.resolved(cluster, "");
        let other = |kind| Fault { kind, ..fault.clone() };
        // Each level of nesting multiplies the size of a future that is not boxed.
        let failure = Box::pin(fault.during(cluster, Box::pin(self.check(cluster, fault))));
        match &self.moment {
            Moment::Ordinary | Moment::Election => failure.await,
            Moment::Scan { after_ms } => {
                let scan = async { sleep(Duration::from_millis(*after_ms)).await };
                other(Kind::SlowScan).during(cluster, scan).await;
                failure.await;
            }
            Moment::Rebuild { dead, after_ms } => {
                let rebuild = async {
                    sleep(Duration::from_millis(*after_ms)).await;
                    failure.await;
                    wait_until_readable(cluster).await;
                    visitor.read(&format!("only {dead} is still down")).await;
                };
                Fault::new(Kind::Kill, &[dead]).during(cluster, rebuild).await;
            }
            Moment::Backlog => {
                other(Kind::Kill).during(cluster, visitor.store_attributes()).await;
                failure.await;
            }
        }

        administrator::allow_deleting(cluster).await;
        eventually(Checker::Liveness, async || {
            let reasons = cluster.admin.status().await?.reasons;
            // A mount whose writes wait can be evicted, and its conflicts stay parked.
            let is_expected = |why: &String| usual.contains(why) || why.contains(PARKED);
            ensure!(reasons.iter().all(is_expected), "status says {reasons:?}");
            Ok(())
        })
        .await;
        visitor.read("the fault is healed").await;
    }

    async fn check(&self, cluster: &Cluster, fault: &Fault) {
        let (since, stripes) = (Instant::now(), cluster.stripes());
        join(sleep(NOTICE), self.check_progress(cluster, fault)).await;
        let watch = async {
            while since.elapsed() < DURATION {
                truth::check_status(cluster).await;
                sleep(CHECK_INTERVAL).await;
            }
        };
        // Stopping machines can cause rebuilds, so this comes first.
        if self.moment == Moment::Ordinary
            && matches!(fault.kind, Kind::SlowFlush(_) | Kind::Link(Flaw::BlockedPort))
        {
            check_no_rebuild(cluster, &stripes).await;
        }
        join(watch, self.stop_machines(cluster, since + DURATION)).await;
    }

    /// Checks that the monitors get their work done in the first minute.
    async fn check_progress(&self, cluster: &Cluster, fault: &Fault) {
        match self.moment {
            Moment::Election => {
                cluster.leader().restart().await;
                if timeout(NOTICE, world::get().marks.next(LEADS)).await.is_err() {
                    Checker::Liveness.fail(format_args!("no leader after {NOTICE:?} of {fault}"));
                }
            }
            Moment::Backlog => {
                let missed = cluster.newest(query::op_seq).expect("it is in memory");
                sleep(NOTICE).await;
                let state = cluster.host(&fault.machines[0]).state.lock();
                if query::op_seq(&*state.store).expect("it is in memory") < missed {
                    Checker::Liveness.fail(format_args!(
                        "the monitor has not caught up after {NOTICE:?} of {fault}"
                    ));
                }
            }
            // A hung monitor falls behind only if something changes.
            _ if fault.kind == Kind::StalledLog => {
                Visitor(cluster).write("only one monitor hangs").await;
            }
            _ => {}
        }
    }

    /// Stops each machine in turn if `safe-to-stop` allows it, and uses the cluster without it.
    async fn stop_machines(&self, cluster: &Cluster, until: Instant) {
        // The cluster cannot know which calls will fail, or which mounts reach a server.
        let is_erratic = matches!(self.fault.kind, Kind::Eio(DiskErrors::OneIn(_)))
            || !self.fault.peers.is_empty();
        let domains = cluster.shape.domains().into_iter();
        for servers in domains.take_while(|_| Instant::now() < until) {
            sleep(CHECK_INTERVAL).await;
            let before = cluster.stripes();
            let verdict = Verdict::of(&cluster.admin, &servers).await;
            log::info!("safe-to-stop: {verdict:?}");
            let Ok(Verdict { is_safe: true, sentence: answer, .. }) = verdict else { continue };
            truth::check_readable_without(cluster, &servers, before);
            let visit = async {
                if !is_erratic {
                    let promise = format!("safe-to-stop has said \"{answer}\"");
                    Visitor(cluster).read(&promise).await;
                    Visitor(cluster).write(&promise).await;
                }
            };
            let stop = Fault { machines: servers, ..Fault::new(Kind::Kill, &[]) };
            stop.during(cluster, visit).await;
        }
    }
}

/// Checks that no server is down, and that no shard of these stripes has left a main server.
async fn check_no_rebuild(cluster: &Cluster, before: &[StripeRecord]) {
    let Ok(status) = cluster.admin.status().await else { return };
    let after = cluster.stripes();
    for server in &status.servers {
        let holds = |stripe: &StripeRecord| stripe.shards.iter().any(|it| it.server == server.id);
        let has_left = |old: &StripeRecord| {
            holds(old) && after.iter().any(|new| new.id == old.id && !holds(new))
        };
        if server.state == ServerState::Down || (!server.is_fast() && before.iter().any(has_left)) {
            Checker::Redundancy.fail(format_args!(
                "{} was given up, although its disk works: {:?}",
                server.name, status.reasons
            ));
        }
    }
}

async fn wait_until_readable(cluster: &Cluster) {
    eventually(Checker::Liveness, async || {
        let unreadable = cluster.admin.losses(&[]).await?.unreadable;
        ensure!(unreadable == 0, "{unreadable} stripes count as lost, although no byte is damaged");
        Ok(())
    })
    .await;
}
