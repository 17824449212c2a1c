//! The Kubernetes controller, which manages the volumes and the snapshots of claims.
//!
//! Several controllers run at once, without a leader. That is safe because each one reads an object
//! again before it acts, a volume is named after its claim's UID, every CSI call can be repeated,
//! and every update names the version that it is based on. The controller has no OkapiFS
//! credentials, and asks the driver on its own node.

mod claims;
mod events;
mod quantity;
mod reclaim;
mod snapshots;
mod sources;
mod upkeep;

use std::fmt::Debug;
use std::hash::Hash;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures::StreamExt;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume};
use k8s_openapi::jiff::Timestamp;
use kube::api::Patch;
use kube::runtime::controller::{self, Action};
use kube::runtime::{Controller, watcher};
use kube::{Api, Client, Resource, ResourceExt};
use prost::Message;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tonic::{Code, Status};

use super::{calls, csi};

/// The annotation that names the driver which has created a PersistentVolume.
const PROVISIONED_BY: &str = "pv.kubernetes.io/provisioned-by";
/// Keeps a PersistentVolume until its reclaim policy has been carried out.
const FINALIZER: &str = "okapifs/reclaim";

/// A step is repeated after a tenth of its object's age, within these bounds.
const RETRY_DELAYS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));
/// Longer than the driver's own deadline, whose error says more.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_STEPS: u16 = 4;

/// Runs until SIGTERM.
pub fn run() -> anyhow::Result<()> {
    calls::serve(async {
        let config = kube::Config::incluster().map_err(|error| {
            anyhow!("{error}: run this command in a pod, as deploy/kubernetes.yaml does")
        })?;
        let client = Client::try_from(config)?;
        log::info!("watching claims and volumes");
        let snapshots = async {
            snapshots::wait_for_installation(&client).await;
            watch(
                &client,
                snapshots::kind(snapshots::CONTENT),
                "SnapshotFailed",
                snapshots::reconcile,
            )
            .await;
        };
        tokio::join!(
            watch(&client, (), "ProvisioningFailed", claims::reconcile),
            watch(&client, (), "VolumeFailedDelete", reclaim::reconcile),
            snapshots,
            upkeep::run(&client),
        );
        Ok(())
    })
}

/// Calls `reconcile` for each object that changes, and again until it succeeds. A failure becomes
/// an event with this `reason`.
async fn watch<K, F>(
    client: &Client,
    kind: K::DynamicType,
    reason: &'static str,
    reconcile: fn(Client, Arc<K>) -> F,
) where
    K::DynamicType: Clone + Debug + Eq + Hash + Unpin + Send + Sync,
    K: Resource + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let step = move |object: Arc<K>, context: Arc<(Client, K::DynamicType)>| async move {
        let (client, kind) = &*context;
        let error = match tokio::time::timeout(
            STEP_TIMEOUT,
            reconcile(client.clone(), Arc::clone(&object)),
        )
        .await
        {
            Ok(Ok(())) => return Ok::<Action, !>(Action::await_change()),
            Ok(Err(error)) => error,
            Err(_) => {
                anyhow!("the API server or the okapifs-node pod does not answer: check their logs")
            }
        };
        if let Some(message) = explain(&error) {
            events::record(client, object.object_ref(kind), "Warning", reason, &message).await;
        }
        let age = object.creation_timestamp().map(|it| Timestamp::now().duration_since(it.0));
        let delay = age.unwrap_or_default().unsigned_abs() / 10;
        Ok(Action::requeue(delay.clamp(RETRY_DELAYS.0, RETRY_DELAYS.1)))
    };
    Controller::new_with(
        Api::<K>::all_with(client.clone(), &kind),
        watcher::Config::default(),
        kind.clone(),
    )
    .with_config(controller::Config::default().concurrency(CONCURRENT_STEPS))
    .run(step, |_, never, _| match *never {}, Arc::new((client.clone(), kind.clone())))
    .for_each(async |outcome| {
        if let Err(controller::Error::QueueError(error)) = outcome {
            log::warn!("cannot watch {}: {error}", K::plural(&kind));
        }
    })
    .await;
}

/// Returns the sentence for the user, or `None` if the step merely has to be repeated.
fn explain(error: &anyhow::Error) -> Option<String> {
    if let Some(status) = error.downcast_ref::<Status>() {
        return match status.code() {
            Code::Aborted => None,
            Code::Unimplemented => Some(
                "the driver is older than its controller: upgrade the okapifs-node pods".to_owned(),
            ),
            _ => Some(status.message().to_owned()),
        };
    }
    match error.downcast_ref() {
        Some(kube::Error::Api(status)) => {
            (!matches!(status.code, 404 | 409)).then(|| status.message.clone())
        }
        _ => Some(format!("{error:#}")),
    }
}

async fn ask_driver<A: Message + Default + 'static>(
    method: &str,
    request: impl Message + 'static,
) -> Result<A, Status> {
    csi::client::call(csi::CONTROLLER_SOCKET.as_ref(), method, request).await
}

/// Returns a patch that fails if the object has changed since it was read.
fn patch_of(object: &impl Resource, mut fields: Value) -> Patch<Value> {
    fields["metadata"]["resourceVersion"] = json!(object.resource_version());
    Patch::Merge(fields)
}

/// Returns the ID of a volume of this driver.
fn handle_of(volume: &PersistentVolume) -> Option<&str> {
    let source = volume.spec.as_ref()?.csi.as_ref()?;
    (source.driver == csi::NAME).then_some(&source.volume_handle)
}

/// Returns the claim to which a volume is or was bound.
fn owner_of(volume: &PersistentVolume) -> Option<&ObjectReference> {
    volume.spec.as_ref()?.claim_ref.as_ref().filter(|claim| claim.uid.is_some())
}

fn names_this_driver(object: &impl Resource, annotation: &str) -> bool {
    object.annotations().get(annotation).is_some_and(|driver| driver == csi::NAME)
}
