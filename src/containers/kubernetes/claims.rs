//! Gives each new claim a volume, and expands the volume when its claim grows.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context, anyhow, ensure};
use k8s_openapi::api::core::v1::{
    PersistentVolume, PersistentVolumeClaim as Claim, PersistentVolumeClaimSpec as Spec,
};
use k8s_openapi::api::storage::v1::StorageClass;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{PatchParams, PostParams};
use kube::{Api, Client, Resource, ResourceExt};
use serde_json::json;
use tonic::{Code, Status};

use super::{
    FINALIZER, PROVISIONED_BY, ask_driver, events, names_this_driver, patch_of, quantity, sources,
};
use crate::csi;
use crate::csi::access::MULTI_NODE_MULTI_WRITER;
use crate::csi::claim_messages::{Progress, Provision, SnapshotStatus};
use crate::csi::messages::{
    CapacityRange, Choice, ControllerExpandVolumeRequest, ControllerExpandVolumeResponse,
    CreateVolumeRequest, CreateVolumeResponse, MountVolume, VolumeCapability,
};
use okapifs_text::words::{tidy, yes_or_no};

/// Kubernetes sets this annotation when it wants a driver to provision a claim.
const PROVISIONER: &str = "volume.kubernetes.io/storage-provisioner";
/// The StorageClass parameter that decides whether ReadWriteOnce claims are exclusive.
const SINGLE_NODE: &str = "single-node";
const NOT_EXCLUSIVE: &str = "several nodes can write to this claim at once: to prevent that, use only the mode ReadWriteOnce, and a StorageClass that does not turn single-node off";

pub(super) async fn reconcile(client: Client, seen: Arc<Claim>) -> anyhow::Result<()> {
    if !needs_volume(&seen) && !has_grown(&seen) {
        return Ok(());
    }
    let claims: Api<Claim> = Api::namespaced(client.clone(), &seen.namespace().unwrap_or_default());
    let Some(claim) = claims.get_opt(&seen.name_any()).await? else { return Ok(()) };
    match &claim.spec {
        Some(spec) if needs_volume(&claim) => provision(&client, &claim, spec).await,
        Some(spec) if has_grown(&claim) => expand(&client, &claims, &claim, spec).await,
        _ => Ok(()),
    }
}

pub(super) fn volume_name(claim: &Claim) -> String {
    format!("pvc-{}", claim.uid().unwrap_or_default())
}

pub(super) fn needs_volume(claim: &Claim) -> bool {
    names_this_driver(claim, PROVISIONER)
        && claim.metadata.deletion_timestamp.is_none()
        && claim.spec.as_ref().is_some_and(|spec| spec.volume_name.is_none())
}

fn has_grown(claim: &Claim) -> bool {
    let present = claim.status.as_ref().and_then(|status| storage(status.capacity.as_ref()));
    let wanted = claim.spec.as_ref().and_then(|spec| requested(spec).ok());
    present.zip(wanted).is_some_and(|(present, wanted)| wanted.1 > present.1)
}

/// The volume comes first, so that a claim with wrong parameters stays pending. If the claim is
/// deleted meanwhile, Kubernetes releases the new PersistentVolume, which is then reclaimed.
async fn provision(client: &Client, claim: &Claim, spec: &Spec) -> anyhow::Result<()> {
    let (volumes, name) = (Api::<PersistentVolume>::all(client.clone()), volume_name(claim));
    if volumes.get_opt(&name).await?.is_some() {
        return Ok(());
    }
    let class_name =
        spec.storage_class_name.as_deref().context("the claim needs a storageClassName")?;
    let class = Api::<StorageClass>::all(client.clone()).get_opt(class_name).await?;
    // A user can set the annotation on a claim of any class.
    let class = class.filter(|class| class.provisioner == csi::NAME).with_context(|| {
        format!("OkapiFS has no StorageClass {class_name}: see `kubectl get storageclass`")
    })?;
    ensure!(
        spec.selector.is_none(),
        "a claim with a selector gets no new volume: omit the selector"
    );
    sources::ensure_not_dropped(claim, spec)?;
    let (size, _) = requested(spec)?;
    let handle = prepare_volume(client, claim, spec, &class).await?;
    // A retained read-only claim would keep its snapshot for ever.
    let policy = if handle == name { class.reclaim_policy.as_deref() } else { Some("Delete") };
    // The kubelet passes only the first mode to the driver.
    let mut modes = spec.access_modes.clone().unwrap_or_default();
    modes.sort_by_key(|mode| mode == "ReadOnlyMany");
    let volume: PersistentVolume = serde_json::from_value(json!({
        "metadata": {
            "name": name,
            "annotations": { PROVISIONED_BY: csi::NAME },
            "finalizers": [FINALIZER],
        },
        "spec": {
            "accessModes": modes,
            "capacity": { "storage": size },
            "claimRef": claim.object_ref(&()),
            "csi": { "driver": csi::NAME, "volumeHandle": handle },
            "mountOptions": class.mount_options,
            "persistentVolumeReclaimPolicy": policy,
            "storageClassName": class_name,
        },
    }))?;
    volumes.create(&PostParams::default(), &volume).await?;
    events::record(
        client,
        claim.object_ref(&()),
        "Normal",
        "ProvisioningSucceeded",
        &format!("created the volume {name}"),
    )
    .await;
    Ok(())
}

