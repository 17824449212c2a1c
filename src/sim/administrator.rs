//! The administrator who changes classes and removes members during the faults. Each command is
//! repeated until it succeeds.

use anyhow::ensure;

use super::checker::Checker;
use super::checks::eventually;
use super::cluster::Cluster;
use crate::monitor::namespace::query;
use crate::monitor::namespace::records::MonitorState;
use crate::tools::admin::duties;
use crate::tools::admin::fleet::Fleet;
use crate::tools::admin::machines::{self, Intent};
use crate::types::{ServerChanges, ServerDuty, StorageClass, VolumeChanges};
use crate::wire::admin::Request;

/// Gives a class to these servers, and then to all volumes.
pub(super) async fn set_class(cluster: &Cluster, servers: &[String], class: StorageClass) {
    let (admin, class) = (&cluster.admin, Some(class));
    eventually(Checker::Liveness, async || {
        for name in servers {
            let changes = ServerChanges { class, ..ServerChanges::default() };
            admin.have_done(&Request::SetServer { name: name.clone(), changes }).await?;
        }
        // A volume that a program creates meanwhile may inherit the old class.
        while let Some(volume) =
            cluster.newest(query::volume_entries)?.iter().find(|one| Some(one.class) != class)
        {
            let changes = VolumeChanges { class, ..VolumeChanges::default() };
            let directory = volume.id.directory();
            admin.have_done(&Request::SetVolume { directory, changes }).await?;
        }
        Ok(())
    })
    .await;
}

/// Drains a server, removes it once it is empty, and switches its machine off.
pub(super) async fn remove_server(cluster: &Cluster, name: &str) {
    let admin = &cluster.admin;
    cluster.host(name).state.lock().is_leaving = true;
    eventually(Checker::Liveness, async || {
        let chosen = machines::to_change(&Fleet::of(admin).await?, name, Intent::Drain)?;
        duties::assign(admin, name, chosen.get(), ServerDuty::Drain).await.map(drop)
    })
    .await;
    eventually(Checker::Liveness, async || {
        // The reply to an earlier attempt may have been lost.
        if cluster.newest(query::servers)?.iter().any(|(_, server)| server.name == name) {
            admin.have_done(&Request::RemoveServer { name: name.to_owned() }).await?;
        }
        Ok(())
    })
    .await;
    cluster.host(name).begin_outage();
}

/// Removes a monitor, waits until it has left the group, and switches its machine off.
pub(super) async fn remove_monitor(cluster: &Cluster, name: &str) {
    cluster.host(name).state.lock().is_leaving = true;
    let request = Request::RemoveMonitor { name: name.to_owned(), once_replaced: false };
    eventually(Checker::Liveness, async || cluster.admin.have_done(&request).await).await;
    eventually(Checker::Liveness, async || {
        let monitors = cluster.newest(query::monitors)?;
        let has_left =
            monitors.iter().any(|(_, it)| it.name == name && it.state == MonitorState::Gone);
        ensure!(has_left, "{name} is still a member");
        Ok(())
    })
    .await;
    cluster.host(name).begin_outage();
}
