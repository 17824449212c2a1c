//! Registers the driver with the kubelet, which calls every socket in its `plugins_registry`.

use super::NAME;
use super::routes::{Router, unary};

/// The kubelet sends this socket's percent-encoded path as the HTTP/2 authority, and `h2` rejects a
/// host with a percent sign. The `@` turns the directories into user information, which may have one.
pub(super) const SOCKET: &str = "plugins_registry/csi@okapifs.sock";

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

pub(super) fn routes() -> Router {
    let info = unary(|driver, ()| {
        Ok(PluginInfo {
            kind: "CSIPlugin".to_owned(),
            name: NAME.to_owned(),
            endpoint: driver.node_socket.display().to_string(),
            supported_versions: vec!["1.0.0".to_owned()],
        })
    });
    let notify = unary(|_, status: RegistrationStatus| {
        match status.plugin_registered {
            true => log::info!("the kubelet has registered the driver"),
            false => log::error!("the kubelet has rejected the driver: {}", status.error),
        }
        Ok(())
    });
    Router::new()
        .route("/pluginregistration.Registration/GetInfo", info)
        .route("/pluginregistration.Registration/NotifyRegistrationStatus", notify)
}
