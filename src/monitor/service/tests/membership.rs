//! Tests of how monitors form a group and are replaced, and of which monitors are refused.

use super::cluster::Host;
use super::*;
use crate::namespace::query;
use crate::service::group::peers::profile;
use okapifs_protocol::types::{Levels, MonitorRole};
use okapifs_protocol::wire::peers;

impl Monitors {
    /// Sends an administrative request to the leader.
    async fn administer(&self, request: admin::Request) -> Result<admin::Response, Refusal> {
        loop {
            let leader = self.leader_among(&self.live()).await;
            let admin = self.peer(leader, Role::Client, "admin").await;
            match admin.call(&Request::Admin(request.clone())).await {
                Response::Admin(answer) => return Ok(answer),
                Response::Refused(Refusal::NoLeader) => sleep(Duration::from_millis(50)).await,
                Response::Refused(refusal) => return Err(refusal),
                other => panic!("{other:?}"),
            }
        }
    }

    async fn members(&self) -> Vec<admin::MonitorStatus> {
        match self.administer(admin::Request::Status { node: String::new() }).await {
            Ok(admin::Response::Status(status)) => status.monitors,
            other => panic!("{other:?}"),
        }
    }

    pub(super) async fn remove(&self, name: &str, once_replaced: bool) -> Result<(), Refusal> {
        let name = name.to_owned();
        self.administer(admin::Request::RemoveMonitor { name, once_replaced }).await.map(drop)
    }

    /// Waits until `status` shows exactly these voters and learners.
    async fn wait_for(&self, voters: &[&str], learners: &[&str]) {
        let since = Instant::now();
        loop {
            let members = self.members().await;
            let named = |learns: bool| {
                let of = |one: &&admin::MonitorStatus| (one.role == MonitorRole::Learner) == learns;
                Vec::from_iter(members.iter().filter(of).map(|one| one.name.as_str()))
            };
            if named(false) == voters && named(true) == learners {
                return;
            }
            assert!(since.elapsed() < LONG, "expected {voters:?} {learners:?}: {members:?}");
            sleep(Duration::from_millis(500)).await;
        }
    }

    async fn add(&mut self) {
        self.running.push(self.launch(self.running.len()).await);
    }
}

/// Starts a monitor with this configuration on that host, and returns why it exits.
pub(super) async fn refusal(host: &Host, config: Config) -> String {
    let config = Config { dir: host.dir.clone(), listen: host.address(0).to_string(), ..config };
    match host.start(config).await {
        Ok(running) => running.exited().await.unwrap_err(),
        Err(why) => why,
    }
}

#[test]
fn monitors_form_a_group_move_and_are_replaced() {
    simulate(async || {
        let mut monitors = Monitors::start(1).await;
        monitors.wait_for(&["m0"], &[]).await;
        monitors.write(0).await;
        monitors.add().await;
        monitors.wait_for(&["m0"], &["m1"]).await;
        monitors.add().await;
        monitors.wait_for(&["m0", "m1", "m2"], &[]).await;
        monitors.write(1).await;

        // The founder comes back at another address.
        monitors.running[0].stop().await;
        monitors.wait_for(&["m0", "m1", "m2"], &[]).await;
        monitors.restart(0).await;
        while monitors.members().await[0].address != monitors.running[0].address.to_string() {
            sleep(Duration::from_millis(500)).await;
        }

        // One is lost for good, and replaced.
        monitors.running[1].stop().await;
        monitors.write(2).await;
        monitors.remove("m1", true).await.unwrap();
        monitors.add().await;
        monitors.wait_for(&["m0", "m2", "m3"], &[]).await;
        let group = monitors.running[monitors.settle().await].monitor.consensus.group();
        assert_eq!(
            group.voters,
            [[0, 2, 3].map(|at| monitors.running[at].monitor.member.id).into()]
        );
        assert_eq!(group.learners, [].into());
        let why = refusal(&monitors.cluster.hosts[1], monitors.cluster.config(1)).await;
        assert!(why.contains("m1 was removed"), "{why}");
        monitors.running[0].stop().await;
        monitors.write(3).await;

        // All of them restart, each at a new address.
        for at in [2, 3] {
            monitors.running[at].stop().await;
        }
        for at in [3, 2, 0] {
            monitors.restart(at).await;
        }
        monitors.wait_for(&["m0", "m2", "m3"], &[]).await;
        assert_eq!(monitors.written().await, [0, 1, 2, 3]);
    });
}

