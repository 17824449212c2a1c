//! Merges the first machine's servers into one failure domain once a single-machine cluster has
//! grown.
//!
//! `okapifs up` makes each server its own failure domain, so that one machine can demonstrate a
//! multi-machine cluster and accept writes although no other machine could store a copy. After
//! other machines join, a stripe could still have all its shards on the first machine. So that
//! machine's janitor waits until enough other machines have joined, and then has the servers
//! restarted one at a time as a single domain. Data then moves as it does after any change of
//! failure domains.

use std::time::{Duration, Instant};

use anyhow::bail;

use super::listen::Target;
use super::new_server;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{ConfigFile, ServerFile};
use okapifs_protocol::types::ServerState;
use okapifs_protocol::wire::admin::Status;
use okapifs_runtime::system::node;
use okapifs_runtime::task;
use okapifs_tools::admin::Admin;
use okapifs_tools::admin::agent_link::AgentLink;
use okapifs_tools::admin::fleet::Fleet;

/// How often to check whether other machines have joined.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// How long a server may take to exit, and again to come back up.
const RESTART_TIMEOUT: Duration = Duration::from_secs(60);

/// Waits until the domains can be merged, merges them, and returns.
pub(crate) async fn unite_in_time(dir: NodeDir) {
    loop {
        match unite(&dir).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => log::warn!("the servers here still count as several machines: {error:#}"),
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Merges the domains if possible. Returns true if nothing is left to do.
async fn unite(dir: &NodeDir) -> anyhow::Result<bool> {
    if Target::of_node(dir).is_none() {
        return Ok(true);
    }
    let admin = Admin::of_node(dir).await?;
    let (status, here) = (admin.status().await?, new_server::there(dir)?);
    let apart = apart(&status, &here);
    if apart.is_empty() {
        return Ok(true);
    }
    if !may_be_one(&status, &here) {
        return Ok(false);
    }
    let domain = match new_server::common_domain(dir)? {
        Some(domain) => domain,
        None => new_server::free_domain(&Fleet::of(&admin).await?, &node()?.host),
    };
    for name in apart {
        if !may_restart(dir, &admin, &here).await? {
            return Ok(false);
        }
        restart_in(dir, &admin, &name, &domain).await?;
    }
    log::info!("the servers of this machine are one failure domain, {domain}");
    Ok(true)
}

/// Returns the servers of this machine that the monitors know as domains of their own. They keep
/// the order of `here`, because a merge that has paused continues with the first server's domain.
fn apart(status: &Status, here: &[String]) -> Vec<String> {
    let is_apart = |name: &&String| {
        status.servers.iter().any(|one| one.name == **name && one.domain == **name)
    };
    here.iter().filter(is_apart).cloned().collect()
}

/// Returns true if the cluster can spare a server of this machine now.
async fn may_restart(dir: &NodeDir, admin: &Admin, here: &[String]) -> anyhow::Result<bool> {
    let main = new_server::there_of(dir, new_server::Kind::Main)?;
    // A new leader shows a dead server as up at first, so the status counts only after the reports.
    Ok(leaves_room(admin, &main).await? && may_be_one(&admin.status().await?, here))
}

/// Returns true if other machines have servers, and there is no problem that a restart could make
/// worse.
fn may_be_one(status: &Status, here: &[String]) -> bool {
    let is_up = status.servers.iter().all(|one| one.state == ServerState::Up);
    let has_others = status.servers.iter().any(|one| !here.contains(&one.name));
    is_up && has_others && status.stripes.at_risk == 0
}

/// Returns true if all servers that are up have reported to the leader, and every writable volume
/// would stay writable with only one server on this machine.
async fn leaves_room(admin: &Admin, here: &[String]) -> anyhow::Result<bool> {
    let (now, then) =
        (admin.losses(&[]).await?, admin.losses(here.get(1..).unwrap_or_default()).await?);
    Ok(then.unsure.is_empty()
        && then.volumes_waiting == now.volumes_waiting
        && then.volumes_full == now.volumes_full)
}

/// Restarts a server in a new domain. Returns once it is back and no stripe is at risk.
async fn restart_in(dir: &NodeDir, admin: &Admin, name: &str, domain: &str) -> anyhow::Result<()> {
    let home = dir.of(name);
    ServerFile::update(&home, |file| file.domain = domain.to_owned())?;
    if let Some(process) = dir.process(name) {
        task::blocking(move || process.stop(RESTART_TIMEOUT)).await??;
    }
    if let Some(agent) = AgentLink::connect(dir).await? {
        agent.refresh().await?;
    }
    let since = Instant::now();
    loop {
        let status = admin.status().await?;
        let mut servers = status.servers.iter().filter(|one| one.state == ServerState::Up);
        let is_back = servers.any(|one| one.name == name && one.domain == domain);
        if is_back && status.stripes.at_risk == 0 {
            return Ok(());
        }
        if since.elapsed() > RESTART_TIMEOUT {
            bail!(
                "{name} was restarted, but the cluster is not healthy again yet; see `okapifs status`"
            );
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}
