//! Records events, which `kubectl describe` shows with a claim or a volume.

use std::time::Duration;

use k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use xxhash_rust::xxh3::xxh3_64;

use crate::csi;

const TIMEOUT: Duration = Duration::from_secs(10);

/// An event is named after its message, so retries and other controllers add no copies. The
/// recorder of `kube` merges events by their reason, and would hide a new message.
pub(super) async fn record(
    client: &Client,
    about: ObjectReference,
    kind: &str,
    reason: &str,
    message: &str,
) {
    let events: Api<Event> =
        Api::namespaced(client.clone(), about.namespace.as_deref().unwrap_or("default"));
    let name =
        format!("{}.{:x}", about.uid.as_deref().unwrap_or_default(), xxh3_64(message.as_bytes()));
    let (subject, now) = (about.name.clone().unwrap_or_default(), Time(Timestamp::now()));
    let event = Event {
        metadata: ObjectMeta { name: Some(name), ..ObjectMeta::default() },
        involved_object: about,
        type_: Some(kind.to_owned()),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        source: Some(EventSource { component: Some(csi::NAME.to_owned()), host: None }),
        first_timestamp: Some(now.clone()),
        last_timestamp: Some(now),
        ..Event::default()
    };
    match tokio::time::timeout(TIMEOUT, events.create(&PostParams::default(), &event)).await {
        Ok(Ok(_)) => log::info!("{subject}: {message}"),
        Ok(Err(kube::Error::Api(status))) if status.is_already_exists() => {}
        Ok(Err(error)) => log::warn!("{subject}: {message} (no event was recorded: {error})"),
        Err(_) => log::warn!("{subject}: {message} (the API server does not answer)"),
    }
}
