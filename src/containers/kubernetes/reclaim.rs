//! Records the claim of a PersistentVolume, and carries out its reclaim policy once that is gone.

use std::sync::Arc;

use k8s_openapi::api::core::v1::PersistentVolume;
use kube::api::{DeleteParams, PatchParams, Preconditions};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;

use super::{
    FINALIZER, PROVISIONED_BY, ask_driver, events, handle_of, names_this_driver, owner_of, patch_of,
};
use crate::csi;
use crate::csi::claim_messages::ClaimedVolume;
use crate::csi::messages::DeleteVolumeRequest;

#[derive(PartialEq, Eq, Debug)]
enum Step<'a> {
    /// Deletes the OkapiFS volume with this ID, and then the PersistentVolume.
    Delete(&'a str),
    /// Removes only the PersistentVolume, and keeps its files or its snapshot.
    Keep,
}

pub(super) async fn reconcile(client: Client, seen: Arc<PersistentVolume>) -> anyhow::Result<()> {
    if next_step(&seen).is_none() {
        if let Err(error) = bind(&seen).await {
            log::info!("the claim of {} will be recorded later: {error}", seen.name_any());
        }
        return Ok(());
    }
    let (volumes, name) = (Api::<PersistentVolume>::all(client.clone()), seen.name_any());
    let Some(volume) = volumes.get_opt(&name).await? else { return Ok(()) };
    let Some(step) = next_step(&volume) else { return Ok(()) };
    if let Step::Delete(id) = step {
        ask_driver::<()>(
            "Controller/DeleteVolume",
            DeleteVolumeRequest { volume_id: id.to_owned() },
        )
        .await?;
        let message = format!("deleted the volume {id} with its files and its history");
        events::record(&client, volume.object_ref(&()), "Normal", "VolumeDeleted", &message).await;
    }
    let others: Vec<&String> = volume.finalizers().iter().filter(|it| *it != FINALIZER).collect();
    let patch = patch_of(&volume, json!({ "metadata": { "finalizers": others } }));
    volumes.patch(&name, &PatchParams::default(), &patch).await?;
    if volume.metadata.deletion_timestamp.is_none() {
        let same = Preconditions { uid: volume.uid(), resource_version: None };
        volumes.delete(&name, &DeleteParams::default().preconditions(same)).await?;
    }
    Ok(())
}

/// Tells the monitors the claim's name, which also makes a provisional volume permanent.
pub(super) async fn bind(volume: &PersistentVolume) -> anyhow::Result<()> {
    let name = volume.name_any();
    if let Some(owner) = owner_of(volume).filter(|_| handle_of(volume) == Some(&name)) {
        let claim =
            [&owner.namespace, &owner.name].map(|it| it.as_deref().unwrap_or_default()).join("/");
        ask_driver::<()>("Claims/Bind", ClaimedVolume { name, claim, ..ClaimedVolume::default() })
            .await?;
    }
    Ok(())
}

fn next_step(volume: &PersistentVolume) -> Option<Step<'_>> {
    let (spec, phase) = (volume.spec.as_ref()?, volume.status.as_ref()?.phase.as_deref()?);
    let id = handle_of(volume)?;
    // The phase lags behind when an administrator offers the volume to another claim.
    let has_owner = owner_of(volume).is_some();
    let is_disposable = has_owner
        && names_this_driver(volume, PROVISIONED_BY)
        && spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete");
    let is_leaving = volume.metadata.deletion_timestamp.is_some()
        && volume.finalizers().iter().any(|it| it == FINALIZER);
    match is_disposable {
        // A copy of our PersistentVolume under another name must not delete the original's files.
        true if id == volume.name_any() => (phase == "Released").then_some(Step::Delete(id)),
        true if csi::split_handle(id).is_some() && phase == "Released" => Some(Step::Keep),
        _ => is_leaving.then_some(Step::Keep),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    fn released(changes: &[(&str, Value)]) -> PersistentVolume {
        let mut volume = json!({
            "metadata": {
                "name": "pvc-1",
                "annotations": { PROVISIONED_BY: "okapifs" },
                "finalizers": [FINALIZER],
                "deletionTimestamp": null,
            },
            "spec": {
                "claimRef": { "uid": "1" },
                "csi": { "driver": "okapifs", "volumeHandle": "pvc-1" },
                "persistentVolumeReclaimPolicy": "Delete",
            },
            "status": { "phase": "Released" },
        });
        for (field, value) in changes {
            *volume.pointer_mut(field).unwrap() = value.clone();
        }
        serde_json::from_value(volume).unwrap()
    }

    #[test]
    fn only_our_own_released_volume_with_the_policy_delete_loses_its_files() {
        assert_eq!(next_step(&released(&[])), Some(Step::Delete("pvc-1")));
        let deleted = ("/metadata/deletionTimestamp", json!("2026-01-01T00:00:00Z"));
        for (field, value, once_deleted) in [
            ("/status/phase", json!("Bound"), None),
            ("/spec/csi/driver", json!("other"), None),
            ("/spec/persistentVolumeReclaimPolicy", json!("Retain"), Some(Step::Keep)),
            ("/spec/claimRef/uid", Value::Null, Some(Step::Keep)),
            ("/metadata/annotations", Value::Null, Some(Step::Keep)),
            ("/metadata/name", json!("copy"), Some(Step::Keep)),
        ] {
            assert_eq!(next_step(&released(&[(field, value.clone())])), None, "{field}");
            assert_eq!(
                next_step(&released(&[(field, value), deleted.clone()])),
                once_deleted,
                "{field}"
            );
        }
    }
}
