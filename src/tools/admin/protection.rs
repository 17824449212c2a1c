//! Votes to lift the protection of a volume.
//!
//! No administrator's certificate can lift it. The vote is signed with a monitor's own key, which
//! only root on that monitor's machine can read.

use std::time::Duration;

use anyhow::{Context, bail};

use super::Admin;
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::{MonitorRole, VolumeId};
use okapifs_protocol::wire::peers::{Request, Response};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::net::rpc::Connection;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of attempts to send a vote while the leader keeps changing.
const ATTEMPTS: u32 = 5;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Casts the vote of the monitor with these credentials. Repeating a vote is harmless.
pub async fn vote(admin: &Admin, monitor: &Credentials, volume: VolumeId) -> anyhow::Result<()> {
    for _ in 0..ATTEMPTS {
        let monitors = admin.status().await?.monitors;
        if let Some(leader) = monitors.iter().find(|one| one.role == MonitorRole::Leader) {
            let address = &leader.address;
            let answer = send(admin, monitor, address, volume).await.with_context(|| {
                format!("the monitor at {address} did not accept the vote; run the command again")
            })?;
            match answer {
                Response::Done => return Ok(()),
                Response::Refused(why) | Response::Unable(why) => bail!(why),
                Response::Removed { .. } => bail!(
                    "{} was removed from the cluster: run this on a machine that `okapifs monitor list` shows",
                    monitor.identity().name
                ),
                _ => {}
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
    bail!("the monitors have no stable leader: check `okapifs status`, and run the command again")
}

async fn send(
    admin: &Admin,
    monitor: &Credentials,
    address: &str,
    volume: VolumeId,
) -> anyhow::Result<Response> {
    let opened =
        Connection::open(address, monitor, Role::Monitor, admin.incarnation(), CALL_TIMEOUT);
    let (connection, _notices) = opened.await?;
    let request = encode(&Request::LiftProtection { volume });
    let (answer, _) = connection.call(request, Vec::new(), CALL_TIMEOUT).await?;
    Ok(decode(&answer)?)
}
