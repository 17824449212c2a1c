//! The table of registered storage servers.
//!
//! A server's current health is known only to the leader and is not replicated. The table holds
//! only the facts that a new leader could not learn from the servers' messages.

use super::command::Outcome;
use super::inodes::At;
use super::keys;
use super::level;
use super::machines;
use super::records::{AnnouncedStop, Described, DriveRecord, Goodbye, Move, Server};
use super::recovery;
use super::stripes;
use super::trust;
use super::txn::{Txn, exists, get, scan, take};
use crate::migrations::Rule;
use crate::store::{Read, StoreError};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{
    Epoch, OpSeq, ServerChanges, ServerDuty, ServerId, StorageClass, StripeId, StripeRecord,
    TicketKey, Weight, limits,
};
use okapifs_protocol::wire::lending;
use okapifs_protocol::wire::servers::{Description, Drive, Register};

/// The number of deletion orders that one command drops when a server is removed. Each may also
/// remove a tombstone.
const FORGOTTEN_MAX: usize = limits::COMMAND_RECORDS_MAX / 4;

/// Registers a server that has started. A known name keeps its id, and its epoch rises. That
/// invalidates acknowledgements from the previous epoch, because the disk may have been lost in
/// between. A process that registers again because it missed the reply has had its disk all along,
/// and keeps its epoch.
///
/// A known server keeps its key, so that clients' tickets survive a restart; `key` is used only for
/// a new server. An epoch that the server got from the monitors of another
/// [incarnation](super::incarnations) is never reused.
pub(super) fn register(
    txn: &mut Txn<'_>,
    at: At,
    name: &str,
    info: &Register,
    key: TicketKey,
    is_fast: bool,
) -> Result<Outcome, StoreError> {
    if let Some(refused) = level::too_old(txn, &info.program)? {
        return Ok(refused);
    }
    if get(txn, &keys::member(Role::Server, name))?.is_some_and(|member| member.revoked) {
        return Ok(Outcome::Refused(format!("{name} was removed from the cluster for good")));
    }
    if info.witnessed.state > at.op {
        return Ok(Outcome::Refused(format!("{name} names a state that no monitor was ever at")));
    }
    let (id, server) = match find(txn, name)? {
        Some((_, server)) if is_fast != (server.class == StorageClass::FAST) => {
            return Ok(Outcome::Refused(format!(
                "{name} cannot change its kind: set `fast = {}` in its server.toml again. To convert it, add a new server beside it and drain this one",
                !is_fast
            )));
        }
        Some((id, server)) => {
            let witnessed = info.witnessed.member.filter(|(of, _)| *of == id);
            let latest = witnessed.map_or(server.epoch, |(_, epoch)| epoch.max(server.epoch));
            let is_new = server.info.instance != info.instance;
            let epoch = if is_new { Epoch(latest.0 + 1) } else { server.epoch };
            let info = info.clone();
            (id, Server { epoch, info, given_up: false, birth: at.op, ..server })
        }
        None => {
            let is_lent =
                name.starts_with(lending::PREFIX) && level::follows(txn, Rule::LentClass)?;
            let class = if is_lent { StorageClass::LENT } else { StorageClass::NONE };
            let class = if is_fast { StorageClass::FAST } else { class };
            (ServerId(at.op.0), Server { class, ..Server::new(name, info, key, at.op) })
        }
    };
    forget_goodbye(txn, id)?;
    let (epoch, key) = (server.epoch, server.key);
    txn.put(&keys::server(id), &server);
    Ok(Outcome::Server { server: id, epoch, key })
}

/// Applies an administrator's changes to a server's duty, weight or class.
///
/// A drain and maintenance do not replace each other. The server then has both,
/// until a request for any other duty than maintenance ends its maintenance.
pub(super) fn set(
    txn: &mut Txn<'_>,
    at: At,
    name: &str,
    changes: ServerChanges,
) -> Result<Outcome, StoreError> {
    let Some((id, server)) = find(txn, name)? else { return Ok(unknown(name)) };
    let duty = match (server.duty, changes.duty) {
        (ServerDuty::Drain, Some(ServerDuty::Maintenance))
        | (ServerDuty::Maintenance, Some(ServerDuty::Drain))
            if level::follows(txn, Rule::LastingDrains)? =>
        {
            txn.put(&keys::announced_stop(id), &AnnouncedStop { birth: at.op });
            ServerDuty::Drain
        }
        (_, Some(new)) => {
            forget_announced_stop(txn, id)?;
            new
        }
        (old, None) => old,
    };
    let weight = changes.weight.unwrap_or(server.weight).min(Weight::MAX);
    let class = changes.class.unwrap_or(server.class);
    txn.put(&keys::server(id), &Server { duty, weight, class, birth: at.op, ..server });
    Ok(Outcome::Done)
}

fn forget_announced_stop(txn: &mut Txn<'_>, id: ServerId) -> Result<(), StoreError> {
    if exists(txn, &keys::announced_stop(id))? {
        txn.delete(&keys::announced_stop(id));
    }
    Ok(())
}

