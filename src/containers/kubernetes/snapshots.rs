//! Creates and deletes the snapshots of VolumeSnapshotContents, in place of the usual sidecar.
//!
//! The standard snapshot controller creates the contents, and binds them to VolumeSnapshots. A
//! snapshot is never deleted for lack of a content, because backup tools import retained ones.

use std::sync::Arc;
use std::time::Duration;

use anyhow::ensure;
use k8s_openapi::api::core::v1::{ObjectReference, PersistentVolume};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams, PatchParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::{Value, json};

use super::{ask_driver, events, explain, handle_of, patch_of};
use crate::csi;
use crate::csi::claim_messages::SnapshotStatus;
use crate::options::is_name;
use okapifs_protocol::wire::claims::SNAPSHOT_PREFIX;

pub(super) const GROUP: &str = "snapshot.storage.k8s.io";
pub(super) const CONTENT: &str = "VolumeSnapshotContent";
pub(super) const NOT_INSTALLED: &str = "snapshots are not set up: install the standard snapshot controller with its CRDs, and apply kubernetes-snapshots.yaml";
const FINALIZER: &str = "snapshot.storage.kubernetes.io/volumesnapshotcontent-bound-protection";
const BEING_DELETED: &str = "snapshot.storage.kubernetes.io/volumesnapshot-being-deleted";
const INSTALLATION_INTERVAL: Duration = Duration::from_secs(60);

#[derive(PartialEq, Eq, Debug)]
enum Step {
    Create,
    /// Reports an existing snapshot.
    Find,
    Delete,
    /// Lets the content go, and keeps its snapshot.
    Retain,
}

pub(super) fn kind(name: &str) -> ApiResource {
    ApiResource::from_gvk(&GroupVersionKind::gvk(GROUP, "v1", name))
}

pub(super) fn contents(client: &Client) -> Api<DynamicObject> {
    Api::all_with(client.clone(), &kind(CONTENT))
}

pub(super) async fn wait_for_installation(client: &Client) {
    let mut level = log::Level::Info;
    while let Err(error) = contents(client).list(&ListParams::default().limit(1)).await {
        log::log!(level, "{NOT_INSTALLED} ({error})");
        level = log::Level::Debug;
        tokio::time::sleep(INSTALLATION_INTERVAL).await;
    }
}

pub(super) async fn reconcile(client: Client, seen: Arc<DynamicObject>) -> anyhow::Result<()> {
    if next_step(&seen).is_none() {
        return Ok(());
    }
    let Some(content) = contents(&client).get_opt(&seen.name_any()).await? else { return Ok(()) };
    let outcome = match next_step(&content) {
        None => Ok(()),
        Some(Step::Create) => create(&client, &content).await,
        Some(Step::Find) => report(&client, &content, "Claims/FindSnapshot").await,
        Some(Step::Delete) => delete(&client, &content).await,
        Some(Step::Retain) => remove_finalizer(&client, &content).await,
    };
    if let Some(message) = outcome.as_ref().err().and_then(explain) {
        warn(&client, &content, "SnapshotFailed", &message).await;
        // Backup tools read this field. Writing it again would start another attempt at once.
        let status = &content.data["status"];
        if status["readyToUse"] != true && status["error"]["message"] != message {
            let error =
                json!({ "message": message, "time": format!("{:.0}", jiff::Timestamp::now()) });
            set_status(&client, &content, json!({ "readyToUse": false, "error": error })).await?;
        }
    }
    outcome
}

/// Deleting only the content must not destroy a snapshot that is still bound.
pub(super) fn is_being_deleted(content: &DynamicObject) -> bool {
    let spec = &content.data["spec"];
    let is_unbound_import = spec["source"]["snapshotHandle"].is_string()
        && spec["volumeSnapshotRef"]["uid"].as_str().is_none_or(str::is_empty);
    content.metadata.deletion_timestamp.is_some()
        && (is_unbound_import || content.annotations().contains_key(BEING_DELETED))
}

fn next_step(content: &DynamicObject) -> Option<Step> {
    let (spec, status) = (&content.data["spec"], &content.data["status"]);
    let has_finalizer = content.finalizers().iter().any(|it| it == FINALIZER);
    if spec["driver"] != csi::NAME {
        None
    } else if is_being_deleted(content) {
        has_finalizer
            .then(|| if spec["deletionPolicy"] == "Delete" { Step::Delete } else { Step::Retain })
    } else if status["readyToUse"] == true {
        None
    } else if recorded_handle(content).is_some() {
        Some(Step::Find)
    } else {
        // Without the finalizer, the content could vanish and leave its snapshot behind.
        has_finalizer.then_some(Step::Create)
    }
}

fn recorded_handle(content: &DynamicObject) -> Option<&str> {
    let imported = content.data["spec"]["source"]["snapshotHandle"].as_str();
    imported.or(content.data["status"]["snapshotHandle"].as_str())
}

