//! Registers the driver with the kubelet, which calls every socket in its `plugins_registry`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;

use super::routes::{Router, unary};
use super::{Driver, NAME};
use crate::containers::calls::{self, Error};
use crate::env::system::files::{SECRET, remove_if_exists, write_atomic};

/// The kubelet sends this socket's percent-encoded path as the HTTP/2 authority, and `h2` rejects a
/// host with a percent sign. The `@` turns the directories into user information, which may have
/// one.
pub(super) const SOCKET: &str = "plugins_registry/csi@okapifs.sock";
/// This file exists on the node while the driver is registered.
const REGISTERED: &str = "/run/okapifs-csi/registered";
const RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Clone, PartialEq, prost::Message)]
struct PluginInfo {
    #[prost(string, tag = "1")]
    kind: String,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    endpoint: String,
    #[prost(string, repeated, tag = "4")]
    supported_versions: Vec<String>,
}

#[derive(Clone, PartialEq, prost::Message)]
struct RegistrationStatus {
    #[prost(bool, tag = "1")]
    plugin_registered: bool,
    #[prost(string, tag = "2")]
    error: String,
}

/// Serves the kubelet. It does not repeat a registration that has failed, for example because the
/// API server was unreachable, so the socket is then created again.
pub(super) async fn serve(socket: &Path, driver: &Arc<Driver>) -> anyhow::Result<()> {
    loop {
        remove_if_exists(REGISTERED.as_ref())?;
        let routes = routes().with_state(Arc::clone(driver));
        tokio::select! {
            served = axum::serve(calls::listen(socket)?, routes) => return Ok(served?),
            () = driver.rejected.notified() => remove_if_exists(socket)?,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Fails unless the driver is registered. This runs in the driver's pod, which sees the node's
/// init.
pub(crate) fn check_ready() -> anyhow::Result<()> {
    ensure!(
        Path::new(&format!("/proc/1/root{REGISTERED}")).exists(),
        "the kubelet has not registered the driver: see this pod's log, and check --kubelet-dir"
    );
    Ok(())
}

fn routes() -> Router {
    let info = unary(|driver, ()| {
        Ok(PluginInfo {
            kind: "CSIPlugin".to_owned(),
            name: NAME.to_owned(),
            endpoint: driver.node_socket.display().to_string(),
            supported_versions: vec!["1.0.0".to_owned()],
        })
    });
    let notify = unary(|driver, status: RegistrationStatus| {
        if !status.plugin_registered {
            log::error!("the kubelet has rejected the driver, which tries again: {}", status.error);
            driver.rejected.notify_one();
            return Ok(());
        }
        log::info!("the kubelet has registered the driver");
        let marked = write_atomic(REGISTERED.as_ref(), b"", SECRET);
        Ok(marked.map_err(|error| Error::Unavailable(error.to_string()))?)
    });
    Router::new()
        .route("/pluginregistration.Registration/GetInfo", info)
        .route("/pluginregistration.Registration/NotifyRegistrationStatus", notify)
}