/// Records a server's description of itself.
pub(super) fn describe(
    txn: &mut Txn<'_>,
    at: At,
    id: ServerId,
    description: &Description,
) -> Result<(), StoreError> {
    let Some(server) = get(txn, &keys::server(id))? else { return Ok(()) };
    txn.put(&keys::described(id), &Described { description: description.clone(), birth: at.op });
    description
        .following
        .map_or(Ok(()), |following| recovery::followed(txn, at, (id, &server.name), following))
}

/// Records a server's drive, unless the server was removed meanwhile.
pub(super) fn describe_drive(
    txn: &mut Txn<'_>,
    id: ServerId,
    drive: &Drive,
) -> Result<(), StoreError> {
    if exists(txn, &keys::server(id))? {
        txn.put(&keys::drive(id), &DriveRecord { drive: drive.clone() });
    }
    Ok(())
}

/// Records that a lent server has said goodbye. If it does so twice, the first time counts.
pub(super) fn away(
    txn: &mut Txn<'_>,
    at: At,
    id: ServerId,
    epoch: Epoch,
) -> Result<Outcome, StoreError> {
    let is_it = |server: Server| server.epoch == epoch && !server.given_up;
    if get(txn, &keys::server(id))?.is_some_and(is_it) && !exists(txn, &keys::goodbye(id))? {
        txn.put(&keys::goodbye(id), &Goodbye { time: at.time });
    }
    Ok(Outcome::Done)
}

fn forget_goodbye(txn: &mut Txn<'_>, id: ServerId) -> Result<(), StoreError> {
    if exists(txn, &keys::goodbye(id))? {
        txn.delete(&keys::goodbye(id));
    }
    Ok(())
}

/// Gives up on a long-absent server so that its shards are rebuilt elsewhere, unless it has
/// returned with another epoch.
pub(super) fn give_up(
    txn: &mut Txn<'_>,
    at: At,
    id: ServerId,
    epoch: Epoch,
) -> Result<Outcome, StoreError> {
    if let Some(server) = get(txn, &keys::server(id))?.filter(|server| server.epoch == epoch) {
        txn.put(&keys::server(id), &Server { given_up: true, birth: at.op, ..server });
        forget_goodbye(txn, id)?;
    }
    Ok(Outcome::Done)
}

/// Removes a server permanently, provided that no stripe has a shard on it. Its pending deletion
/// orders are dropped, in steps if there are many.
pub(super) fn remove(txn: &mut Txn<'_>, at: At, name: &str) -> Result<Outcome, StoreError> {
    let Some((id, server)) = find(txn, name)? else { return Ok(unknown(name)) };
    if holds_any(txn, id)? {
        return Ok(Outcome::Refused(format!(
            "stripes still have shards on {name}: try again when `okapifs status` shows none left. Unless it is draining or given up, run `okapifs server drain {name}` first. If `okapifs check` names lost files, their shards stay until you remove those files"
        )));
    }
    for (shard, Move { to, .. }) in take(txn, &keys::all::<Move>(), usize::MAX)? {
        if to == id {
            txn.delete(&keys::shard_move(shard));
        }
    }
    let dead = take(txn, &keys::dead_shards(id), FORGOTTEN_MAX)?;
    for ((_, shard), record) in &dead {
        stripes::deleted(txn, at, id, (*shard, record))?;
    }
    if dead.len() == FORGOTTEN_MAX {
        return Ok(Outcome::Partly);
    }
    machines::forget_server(txn, id, &server)?;
    txn.delete(&keys::server(id));
    if exists(txn, &keys::described(id))? {
        txn.delete(&keys::described(id));
    }
    if exists(txn, &keys::drive(id))? {
        txn.delete(&keys::drive(id));
    }
    forget_goodbye(txn, id)?;
    forget_announced_stop(txn, id)?;
    trust::revoke(txn, at, Role::Server, name)?;
    Ok(Outcome::Done)
}

/// Returns how many of a stripe's shards are on fast servers.
pub(super) fn fast_shards(read: &dyn Read, stripe: &StripeRecord) -> Result<usize, StoreError> {
    let servers = stripe.shards.iter().map(|place| get(read, &keys::server(place.server)));
    servers
        .map(|found| Ok(usize::from(found?.is_some_and(|it| it.class == StorageClass::FAST))))
        .sum()
}

/// Returns true if any stripe has a shard on that server.
pub(super) fn holds_any(read: &dyn Read, server: ServerId) -> Result<bool, StoreError> {
    Ok(scan(read, &keys::shards_from(server, StripeId(0))).next().transpose()?.is_some())
}

impl Server {
    /// Creates the record of a server that registers for the first time.
    pub(in super::super) fn new(name: &str, info: &Register, key: TicketKey, birth: OpSeq) -> Self {
        Self {
            name: name.to_owned(),
            epoch: Epoch(1),
            key,
            info: info.clone(),
            duty: ServerDuty::default(),
            weight: Weight::default(),
            class: StorageClass::default(),
            given_up: false,
            birth,
        }
    }
}

/// Returns the server with that name.
pub(super) fn find(read: &dyn Read, name: &str) -> Result<Option<(ServerId, Server)>, StoreError> {
    let mut servers = scan(read, &keys::all::<Server>());
    servers.find(|found| found.as_ref().map_or(true, |(_, known)| known.name == name)).transpose()
}

fn unknown(name: &str) -> Outcome {
    Outcome::Refused(format!("no server is called {name}: `okapifs server list` shows all"))
}
