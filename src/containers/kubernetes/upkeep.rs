//! Compares the monitors' records with Kubernetes, to find abandoned volumes and lost holders.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Context;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim as Claim};
use k8s_openapi::jiff::{SignedDuration, Timestamp};
use kube::{Api, Client};

use super::{STEP_TIMEOUT, ask_driver, claims, explain, reclaim};
use crate::csi::claim_messages::{ClaimedVolume, ClaimedVolumes};

const INTERVAL: Duration = Duration::from_secs(20);
/// Kubernetes replaces the pods of a node that has not been ready for this long.
const NODE_TIMEOUT: SignedDuration = SignedDuration::from_mins(5);
const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Never returns. Logs a problem once while it lasts.
pub(super) async fn run(client: &Client) {
    let mut last: Option<String> = None;
    loop {
        tokio::time::sleep(INTERVAL).await;
        let checked = tokio::time::timeout(STEP_TIMEOUT, check_all(client)).await;
        let problem = checked.context("no answer").flatten().err().as_ref().and_then(explain);
        if let Some(new) = problem.as_ref().filter(|_| problem != last) {
            log::warn!("holds and provisional volumes are not checked: {new}");
        }
        last = problem;
    }
}

/// A volume that fails does not keep the others from being checked.
async fn check_all(client: &Client) -> anyhow::Result<()> {
    let listed: ClaimedVolumes = ask_driver("Claims/List", ()).await?;
    let (mut lost_nodes, mut outcome) = (BTreeMap::new(), Ok(()));
    for volume in listed.volumes {
        outcome = outcome.and(check_claim(client, &volume).await);
        outcome = outcome.and(check_holder(client, volume, &mut lost_nodes).await);
    }
    outcome
}

/// The volume was listed first and the claim is read before the PersistentVolume, so a volume that
/// is being provisioned never seems to lack both.
async fn check_claim(client: &Client, volume: &ClaimedVolume) -> anyhow::Result<()> {
    if let Some((namespace, name)) = volume.claim.split_once('/') {
        let claims = Api::<Claim>::namespaced(client.clone(), namespace);
        let is_waiting =
            |it: Claim| claims::needs_volume(&it) && claims::volume_name(&it) == volume.name;
        if !volume.is_provisional || claims.get_opt(name).await?.is_some_and(is_waiting) {
            return Ok(());
        }
    }
    match Api::<PersistentVolume>::all(client.clone()).get_opt(&volume.name).await? {
        Some(found) => reclaim::bind(&found).await,
        None if volume.is_provisional => {
            Ok(ask_driver("Claims/Discard", volume.name.clone()).await?)
        }
        None => Ok(()),
    }
}

async fn check_holder(
    client: &Client,
    volume: ClaimedVolume,
    lost_nodes: &mut BTreeMap<String, bool>,
) -> anyhow::Result<()> {
    let Some(name) = &volume.holder else { return Ok(()) };
    if !lost_nodes.contains_key(name) {
        let node = Api::<Node>::all(client.clone()).get_opt(name).await?;
        lost_nodes.insert(name.clone(), node.is_none_or(|node| is_lost(node, Timestamp::now())));
    }
    let is_recallable = lost_nodes[name];
    if is_recallable != volume.is_recallable {
        ask_driver::<()>("Claims/SetRecallable", ClaimedVolume { is_recallable, ..volume }).await?;
    }
    Ok(())
}

fn is_lost(node: Node, now: Timestamp) -> bool {
    let taints = node.spec.and_then(|spec| spec.taints).unwrap_or_default();
    let is_out_of_service = taints.iter().any(|taint| taint.key == OUT_OF_SERVICE);
    let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
    let unready = conditions.into_iter().find(|it| it.type_ == "Ready" && it.status != "True");
    let since = unready.and_then(|condition| condition.last_transition_time);
    since.is_some_and(|since| is_out_of_service || now.duration_since(since.0) >= NODE_TIMEOUT)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_unready_node_is_lost_after_five_minutes_or_once_it_is_out_of_service() {
        for (status, taint, seconds, expected) in [
            ("True", "other", 9999, false),
            ("True", OUT_OF_SERVICE, 9999, false),
            ("Unknown", "other", 299, false),
            ("Unknown", "other", 300, true),
            ("False", OUT_OF_SERVICE, 0, true),
        ] {
            let ready = json!({ "type": "Ready", "status": status, "lastTransitionTime": "1970-01-01T00:00:00Z" });
            let node = json!({
                "spec": { "taints": [{ "key": taint, "effect": "NoExecute" }] },
                "status": { "conditions": [ready] },
            });
            let now = Timestamp::from_second(seconds).unwrap();
            assert_eq!(
                is_lost(serde_json::from_value(node).unwrap(), now),
                expected,
                "{status} {taint} {seconds}"
            );
        }
    }
}
