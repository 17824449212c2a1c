//! Resolves a claim's data source, and checks that the claim's namespace owns it.
//!
//! Users can write any name into their own objects. So each reference counts only if the
//! cluster-wide object, which they cannot edit, points back to the UID.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim as Claim, PersistentVolumeClaimSpec as Spec,
};
use kube::api::DynamicObject;
use kube::{Api, Client, ResourceExt};

use super::snapshots::{self, GROUP};
use super::{handle_of, owner_of};
use crate::csi;
use crate::options::is_name;

/// The longest time between the API server's record of a new claim's fields and its creation.
const ADMISSION_MAX: Duration = Duration::from_mins(1);

/// Fails if the API server has dropped the source that the claim's manifest named, so that the
/// claim would be empty. Only the claim's list of managed fields still shows that source.
pub(super) fn ensure_not_dropped(claim: &Claim, spec: &Spec) -> anyhow::Result<()> {
    if spec.data_source.is_some() || spec.data_source_ref.is_some() {
        return Ok(());
    }
    // A backup tool can restore a claim without its source, but with the original's older list.
    let since = claim.creation_timestamp().map(|created| created.0 - ADMISSION_MAX);
    let own = claim.managed_fields().iter().filter(|it| it.time.as_ref().map(|it| it.0) >= since);
    for entry in own {
        let Some(fields) = &entry.fields_v1 else { continue };
        let named = &fields.0["f:spec"];
        ensure!(
            named["f:dataSourceRef"]["f:namespace"].is_null(),
            "Kubernetes has dropped the dataSourceRef, because it names a namespace: remove dataSourceRef.namespace from the manifest, and then delete the claim and create it again. The source must be in the claim's namespace"
        );
        // Server-side apply records the common `dataSource: null` exactly like a dropped source.
        ensure!(
            named["f:dataSource"].is_null() || entry.operation.as_deref() == Some("Apply"),
            "Kubernetes has dropped the dataSource: in the manifest, give it the kind PersistentVolumeClaim, or the kind VolumeSnapshot and the apiGroup {GROUP}, or omit it for an empty volume. Then delete the claim and create it again"
        );
    }
    Ok(())
}

/// Returns the name of a volume, or the handle of a snapshot.
pub(super) async fn resolve(
    client: &Client,
    namespace: &str,
    spec: &Spec,
) -> anyhow::Result<Option<String>> {
    let (group, kind, name) = match (&spec.data_source_ref, &spec.data_source) {
        (Some(source), _) => {
            ensure!(
                source.namespace.as_deref().is_none_or(|it| it.is_empty() || it == namespace),
                "the source must be in the claim's namespace: omit dataSourceRef.namespace"
            );
            (&source.api_group, &source.kind, &source.name)
        }
        (None, Some(source)) => (&source.api_group, &source.kind, &source.name),
        (None, None) => return Ok(None),
    };
    // The name becomes part of a URL, in which `../` could lead to another namespace.
    ensure!(is_name(name), "{name:?} is not a valid name: correct the dataSource");
    match (group.as_deref().unwrap_or_default(), kind.as_str()) {
        ("", "PersistentVolumeClaim") => of_claim(client, namespace, name).await.map(Some),
        (GROUP, "VolumeSnapshot") => of_snapshot(client, namespace, name).await.map(Some),
        _ => bail!(
            "OkapiFS cannot fill a claim from a {kind:?}: name a VolumeSnapshot or a PersistentVolumeClaim"
        ),
    }
}

async fn of_claim(client: &Client, namespace: &str, name: &str) -> anyhow::Result<String> {
    let claim = Api::<Claim>::namespaced(client.clone(), namespace).get_opt(name).await?;
    let claim = claim.with_context(|| {
        format!("this namespace has no claim {name}: create it, or correct the dataSource")
    })?;
    let unbound =
        || format!("the source claim {name} is not bound: see `kubectl describe pvc {name}`");
    let is_bound = claim.status.as_ref().is_some_and(|it| it.phase.as_deref() == Some("Bound"));
    let volume = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
    let volume = volume.filter(|_| is_bound).with_context(unbound)?;
    let volume = Api::<PersistentVolume>::all(client.clone()).get_opt(volume).await?;
    let volume = volume
        .filter(|it| owner_of(it).is_some_and(|owner| owner.uid == claim.uid()))
        .with_context(unbound)?;
    let handle = handle_of(&volume).filter(|handle| is_name(handle));
    handle.map(str::to_owned).with_context(|| format!("{name} is static, shows a snapshot or has another driver, so it cannot be cloned: copy its files in a pod"))
}

