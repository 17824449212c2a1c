//! The wide cluster: stripes of 8+3 on 400 mock servers in 100 failure domains.
//!
//! Almost every stripe has its own set of servers here, and all servers list their shards to a new
//! leader. Four servers show neither effect.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use okapifs_protocol::types::Width;
use parking_lot::Mutex;
use serde_json::Value;

use super::degraded::{assess, wait_until_down};
use super::monitors::election;
use crate::bench::Bench;
use crate::cluster::Cluster;
use crate::common::client::monitors;
use crate::fill::{Filler, Shard};
use crate::mocks::Mock;
use crate::report::Growth;

pub(super) const SERVERS: usize = 400;
const SERVERS_PER_DOMAIN: usize = 4;
const WIDTH: Width = Width { data: 8, parity: 3 };

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    start_monitors(&mut bench.cluster)?;
    let (root, runtime) = (bench.cluster.root(), tokio::runtime::Runtime::new()?);
    let mocks = Vec::from_iter((0..SERVERS).map(|at| mock(&bench.cluster, at)));
    for mock in &mocks {
        runtime.spawn(Arc::clone(mock).answer_pings());
        runtime.spawn(Arc::clone(mock).run(monitors(&root)?));
    }
    let registered = bench.cluster.wait_for_status("all mocks have registered", |status| {
        Ok(status["servers"].as_array().is_some_and(|servers| servers.len() == SERVERS))
    });
    let trouble = || mocks.iter().find_map(|mock| mock.trouble.lock().clone()).unwrap_or_default();
    registered.with_context(trouble)?;

    let by_address = BTreeMap::from_iter(mocks.iter().map(|mock| (&mock.address, mock)));
    let deliver = |shard: Shard<'_>| {
        let mock = by_address.get(&shard.server.address).context("a server is not a mock")?;
        mock.shards.lock().push((shard.id, shard.hash));
        Ok(())
    };
    runtime.block_on(async {
        let mut filler = Filler::open(&root, WIDTH, &deliver).await?;
        filler.add_files(bench.stripes).await?;
        filler.close().await
    })?;

    election(bench, "wide: election")?;
    assess(bench, "wide, healthy", "server-1", Growth::Constant);
    let situations =
        [("wide, one domain down", Growth::Constant), ("wide, two down", Growth::Unchecked)];
    for (domain, (situation, growth)) in situations.into_iter().enumerate() {
        let first = domain * SERVERS_PER_DOMAIN;
        let stopped = first..first + SERVERS_PER_DOMAIN;
        mocks[stopped.clone()]
            .iter()
            .for_each(|mock| mock.is_stopped.store(true, Ordering::Relaxed));
        stopped.into_iter().try_for_each(|at| wait_until_down(bench, &name(at)))?;
        assess(bench, situation, "server-1", growth);
    }
    Ok(())
}

/// Creates the cluster with the certificates of all servers, and starts three monitors.
fn start_monitors(cluster: &mut Cluster) -> anyhow::Result<()> {
    let Width { data, parity } = WIDTH;
    let shape = format!("--servers {SERVERS} --data {data} --parity {parity}");
    cluster.run(&format!("okapifs init cluster --no-start --listen 127.0.0.1:7001 {shape}"))?;
    for directory in ["run", "logs"] {
        fs::create_dir_all(cluster.root().join(directory))?;
    }
    cluster.start_all("monitor-")?;
    for _ in 0..2 {
        cluster.run("okapifs monitor add cluster --force")?;
        cluster.start_all("monitor-")?;
    }
    // An agent would keep this list up to date.
    let status = cluster.status()?;
    let all = status["monitors"].as_array().into_iter().flatten();
    let addresses = Value::from_iter(all.map(|monitor| monitor["address"].clone()));
    Ok(fs::write(cluster.root().join("client/okapifs.toml"), format!("monitors = {addresses}"))?)
}

fn name(at: usize) -> String {
    format!("server-{}", at + 1)
}

fn mock(cluster: &Cluster, at: usize) -> Arc<Mock> {
    let (domain, disk) = (at / SERVERS_PER_DOMAIN, at % SERVERS_PER_DOMAIN);
    Arc::new(Mock {
        address: format!("127.0.1.{domain}:{}", 9000 + disk),
        domain: format!("domain-{domain}"),
        home: cluster.root().join(name(at)),
        shards: Mutex::default(),
        is_stopped: AtomicBool::new(false),
        trouble: Mutex::default(),
    })
}
