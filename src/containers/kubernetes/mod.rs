//! The Kubernetes controller, which provisions, expands and deletes the volumes of claims.
//!
//! Several controllers run at once, without a leader. That is safe because each one reads an object
//! again before it acts, a volume is named after its claim's UID, every CSI call can be repeated,
//! and every update names the version that it is based on. The controller has no OkapiFS
//! credentials, and asks the driver on its own node.

mod claims;
mod events;
mod quantity;
mod reclaim;

use std::convert::Infallible;
use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use futures::StreamExt;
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

const RETRY_DELAY: Duration = Duration::from_secs(5);
/// Longer than the driver's own deadline, whose error says more.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
const CONCURRENT_STEPS: u16 = 4;

/// Runs until SIGTERM.
pub(crate) fn run() -> anyhow::Result<()> {
    calls::serve(async {
        let config = kube::Config::incluster().map_err(|error| {
            anyhow!("{error}: run this command in a pod, as deploy/kubernetes.yaml does")
        })?;
        let client = Client::try_from(config)?;
        log::info!("watching claims and volumes");
        tokio::join!(
            watch(&client, "ProvisioningFailed", claims::reconcile),
            watch(&client, "VolumeFailedDelete", reclaim::reconcile),
        );
        Ok(())
    })
}

/// Calls `reconcile` for each object that changes, and again until it succeeds. A failure becomes
/// an event with this `reason`.
async fn watch<K, F>(client: &Client, reason: &'static str, reconcile: fn(Client, Arc<K>) -> F)
where
    K: Resource<DynamicType = ()> + Clone + Debug + DeserializeOwned + Send + Sync + 'static,
    F: Future<Output = anyhow::Result<()>> + Send + 'static,
{
    let step = move |object: Arc<K>, client: Arc<Client>| async move {
        let error = match tokio::time::timeout(
            STEP_TIMEOUT,
            reconcile((*client).clone(), Arc::clone(&object)),
        )
        .await
        {
            Ok(Ok(())) => return Ok::<Action, Infallible>(Action::await_change()),
            Ok(Err(error)) => error,
            Err(_) => {
                anyhow!("the API server or the okapifs-node pod does not answer: check their logs")
            }
        };
        if let Some(message) = explain(&error) {
            events::record(&client, object.object_ref(&()), "Warning", reason, &message).await;
        }
        Ok(Action::requeue(RETRY_DELAY))
    };
    Controller::new(Api::<K>::all(client.clone()), watcher::Config::default())
        .with_config(controller::Config::default().concurrency(CONCURRENT_STEPS))
        .run(step, |_, never, _| match *never {}, Arc::new(client.clone()))
        .for_each(async |outcome| {
            if let Err(controller::Error::QueueError(error)) = outcome {
                log::warn!("cannot watch {}: {error}", K::plural(&()));
            }
        })
        .await;
}

/// Returns the sentence for the user, or `None` if another controller was merely faster.
fn explain(error: &anyhow::Error) -> Option<String> {
    if let Some(status) = error.downcast_ref::<Status>() {
        return (status.code() != Code::Aborted).then(|| status.message().to_owned());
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
    csi::client::call(csi::CONTROLLER_SOCKET.as_ref(), &format!("Controller/{method}"), request)
        .await
}

/// Returns a patch that fails if the object has changed since it was read.
fn patch_of(object: &impl Resource, mut fields: Value) -> Patch<Value> {
    fields["metadata"]["resourceVersion"] = json!(object.resource_version());
    Patch::Merge(fields)
}

fn names_this_driver(object: &impl Resource, annotation: &str) -> bool {
    object.annotations().get(annotation).is_some_and(|driver| driver == csi::NAME)
}
