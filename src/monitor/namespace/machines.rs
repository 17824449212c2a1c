//! Records which members, labels and tokens each machine has, so that its removal finds all of them
//! and nothing else.

use std::collections::BTreeSet;

use super::level::follows;
use super::records::{Described, MachineRecord, Server};
use super::txn::{Txn, exists, get, scan, take};
use super::{keys, mirrors};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{ServerId, TokenHash};
use okapifs_protocol::wire::machines::host;
use okapifs_protocol::wire::registry::{Facts, Registry, machine_of_agent};

pub(crate) fn facts(read: &dyn Read, machine: &str) -> Result<Facts, StoreError> {
    Ok(get(read, &keys::machine(machine))?.unwrap_or_default().facts)
}

/// Returns the registry, except for the agents' presence, which only the leader knows.
pub(crate) fn registry(read: &dyn Read) -> Result<Registry, StoreError> {
    let Registry { mut machines, mut described } = Registry::default();
    for found in scan(read, &keys::members(Role::Client)) {
        let ((_, id), client) = found?;
        machines.entry(id).or_default().is_revoked = client.revoked;
    }
    for found in scan(read, &keys::members(Role::Agent)) {
        let ((_, name), agent) = found?;
        let id = machine_of_agent(&name).to_owned();
        machines.entry(id).and_modify(|entry| entry.is_node = !agent.revoked);
    }
    for found in scan(read, &keys::all::<MachineRecord>()) {
        let (id, record) = found?;
        machines.entry(id).or_default().facts = record.facts;
    }
    for record in mirrors::all(read)? {
        machines.entry(record.owner).or_default().mirrors.push(record.mirror.id);
    }
    for found in scan(read, &keys::all::<Described>()) {
        let (server, record) = found?;
        described.insert(server, record.description.client);
    }
    Ok(Registry { machines, described })
}

pub(super) fn change(
    txn: &mut Txn<'_>,
    machine: &str,
    change: impl FnOnce(&mut Facts),
) -> Result<(), StoreError> {
    if follows(txn, Rule::Machines)? {
        let mut facts = facts(txn, machine)?;
        change(&mut facts);
        txn.put(&keys::machine(machine), &MachineRecord { facts });
    }
    Ok(())
}

/// Records the labels of a removed server. A machine that has been dead since before [`Rule::Machines`] has
/// never reported its members, so the server's own description names it.
pub(super) fn forget_server(
    txn: &mut Txn<'_>,
    id: ServerId,
    server: &Server,
) -> Result<(), StoreError> {
    let all = take(txn, &keys::all::<MachineRecord>(), usize::MAX)?;
    if !all.iter().any(|(_, record)| record.facts.members.contains(&server.name))
        && let Some(machine) = get(txn, &keys::described(id))?.and_then(|it| it.description.client)
        && exists(txn, &keys::member(Role::Client, &machine))?
    {
        assign(txn, &machine, &server.name, None)?;
    }
    release(txn, &server.name, Some(server))
}

/// Takes a member away from its machine, which keeps the labels of a server.
fn release(txn: &mut Txn<'_>, member: &str, server: Option<&Server>) -> Result<(), StoreError> {
    for (id, mut record) in take(txn, &keys::all::<MachineRecord>(), usize::MAX)? {
        if record.facts.members.remove(member) {
            let labels = server.map(|one| [member, host(&one.info.address), &one.info.domain]);
            record.facts.former_labels.extend(labels.into_iter().flatten().map(str::to_owned));
            txn.put(&keys::machine(&id), &record);
        }
    }
    Ok(())
}

/// Gives a member to a machine. `server` is the member's record, if it is a server that has run.
pub(super) fn assign(
    txn: &mut Txn<'_>,
    machine: &str,
    member: &str,
    server: Option<&Server>,
) -> Result<(), StoreError> {
    if !facts(txn, machine)?.members.contains(member) {
        release(txn, member, server)?;
        change(txn, machine, |facts| facts.members.extend([member.to_owned()]))?;
    }
    Ok(())
}

/// Records that a machine knows a token. It forgets deleted tokens that have admitted no machine.
pub(super) fn add_token(
    txn: &mut Txn<'_>,
    machine: &str,
    new: TokenHash,
) -> Result<(), StoreError> {
    let all = take(txn, &keys::all::<MachineRecord>(), usize::MAX)?;
    let redeemed = BTreeSet::from_iter(all.iter().filter_map(|(_, one)| one.facts.joined_with));
    let mut tokens = BTreeSet::from([new]);
    for hash in facts(txn, machine)?.tokens {
        if redeemed.contains(&hash) || exists(txn, &keys::token(hash))? {
            tokens.insert(hash);
        }
    }
    change(txn, machine, |facts| facts.tokens = tokens)
}