/// Returns the ID of the claim's volume. Fails with [`Code::Aborted`] while that is being filled.
async fn prepare_volume(
    client: &Client,
    claim: &Claim,
    spec: &Spec,
    class: &StorageClass,
) -> anyhow::Result<String> {
    let (name, namespace) = (volume_name(claim), claim.namespace().unwrap_or_default());
    let record = async |kind: &str, reason: &str, message: &str| {
        events::record(client, claim.object_ref(&()), kind, reason, message).await;
    };
    let has_only =
        |modes: &[&str]| spec.access_modes.iter().flatten().all(|it| modes.contains(&it.as_str()));
    let (volume, is_strict) = request_for(&name, spec, class)?;
    let is_single_node = is_strict && has_only(&["ReadWriteOnce", "ReadWriteOncePod"]);
    if !is_single_node
        && has_only(&["ReadWriteOnce", "ReadOnlyMany"])
        && !has_only(&["ReadOnlyMany"])
    {
        record("Warning", "NotExclusive", NOT_EXCLUSIVE).await;
    }
    if !is_single_node && spec.data_source.is_none() && spec.data_source_ref.is_none() {
        ask_driver::<CreateVolumeResponse>("Controller/CreateVolume", volume).await?;
        return Ok(name);
    }
    // A copy that has begun continues even if its source has left Kubernetes.
    let progress: Progress = match ask_driver("Claims/Fill", name.clone()).await {
        Err(status) if status.code() == Code::NotFound => {
            match sources::resolve(client, &namespace, spec).await? {
                Some(handle)
                    if csi::split_handle(&handle).is_some() && has_only(&["ReadOnlyMany"]) =>
                {
                    csi::access::check(&volume.volume_capabilities)
                        .map_err(Status::invalid_argument)?;
                    ask_driver::<SnapshotStatus>("Claims/FindSnapshot", handle.clone()).await?;
                    return Ok(handle);
                }
                source => {
                    let claim = format!("{namespace}/{}", claim.name_any());
                    ask_driver(
                        "Claims/Provision",
                        Provision { volume, claim, is_single_node, source },
                    )
                    .await?
                }
            }
        }
        progress => progress?,
    };
    if let Some(warning) = progress.warning {
        record("Warning", "MountsDisconnected", &warning).await;
    }
    let Some(unfinished) = progress.unfinished else { return Ok(name) };
    record("Normal", "Copying", &unfinished).await;
    Err(Status::aborted(unfinished).into())
}

/// Also returns whether the class makes ReadWriteOnce claims exclusive.
fn request_for(
    name: &str,
    spec: &Spec,
    class: &StorageClass,
) -> anyhow::Result<(CreateVolumeRequest, bool)> {
    let mut parameters = class.parameters.clone().unwrap_or_default();
    let is_strict = parameters.remove(SINGLE_NODE).map_or(Ok(true), |it| yes_or_no(&tidy(&it)));
    let mount = MountVolume {
        mount_flags: class.mount_options.clone().unwrap_or_default(),
        ..MountVolume::default()
    };
    let request = CreateVolumeRequest {
        name: name.to_owned(),
        capacity_range: Some(CapacityRange { required_bytes: requested(spec)?.1, limit_bytes: 0 }),
        volume_capabilities: vec![VolumeCapability {
            mount: (spec.volume_mode.as_deref() != Some("Block")).then_some(mount),
            access_mode: Some(Choice { value: MULTI_NODE_MULTI_WRITER }),
        }],
        parameters,
        volume_content_source: None,
    };
    Ok((request, is_strict.map_err(|why| anyhow!("the option {SINGLE_NODE} is invalid: {why}"))?))
}

/// The claim's status is updated last, so an interrupted expansion is repeated.
async fn expand(
    client: &Client,
    claims: &Api<Claim>,
    claim: &Claim,
    spec: &Spec,
) -> anyhow::Result<()> {
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    let volume = volumes.get(spec.volume_name.as_deref().unwrap_or_default()).await?;
    let bound = volume.spec.clone().unwrap_or_default();
    let is_bound = bound.claim_ref.is_some_and(|owner| owner.uid == claim.uid());
    let Some(source) = bound.csi.filter(|source| is_bound && source.driver == csi::NAME) else {
        return Ok(());
    };
    let (size, required_bytes) = requested(spec)?;
    let request = ControllerExpandVolumeRequest {
        volume_id: source.volume_handle,
        capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
        volume_capability: None,
    };
    ask_driver::<ControllerExpandVolumeResponse>("Controller/ControllerExpandVolume", request)
        .await?;
    let (capacity, how) = (json!({ "capacity": { "storage": size } }), PatchParams::default());
    if storage(bound.capacity.as_ref()).is_none_or(|(_, bytes)| bytes < required_bytes) {
        volumes
            .patch(&volume.name_any(), &how, &patch_of(&volume, json!({ "spec": capacity })))
            .await?;
    }
    claims
        .patch_status(&claim.name_any(), &how, &patch_of(claim, json!({ "status": capacity })))
        .await?;
    events::record(
        client,
        claim.object_ref(&()),
        "Normal",
        "VolumeResizeSuccessful",
        &format!("expanded the volume to {size}"),
    )
    .await;
    Ok(())
}

fn requested(spec: &Spec) -> anyhow::Result<(&str, i64)> {
    spec.resources
        .as_ref()
        .and_then(|it| storage(it.requests.as_ref()))
        .context("the claim must request less than 8Ei of storage")
}

/// Returns the amount of storage as it was written, and in bytes.
fn storage(resources: Option<&BTreeMap<String, Quantity>>) -> Option<(&str, i64)> {
    let Quantity(text) = resources?.get("storage")?;
    Some((text, quantity::bytes(text)?))
}