async fn of_snapshot(client: &Client, namespace: &str, name: &str) -> anyhow::Result<String> {
    let all = Api::<DynamicObject>::namespaced_with(
        client.clone(),
        namespace,
        &snapshots::kind("VolumeSnapshot"),
    );
    let snapshot = match all.get_opt(name).await {
        Err(kube::Error::Api(status)) if matches!(status.code, 403 | 404) => {
            bail!("{}", snapshots::NOT_INSTALLED)
        }
        found => found?.with_context(|| {
            format!(
                "this namespace has no VolumeSnapshot {name}: create it, or correct the dataSource"
            )
        })?,
    };
    let content = match snapshot.data["status"]["boundVolumeSnapshotContentName"].as_str() {
        Some(content) if is_name(content) => snapshots::contents(client).get_opt(content).await?,
        _ => None,
    };
    content.as_ref().and_then(|content| handle_for(&snapshot, content)).with_context(|| format!(
        "{name} is not a ready snapshot of an OkapiFS claim: see `kubectl describe volumesnapshot {name}`"
    ))
}

/// A VolumeSnapshot that is being deleted still counts, because its deletion waits for the claim.
fn handle_for(snapshot: &DynamicObject, content: &DynamicObject) -> Option<String> {
    let (spec, status) = (&content.data["spec"], &content.data["status"]);
    let is_usable = spec["driver"] == csi::NAME
        && spec["volumeSnapshotRef"]["uid"] == snapshot.uid()?
        && status["readyToUse"] == true
        && !snapshots::is_being_deleted(content);
    let handle = status["snapshotHandle"].as_str().filter(|it| csi::split_handle(it).is_some());
    handle.filter(|_| is_usable).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restored_claim_is_not_blamed_for_the_source_of_its_original() {
        let is_accepted = |time: &str| {
            let entry = json!({ "time": time, "fieldsV1": { "f:spec": { "f:dataSource": {} } } });
            let metadata =
                json!({ "creationTimestamp": "2027-01-09T12:00:00Z", "managedFields": [entry] });
            let claim = serde_json::from_value(json!({ "metadata": metadata })).unwrap();
            ensure_not_dropped(&claim, &Spec::default()).is_ok()
        };
        assert!(is_accepted("2027-01-09T11:00:00Z"));
        assert!(!is_accepted("2027-01-09T11:59:59Z"));
    }

    #[test]
    fn only_a_ready_content_that_points_back_is_a_source() {
        let object = |value| serde_json::from_value::<DynamicObject>(value).unwrap();
        let snapshot = object(json!({ "metadata": { "uid": "mine" } }));
        let content = json!({
            "metadata": {},
            "spec": { "driver": "okapifs", "volumeSnapshotRef": { "uid": "mine" } },
            "status": { "readyToUse": true, "snapshotHandle": "v@k8s-1" },
        });
        assert_eq!(handle_for(&snapshot, &object(content.clone())).unwrap(), "v@k8s-1");
        for (field, value) in [
            ("/spec/driver", json!("other")),
            ("/spec/volumeSnapshotRef/uid", json!("theirs")),
            ("/spec/volumeSnapshotRef", json!({})),
            ("/status/readyToUse", json!(false)),
            ("/status/snapshotHandle", json!("v")),
            ("/status/snapshotHandle", json!("v@s,suid")),
        ] {
            let mut changed = content.clone();
            *changed.pointer_mut(field).unwrap() = value;
            assert_eq!(handle_for(&snapshot, &object(changed)), None, "{field}");
        }
    }
}