fn source_volume(content: &DynamicObject) -> &str {
    content.data["spec"]["source"]["volumeHandle"].as_str().unwrap_or_default()
}

/// A new snapshot's handle follows from the content, so it is known even without a status.
fn handle(content: &DynamicObject) -> String {
    let uid = content.uid().unwrap_or_default();
    let new = || format!("{}@{SNAPSHOT_PREFIX}{uid}", source_volume(content));
    recorded_handle(content).map_or_else(new, str::to_owned)
}

async fn create(client: &Client, content: &DynamicObject) -> anyhow::Result<()> {
    ensure!(
        is_name(source_volume(content)),
        "a static volume or a read-only claim from a snapshot cannot have VolumeSnapshots: use `okapifs snapshot`, or the original VolumeSnapshot"
    );
    report(client, content, "Claims/CreateSnapshot").await
}

/// Writes the driver's answer into the content's status.
async fn report(client: &Client, content: &DynamicObject, method: &str) -> anyhow::Result<()> {
    let found: SnapshotStatus = ask_driver(method, handle(content)).await?;
    if let Some(warning) = &found.warning {
        warn(client, content, "MountsDisconnected", warning).await;
    }
    let status = json!({
        "snapshotHandle": handle(content),
        "creationTime": found.creation_time,
        "restoreSize": found.restore_size,
        "readyToUse": true,
        "error": null,
    });
    set_status(client, content, status).await
}

async fn set_status(client: &Client, content: &DynamicObject, status: Value) -> anyhow::Result<()> {
    let patch = patch_of(content, json!({ "status": status }));
    contents(client).patch_status(&content.name_any(), &PatchParams::default(), &patch).await?;
    Ok(())
}

/// Several contents can share a handle, so the claims are found by the handle.
async fn delete(client: &Client, content: &DynamicObject) -> anyhow::Result<()> {
    let handle = handle(content);
    let volumes = Api::<PersistentVolume>::all(client.clone()).list(&ListParams::default()).await?;
    ensure!(
        volumes.iter().all(|volume| handle_of(volume) != Some(&handle)),
        "the snapshot stays while read-only claims show it: delete those claims"
    );
    ask_driver::<()>("Claims/DeleteSnapshot", handle).await?;
    remove_finalizer(client, content).await
}

async fn remove_finalizer(client: &Client, content: &DynamicObject) -> anyhow::Result<()> {
    let others: Vec<&String> = content.finalizers().iter().filter(|it| *it != FINALIZER).collect();
    let patch = patch_of(content, json!({ "metadata": { "finalizers": others } }));
    contents(client).patch(&content.name_any(), &PatchParams::default(), &patch).await?;
    Ok(())
}

/// Records an event on the VolumeSnapshot, because its user cannot see the content.
async fn warn(client: &Client, content: &DynamicObject, reason: &str, message: &str) {
    let field =
        |name: &str| content.data["spec"]["volumeSnapshotRef"][name].as_str().map(str::to_owned);
    let snapshot = ObjectReference {
        kind: Some("VolumeSnapshot".to_owned()),
        name: field("name"),
        namespace: field("namespace"),
        uid: field("uid"),
        ..content.object_ref(&kind(CONTENT))
    };
    if snapshot.uid.is_some() {
        events::record(client, snapshot, "Warning", reason, message).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_content_is_created_once_and_deleted_only_with_its_volume_snapshot() {
        let mut content = json!({
            "metadata": { "uid": "1" },
            "spec": {
                "driver": "okapifs", "deletionPolicy": "Delete",
                "source": { "volumeHandle": "v" }, "volumeSnapshotRef": { "uid": "2" },
            },
        });
        let mut after = |part: &str, field: &str, value: Value| {
            content[part][field] = value;
            let content: DynamicObject = serde_json::from_value(content.clone()).unwrap();
            assert_eq!(handle(&content), "v@k8s-1");
            next_step(&content)
        };
        assert_eq!(after("metadata", "finalizers", json!([])), None);
        assert_eq!(after("metadata", "finalizers", json!([FINALIZER])), Some(Step::Create));
        assert_eq!(after("status", "snapshotHandle", json!("v@k8s-1")), Some(Step::Find));
        assert_eq!(after("status", "readyToUse", json!(true)), None);
        assert_eq!(after("metadata", "deletionTimestamp", json!("2027-01-01T00:00:00Z")), None);
        assert_eq!(
            after("metadata", "annotations", json!({ BEING_DELETED: "yes" })),
            Some(Step::Delete)
        );
        assert_eq!(after("spec", "deletionPolicy", json!("Retain")), Some(Step::Retain));
        assert_eq!(after("metadata", "annotations", json!({})), None);
        assert_eq!(after("spec", "source", json!({ "snapshotHandle": "v@k8s-1" })), None);
        assert_eq!(after("spec", "volumeSnapshotRef", json!({})), Some(Step::Retain));
        assert_eq!(after("spec", "driver", json!("other")), None);
    }
}
