//! Registers the driver with the kubelet, which calls every socket in its `plugins_registry`.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use tokio::net::TcpListener;

use super::routes::{Router, unary};
use super::{Driver, NAME};
use crate::calls;
use okapifs_runtime::system::files::remove_if_exists;

/// The kubelet sends this socket's percent-encoded path as the HTTP/2 authority, and `h2` rejects a
/// host with a percent sign. The `@` turns the directories into user information, which may have
/// one.
pub(super) const SOCKET: &str = "plugins_registry/csi@okapifs.sock";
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
pub(super) async fn serve(
    socket: &Path,
    ready_port: Option<u16>,
    driver: &Arc<Driver>,
) -> anyhow::Result<()> {
    loop {
        let routes = routes().with_state(Arc::clone(driver));
        tokio::select! {
            served = axum::serve(calls::listen(socket)?, routes) => return Ok(served?),
            failed = show_readiness(ready_port, driver) => return failed,
            () = driver.rejected.notified() => remove_if_exists(socket)?,
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Accepts the connections of the readiness probe once the driver is registered. The probe cannot
/// be a command, because the driver has left its container's namespaces.
async fn show_readiness(port: Option<u16>, driver: &Driver) -> anyhow::Result<()> {
    let Some(port) = port else { return std::future::pending().await };
    driver.registered.notified().await;
    let listener = TcpListener::bind(("127.0.0.1", port)).await.with_context(|| {
        format!("cannot listen on port {port}: change --ready-port and the probe in the manifest")
    })?;
    Ok(axum::serve(listener, axum::Router::new()).await?)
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
        driver.registered.notify_one();
        Ok(())
    });
    Router::new()
        .route("/pluginregistration.Registration/GetInfo", info)
        .route("/pluginregistration.Registration/NotifyRegistrationStatus", notify)
}
