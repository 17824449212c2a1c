//! Makes a CSI call on a Unix socket.

use std::path::Path;

use prost::Message;
use tonic::transport::Endpoint;
use tonic::{Request, Status};
use tonic_prost::ProstCodec;

/// `method` is a service and a call, such as `Controller/CreateVolume`. `Claims` is our own
/// service.
pub(crate) async fn call<A: Message + Default + 'static>(
    socket: &Path,
    method: &str,
    request: impl Message + 'static,
) -> Result<A, Status> {
    let absent = |error: tonic::transport::Error| {
        Status::unavailable(format!(
            "the OkapiFS driver on the controller's node does not answer ({error}): check the okapifs-node pods and the Secret okapifs"
        ))
    };
    let endpoint = Endpoint::from_shared(format!("unix://{}", socket.display())).map_err(absent)?;
    let mut client = tonic::client::Grpc::new(endpoint.connect().await.map_err(absent)?);
    client.ready().await.map_err(absent)?;
    let package = if method.starts_with("Claims/") { "okapifs" } else { "csi" };
    let path = format!("/{package}.v1.{method}").parse().expect("method names are valid paths");
    Ok(client.unary(Request::new(request), path, ProstCodec::default()).await?.into_inner())
}
