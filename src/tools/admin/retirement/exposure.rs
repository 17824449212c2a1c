//! Lists the secrets of a stolen machine that its removal cannot make useless.

use std::collections::BTreeSet;

use super::inventory::{Inventory, kept};
use crate::admin::fleet::Fleet;
use crate::admin::volumes::Volume;
use crate::admin::{Admin, tokens};
use okapifs_protocol::types::StorageClass;
use okapifs_protocol::wire::admin::listed;
use okapifs_protocol::wire::lending;
use okapifs_protocol::wire::machines::ID_PREFIX;
use okapifs_protocol::wire::registry::{FIRST_MACHINE, Registry};
use okapifs_runtime::clock::{Clock, SystemClock};

/// Returns one sentence for each thing that remains exposed.
pub(super) async fn list(admin: &Admin, id: &str, held: &Inventory) -> anyhow::Result<Vec<String>> {
    let Inventory {
        liveness: _,
        client,
        has_agent: _,
        mounts: _,
        monitors,
        servers,
        unstarted: _,
        doubtful,
        tokens: _,
        mirrors,
    } = held;
    let (fleet, volumes) = (Fleet::of(admin).await?, Volume::all(admin).await?);
    let facts = fleet.registry.machines.get(id).map(|it| it.facts.clone()).unwrap_or_default();
    // Earlier commands may have removed its members.
    let had =
        |prefix: &str| servers.iter().chain(&facts.former_labels).any(|it| it.starts_with(prefix));
    let (had_server, has_lent) = (had("server-"), had(lending::PREFIX));
    let had_monitor =
        !monitors.is_empty() || facts.members.iter().any(|it| it.starts_with("monitor-"));
    let is_admin = client.as_ref().is_some_and(|client| client.policy.admin);
    let plain = volumes.iter().filter(|volume| {
        let is_lent = volume.status.class == StorageClass::LENT.name();
        volume.sealing().is_none() && if is_lent { has_lent } else { had_server }
    });
    let plain = Vec::from_iter(plain.map(|volume| volume.status.path.as_str()));
    let is_any_encrypted = volumes.iter().any(|volume| volume.sealing().is_some());

    let mut lines =
        vec!["Whatever was in its memory, and the data that its mounts had parked.".to_owned()];
    let mut add = |applies: bool, line: &str| lines.extend(applies.then(|| line.to_owned()));
    let paths = listed(&plain);
    add(
        !plain.is_empty(),
        &format!("Its disks may hold parts of the files in {paths}, which are not encrypted."),
    );
    add(
        had_server || had_monitor,
        "Its disks may hold the sizes, owners and times of all files, and all names that are not encrypted.",
    );
    for mirror in mirrors {
        add(
            true,
            &format!(
                "Its mirror {} is an unencrypted copy of {}.",
                mirror.destination, mirror.source
            ),
        );
    }
    add(
        is_any_encrypted,
        "Keys in its memory still open the shards on its disks. The keys for names cannot be rotated.",
    );
    add(
        is_any_encrypted && is_admin,
        "It was allowed to fetch the master key. If `okapifs events` shows that it did, new keys do not help.",
    );
    add(
        is_admin,
        "It was allowed to admit clients and to change their permissions: check `okapifs client list`.",
    );
    add(
        had_monitor || id == FIRST_MACHINE,
        "It may hold the key of the certificate authority. With access to your network, the thief can then read everything: keep the machine out of the network, or copy the files to a new cluster.",
    );
    for moved in fleet.status.servers.iter().filter(|one| facts.former_labels.contains(&one.name)) {
        add(
            !servers.contains(&moved.name),
            &format!(
                "{} has moved away from it. If a copy of that directory stayed behind, drain and remove the server.",
                moved.name
            ),
        );
    }

    let (now, mut valid) = (SystemClock::new().now(), tokens::all(admin).await?);
    valid.retain(|token| token.used.is_none() && token.expires >= now);
    let valid = Vec::from_iter(valid.iter().map(|token| tokens::id_of(token.hash)));
    add(
        !valid.is_empty(),
        &format!(
            "These tokens are still valid: {}. If it may have seen one, run `okapifs token revoke ID`.",
            listed(&valid)
        ),
    );
    let admitted = admitted_by(&fleet.registry, id);
    add(
        !admitted.is_empty(),
        &format!(
            "Its tokens have admitted {}. Run `okapifs machine remove --stolen` for each one that you do not know.",
            listed(&admitted)
        ),
    );
    lines.extend(kept(doubtful));
    Ok(lines)
}

/// Returns the machines that have joined with a machine's tokens, or with the tokens of those.
fn admitted_by(registry: &Registry, id: &str) -> Vec<String> {
    let (mut found, mut tokens) = (BTreeSet::new(), BTreeSet::new());
    let mut new = Vec::from_iter(registry.machines.get_key_value(id));
    while !new.is_empty() {
        for (id, entry) in new.drain(..) {
            found.insert(id);
            tokens.extend(entry.facts.tokens.iter().copied());
        }
        new.extend(registry.machines.iter().filter(|(id, entry)| {
            !found.contains(id) && entry.facts.joined_with.is_some_and(|it| tokens.contains(&it))
        }));
    }
    let valid = found.into_iter().filter(|id| !registry.machines[*id].is_revoked);
    valid.map(|id| format!("{ID_PREFIX}{id}")).collect()
}
