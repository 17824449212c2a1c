//! Maps gRPC calls to the driver's functions, and answers the calls that only describe the driver.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::{Request, State};
use axum::routing::{MethodRouter, post};
use prost::Message;
use tonic::{Code, Status};
use tonic_prost::ProstCodec;

use super::messages::{
    Capabilities, Capability, Choice, GetPluginInfoResponse, NodeGetInfoResponse,
};
use super::{Driver, NAME, controller, node, provisioning, snapshots};
use crate::calls::{Error, within};

/// The kubelet gives up after two minutes.
const CALL_TIMEOUT: Duration = Duration::from_secs(50);

/// `CREATE_DELETE_VOLUME`, `EXPAND_VOLUME` and `SINGLE_NODE_MULTI_WRITER`.
const CONTROLLER_CAPABILITIES: [i32; 3] = [1, 9, 13];
/// `GET_VOLUME_STATS`, `SINGLE_NODE_MULTI_WRITER` and `VOLUME_MOUNT_GROUP`. The last one keeps the
/// kubelet from walking the whole volume to apply `fsGroup`.
const NODE_CAPABILITIES: [i32; 3] = [2, 5, 6];
const CONTROLLER_SERVICE: i32 = 1;
const ONLINE_EXPANSION: i32 = 1;

pub(super) type Router = axum::Router<Arc<Driver>>;

pub(super) fn controller() -> Router {
    identity()
        .route(
            "/csi.v1.Controller/ControllerGetCapabilities",
            unary(|_, ()| Ok(capabilities(&CONTROLLER_CAPABILITIES))),
        )
        .route("/csi.v1.Controller/CreateVolume", unary(controller::create))
        .route("/csi.v1.Controller/DeleteVolume", unary(controller::delete))
        .route("/csi.v1.Controller/ControllerExpandVolume", unary(controller::expand))
        .route("/csi.v1.Controller/ValidateVolumeCapabilities", unary(controller::validate))
        .route("/okapifs.v1.Claims/Provision", unary(provisioning::provision))
        .route("/okapifs.v1.Claims/Fill", unary(provisioning::fill))
        .route("/okapifs.v1.Claims/List", unary(provisioning::list))
        .route("/okapifs.v1.Claims/Bind", unary(provisioning::bind))
        .route("/okapifs.v1.Claims/Discard", unary(provisioning::discard))
        .route("/okapifs.v1.Claims/SetRecallable", unary(provisioning::set_recallable))
        .route("/okapifs.v1.Claims/CreateSnapshot", unary(snapshots::create))
        .route("/okapifs.v1.Claims/FindSnapshot", unary(snapshots::find))
        .route("/okapifs.v1.Claims/DeleteSnapshot", unary(snapshots::delete))
}

pub(super) fn node() -> Router {
    identity()
        .route(
            "/csi.v1.Node/NodeGetCapabilities",
            unary(|_, ()| Ok(capabilities(&NODE_CAPABILITIES))),
        )
        .route(
            "/csi.v1.Node/NodeGetInfo",
            unary(|driver, ()| Ok(NodeGetInfoResponse { node_id: driver.node_name.clone() })),
        )
        .route("/csi.v1.Node/NodePublishVolume", unary(node::publish))
        .route("/csi.v1.Node/NodeUnpublishVolume", unary(node::unpublish))
        .route("/csi.v1.Node/NodeGetVolumeStats", unary(node::usage))
}

fn identity() -> Router {
    let info = unary(|_, ()| {
        Ok(GetPluginInfoResponse {
            name: NAME.to_owned(),
            vendor_version: env!("CARGO_PKG_VERSION").to_owned(),
        })
    });
    let offers = unary(|_, ()| {
        let mut all = capabilities(&[CONTROLLER_SERVICE]);
        all.capabilities.push(Capability {
            service_or_rpc: None,
            volume_expansion: Some(Choice { value: ONLINE_EXPANSION }),
        });
        Ok(all)
    });
    Router::new()
        .route("/csi.v1.Identity/GetPluginInfo", info)
        .route("/csi.v1.Identity/GetPluginCapabilities", offers)
        .route("/csi.v1.Identity/Probe", unary(|_, ()| Ok(())))
        .fallback(async || {
            Status::unimplemented("this socket does not offer that call")
                .into_http::<axum::body::Body>()
        })
}

fn capabilities(values: &[i32]) -> Capabilities {
    let capability = |&value: &i32| Capability {
        service_or_rpc: Some(Choice { value }),
        volume_expansion: None,
    };
    Capabilities { capabilities: values.iter().map(capability).collect() }
}

/// Serves a call with a blocking function.
pub(super) fn unary<Q: Message + Default + 'static, A: Message + 'static>(
    handler: fn(&Driver, Q) -> Result<A, Status>,
) -> MethodRouter<Arc<Driver>> {
    post(move |State(driver): State<Arc<Driver>>, request: Request| async move {
        let service = tower::service_fn(move |request: tonic::Request<Q>| {
            let driver = Arc::clone(&driver);
            within(CALL_TIMEOUT, move || {
                handler(&driver, request.into_inner()).map(tonic::Response::new)
            })
        });
        tonic::server::Grpc::new(ProstCodec::<A, Q>::default()).unary(service, request).await
    })
}

impl From<Error> for Status {
    fn from(error: Error) -> Self {
        let code = match error {
            Error::Invalid(_) => Code::InvalidArgument,
            Error::NotFound(_) => Code::NotFound,
            Error::Exists(_) => Code::AlreadyExists,
            Error::Refused(_) => Code::FailedPrecondition,
            Error::Busy(_) => Code::Aborted,
            Error::Unavailable(_) => Code::Unavailable,
        };
        Self::new(code, error.to_string())
    }
}