#[test]
fn the_founder_is_the_first_member_however_early_others_ask_to_join() {
    simulate(async || {
        for _ in 0..5 {
            let cluster = Cluster::new();
            let (host, credentials) = (&cluster.hosts[0], cluster.credentials(Role::Monitor, "m1"));
            let (address, any) = (host.address(7001).to_string(), Incarnation(0));
            let profile = profile(cluster.hosts[1].address(7001), None, 0, Program::this());
            let request = encode(&peers::Request::Join(profile.unwrap()));
            let joining = async {
                loop {
                    let opened = Connection::open(&address, &credentials, Role::Monitor, any, LONG);
                    let Ok((connection, _)) = opened.await else { continue };
                    while let Ok(answer) = connection.call(request.clone(), Vec::new(), LONG).await
                    {
                        if let peers::Response::Joined { id, .. } = decode(&answer.0).unwrap() {
                            return id;
                        }
                    }
                }
            };
            // A slow disk makes founding take longer than connecting.
            host.machine.hardware.lock().disk_delay_ms = 20;
            let config = Config { listen: address.clone(), ..cluster.config(0) };
            let (founder, id) = tokio::join!(host.start(config), joining);
            let members = query::monitors(&*host.store).unwrap().into_iter();
            assert_eq!(Vec::from_iter(members.map(|(id, _)| id)), [MonitorId(1), id]);
            founder.unwrap().stop().await;
        }
    });
}

#[test]
fn callers_use_the_clusters_level_and_monitors_below_it_are_refused() {
    simulate(async || {
        let Levels { oldest, newest } = Levels::OURS;
        let cluster = Cluster::new();
        let held = |at| Config { hold_level: Some(oldest), ..cluster.config(at) };
        let connect = async |at: &Running| Peer::connect(&cluster, at, Role::Client, "a").await;
        let monitor = cluster.hosts[0].start(held(0)).await.unwrap();
        assert_eq!(connect(&monitor).await.connection.level(), oldest);
        monitor.stop().await;

        let monitor = cluster.start().await;
        loop {
            let Peer { connection, .. } = connect(&monitor).await;
            if connection.level() == newest {
                break;
            }
            timeout(LONG, connection.closed()).await.expect("it is closed when the level rises");
        }

        let why = refusal(&cluster.hosts[1], held(1)).await;
        assert!(why.ends_with(&format!("is at level {newest} already: upgrade it")), "{why}");
        monitor.stop().await;
        let why = refusal(&cluster.hosts[0], held(0)).await;
        assert!(why.contains("comes too late"), "{why}");
    });
}

#[test]
fn a_monitor_that_was_copied_or_wiped_or_reuses_a_name_is_refused() {
    simulate(async || {
        let monitors = Monitors::start(2).await;
        monitors.wait_for(&["m0"], &["m1"]).await;
        let (cluster, hosts) = (&monitors.cluster, &monitors.cluster.hosts);
        for (original, copy) in [(1, &hosts[2]), (0, &hosts[3])] {
            copy.copy_from(&hosts[original]);
            let why = refusal(copy, cluster.config(original)).await;
            assert!(why.contains("runs already"), "{why}");
        }

        monitors.running[1].stop().await;
        let why = refusal(&hosts[4], cluster.config(1)).await;
        assert!(why.contains("are gone") && why.contains("okapifs monitor replace m1"), "{why}");
        let why = refusal(&hosts[4], Config { id: None, ..cluster.config(1) }).await;
        assert!(why.contains("m1 is a member already"), "{why}");

        monitors.remove("m0", false).await.unwrap();
        let why = monitors.remove("m1", false).await.unwrap_err().to_string();
        assert!(why.contains("m1 is the only monitor"), "{why}");
        let why = monitors.remove("m9", false).await.unwrap_err().to_string();
        assert!(why.contains("no monitor is called m9"), "{why}");
    });
}

#[test]
fn the_only_vote_does_not_go_to_a_monitor_that_has_just_died() {
    simulate(async || {
        let mut monitors = Monitors::start(2).await;
        monitors.wait_for(&["m0"], &["m1"]).await;
        monitors.running[1].stop().await;
        monitors.remove("m0", false).await.unwrap();
        // By then the leader knows that it is dead.
        sleep(Duration::from_secs(4)).await;
        monitors.wait_for(&["m0"], &["m1"]).await;
        monitors.restart(1).await;
        monitors.leader_among(&[1]).await;
        monitors.wait_for(&["m1"], &[]).await;
    });
}
