//! The administrator who changes volumes and removes members during the faults. Each command is
//! repeated until it succeeds.

use anyhow::ensure;

use super::checker::Checker;
use super::checks::eventually;
use super::cluster::Cluster;
use okapifs_monitor::namespace::query;
use okapifs_monitor::namespace::records::MonitorState;
use okapifs_protocol::types::{
    ServerChanges, ServerDuty, ServerState, StorageClass, VolumeChanges, VolumeEntry,
};
use okapifs_protocol::wire::admin::Request;
use okapifs_tools::admin::duties;
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::machines::{self, Intent};

/// Gives a class to these servers, and then to all volumes.
pub(super) async fn set_class(cluster: &Cluster, servers: &[String], class: StorageClass) {
    let (admin, class) = (&cluster.admin, Some(class));
    eventually(Checker::Liveness, async || {
        for name in servers {
            let changes = ServerChanges { class, ..ServerChanges::default() };
            admin.have_done(&Request::SetServer { name: name.clone(), changes }).await?;
        }
        Ok(())
    })
    .await;
    let changes = VolumeChanges { class, ..VolumeChanges::default() };
    change_volumes(cluster, changes, |volume| Some(volume.class) != class).await;
}

pub(super) async fn set_parity(cluster: &Cluster, parity: u8) {
    let changes = VolumeChanges { parity: Some(parity), ..VolumeChanges::default() };
    change_volumes(cluster, changes, |volume| volume.width.parity != parity).await;
}

async fn change_volumes(
    cluster: &Cluster,
    changes: VolumeChanges,
    differs: impl Fn(&VolumeEntry) -> bool,
) {
    eventually(Checker::Liveness, async || {
        // A volume that a program creates meanwhile may inherit the old setting.
        while let Some(volume) = cluster.newest(query::volume_entries)?.into_iter().find(&differs) {
            let directory = volume.id.directory();
            cluster.admin.have_done(&Request::SetVolume { directory, changes }).await?;
        }
        Ok(())
    })
    .await;
}

/// Lets the servers delete again that may have found their identity files unreadable
/// (docs/reference/storage.md, "When a server stops deleting data").
pub(super) async fn allow_deleting(cluster: &Cluster) {
    for host in cluster.of_role("server").filter(|host| host.state.lock().has_started_with_errors) {
        let name = &host.machine.name;
        eventually(Checker::Liveness, async || {
            let status = cluster.admin.status().await?;
            for server in status.servers.iter().filter(|server| server.name == *name) {
                let is_listed = !cluster.admin.losses(&[]).await?.unsure.contains(name);
                ensure!(is_listed && server.state == ServerState::Up, "{:?}", status.reasons);
                cluster.admin.have_done(&Request::AllowDeleting { name: name.clone() }).await?;
            }
            Ok(())
        })
        .await;
    }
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
