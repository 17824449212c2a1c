//! Computers that lend their disks go offline and come back.

use std::collections::BTreeSet;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::sync::Arc;

use anyhow::ensure;
use futures::future::join_all;
use tokio::sync::watch;

use super::workload::longest_wait;
use super::{MIB, assert_stays, wait_for_status};
use crate::checker::Checker;
use crate::checks::{eventually, run_check};
use crate::cluster::{Cluster, Shape};
use crate::files::Files;
use crate::run::scenario;
use okapifs_config::node_dir::make_dir;
use okapifs_config::{ConfigFile, ServerFile};
use okapifs_node::run_server;
use okapifs_protocol::crypto::{Issued, NewKey};
use okapifs_protocol::types::{Errno, ServerState, StorageClass, VolumeChanges};
use okapifs_protocol::wire::admin::{Request, Status};
use okapifs_protocol::wire::metadata;
use okapifs_runtime::net::credentials;
use okapifs_runtime::sim::process::{Machine, Process};
use okapifs_runtime::sim::world;
use okapifs_server as server;
use okapifs_tools::admin::losses::Verdict;

const LENDERS: u8 = 5;

/// A computer with a lent server.
struct Lender {
    machine: Arc<Machine>,
    home: PathBuf,
}

impl Lender {
    async fn enroll(cluster: &Cluster, number: u8) -> anyhow::Result<Self> {
        let machine = Machine::new(&format!("pc-{number}"), Ipv4Addr::new(10, 0, 1, number).into());
        let (home, key) = (cluster.dir.of(&machine.name), NewKey::generate()?);
        let request = metadata::Request::EnrollLent { request: key.request()? };
        let metadata::Response::Enrolled(enrolled) = cluster.admin.call(&request).await? else {
            panic!("the monitors sent another reply");
        };
        let issued = Issued { cert_pem: enrolled.certificate, key_pem: key.key_pem() };
        make_dir(&home, 0o700).and_then(|()| make_dir(&home.join("tls"), 0o700))?;
        credentials::save(&home.join("tls"), &enrolled.authority, &issued)?;
        let (id, listen) = (cluster.admin.status().await?.cluster, format!("{}:7010", machine.ip));
        ServerFile::new(id, listen, enrolled.name, enrolled.monitors).save(&home)?;
        Ok(Self { machine, home })
    }

    /// Runs the server until `shutdown` becomes true.
    async fn serve(&self, shutdown: watch::Receiver<bool>) {
        let (process, file) = (Process::new(&self.machine), ServerFile::load(&self.home).unwrap());
        let config = run_server::config(&self.home, &file).unwrap();
        let config = server::Config { says_goodbye: true, sharers: Arc::new(|| 1), ..config };
        process.spawn(server::run(config, |_, _| {}, shutdown)).await.unwrap().unwrap();
        process.kill();
    }

    fn files(&self, prefix: &str) -> Vec<PathBuf> {
        let all = self.machine.disk(&self.home).files();
        all.iter()
            .filter(|path| path.starts_with(prefix))
            .map(|path| self.home.join(path))
            .collect()
    }
}

/// Runs `script` while all lent servers are up, and then shuts them down.
async fn while_online(cluster: &Cluster, lenders: &[Lender], script: impl Future<Output = ()>) {
    let (end, shutdown) = watch::channel(false);
    tokio::join!(join_all(lenders.iter().map(|one| one.serve(shutdown.clone()))), async {
        wait_for_status(cluster, "all lent servers are up", |status| {
            let lent = status.servers.iter().filter(|one| one.is_lent());
            lent.filter(|one| one.state == ServerState::Up).count() == lenders.len()
        })
        .await;
        script.await;
        end.send_replace(true);
    });
}

#[test]
fn all_lenders_leave_at_once_and_come_back() {
    scenario(Shape { monitors: 3, servers: 4, mounts: 3, ..Shape::SMALL }, async |cluster| {
        let (admin, writer, reader) =
            (&cluster.admin, Files::on(cluster, 1), Files::on(cluster, 3));
        let mut lenders = Vec::new();
        for number in 1..=LENDERS {
            lenders.push(Lender::enroll(cluster, number).await.unwrap());
        }
        let shards = || BTreeSet::from_iter(lenders.iter().flat_map(|one| one.files("shards/")));
        let links = Vec::from_iter(lenders.iter().flat_map(|lender| {
            let (ip, hosts) = (lender.machine.ip, cluster.hosts.iter());
            hosts.flat_map(move |host| [(ip, host.machine.ip), (host.machine.ip, ip)])
        }));
        let mut shards_of_removed = BTreeSet::new();
        let fill_volume = async {
            let directory = writer.mkdir("lent").await.unwrap();
            let (data, parity, class) = (Some(4), Some(4), Some(StorageClass::LENT));
            let changes = VolumeChanges { data, parity, class, ..Default::default() };
            admin.have_done(&Request::CreateVolume { directory, changes }).await.unwrap();
            admin.have_done(&Request::SetHistory { directory, days: 0 }).await.unwrap();
            writer.write_tree("lent/tree").await;
            let shards_of_tree = shards();
            writer.fill("lent/removed", MIB).await;
            shards_of_removed = &shards() - &shards_of_tree;
            assert!(!shards_of_removed.is_empty());
        };
        longest_wait(cluster, "other volume", async {
            while_online(cluster, &lenders, fill_volume).await;
            links.iter().for_each(|&(from, to)| world::get().network.lock().cut(from, to));
            writer.write_tree("while they leave").await;
        })
        .await;
        assert_eq!(admin.outlook(&[]).await.unwrap().away.len(), lenders.len());

        assert_eq!(reader.read("lent/tree/7").await, Err(Errno::Away));
        let stopped = ["server-4".to_owned()];
        let Verdict { is_safe, sentence: why, .. } = Verdict::of(admin, &stopped).await.unwrap();
        assert!(is_safe, "{why}");
        writer.unlink("lent/removed").await.unwrap();
        // A write leaves out a lender that is slow at that moment, which is rightly reported.
        let is_calm = |status: &Status| {
            status.rebuild.is_none()
                && status.reasons.iter().all(|why| why.contains("written with too little parity"))
        };
        // Longer than the 15 s after which a silent server is rebuilt.
        assert_stays(cluster, 17, is_calm).await;

        links.iter().for_each(|&(from, to)| world::get().network.lock().mend(from, to));
        while_online(cluster, &lenders, async {
            reader.assert_tree("lent/tree").await;
            reader.assert_tree("while they leave").await;
            eventually(Checker::Leaks, async || {
                ensure!(
                    shards().is_disjoint(&shards_of_removed),
                    "the removed file still has shards"
                );
                Ok(())
            })
            .await;
            run_check(cluster, true).await.unwrap();
        })
        .await;
        assert!(lenders.iter().all(|one| one.files("backup/metadata").is_empty()));
    });
}
