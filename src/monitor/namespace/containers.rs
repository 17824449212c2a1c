//! Container volumes: the volumes that a client may manage without being an administrator.
//!
//! ```text
//!   absent ──mkdir──► directory ──Create──► live ──Delete──► deleted ──rm -r──► absent
//! ```
//!
//! Any number of machines may take these steps at once, and may die between them. `Create` applies
//! all settings in one command, so no container sees a volume without its quota or encryption. A
//! live volume cannot be removed, so a late `rmdir` never hits a newer volume with the same name.
//! No container volume can be renamed, so a client cannot move one into its own directory.

use std::collections::BTreeSet;

use super::command::Outcome;
use super::inodes::{At, entry, path};
use super::records::{ContainerVolume, HoldRecord, Snapshot};
use super::txn::{Txn, exists, get, scan};
use super::{
    claim_snapshots, events, keys, protection, query, retention, snapshots, usage, volumes,
};
use crate::store::{Read, StoreError};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{FileKind, Ino, Limit, OpSeq, Timestamp, VolumeChanges, VolumeId};
use okapifs_protocol::wire::admin::{counted, listed};
use okapifs_protocol::wire::containers::{Change, Listing, Settings, State, Volume};
use okapifs_protocol::wire::events::EventKind;

/// The directory for the volumes of an administrator's machine, unless another one is set.
const DEFAULT_HOME: &str = "/containers";
/// After this many seconds, other clients take over the removal of a deleted volume's files.
const PURGE_TIMEOUT_S: u64 = 3600;

/// The inner error is a sentence for the user.
pub(super) type Checked<T> = Result<Result<T, String>, StoreError>;

/// Returns the client's volumes, or only the one with this name.
pub(crate) fn list(
    read: &dyn Read,
    client: &str,
    name: Option<&str>,
    now: Timestamp,
) -> Checked<Listing> {
    let (home, path) = match home(read, client)? {
        Ok(home) => home,
        Err(why) => return Ok(Err(why)),
    };
    let candidates: Vec<Ino> = match (home, name) {
        (None, _) => Vec::new(),
        (Some(home), Some(name)) => {
            Vec::from_iter(entry(read, home, name.as_bytes())?.map(|it| it.ino))
        }
        (Some(_), None) => scan(read, &keys::all::<ContainerVolume>())
            .map(|found| found.map(|(volume, _)| volume.directory()))
            .collect::<Result<_, _>>()?,
    };
    let mut volumes: Vec<Volume> = Vec::new();
    for directory in candidates {
        let id = VolumeId::of(directory);
        let inode = get(read, &keys::inode(directory))?
            .filter(|it| it.nlink > 0 && Some(it.parent) == home);
        let Some((inode, record)) = inode.zip(get(read, &keys::container_volume(id))?) else {
            continue;
        };
        let state = match record.deleted {
            None => State::Live,
            Some((by, time))
                if by.as_deref() == Some(client)
                    || now.seconds.abs_diff(time.seconds) > PURGE_TIMEOUT_S =>
            {
                State::DeletedHere
            }
            Some(_) => State::DeletedElsewhere,
        };
        volumes.push(Volume {
            name: String::from_utf8_lossy(&inode.name).into_owned(),
            directory,
            state,
            settings: record.settings,
            quota_bytes: quota(read, id)?,
            used_bytes: usage::of(read, id)?.bytes,
        });
    }
    Ok(Ok(Listing { subtree: subtree(read, client)?, home: path, volumes }))
}

/// Returns when one of the client's volumes was created, in seconds since 1970.
pub(crate) fn created(read: &dyn Read, client: &str, directory: Ino) -> Checked<Option<i64>> {
    let inode = get(read, &keys::inode(directory))?.filter(|inode| inode.nlink > 0);
    Ok(may_use(read, client, directory)?.map(|()| Some(inode?.crtime.seconds)))
}

/// Checks the client's right to make a change.
pub(crate) fn authorize(
    read: &dyn Read,
    client: &str,
    directory: Ino,
    change: &Change,
) -> Checked<()> {
    match change {
        Change::ForceDelete if query::client_policy(read, client)?.admin => Ok(Ok(())),
        Change::ForceDelete => Ok(Err("only an administrator may do this".to_owned())),
        Change::Create(_) | Change::Grow(_) => may_change(read, client, directory),
        Change::Use | Change::Delete => may_use(read, client, directory),
    }
}

pub(crate) fn may_change(read: &dyn Read, client: &str, directory: Ino) -> Checked<()> {
    if query::client_policy(read, client)?.read_only {
        return Ok(Err(read_only(client)));
    }
    may_use(read, client, directory)
}

pub(crate) fn may_use(read: &dyn Read, client: &str, directory: Ino) -> Checked<()> {
    let inode = get(read, &keys::inode(directory))?.filter(|inode| inode.nlink > 0);
    Ok(home(read, client)?.and_then(|(home, path)| match inode {
        Some(inode) if Some(inode.parent) != home => {
            Err(format!("client {client} may manage volumes only in {path}"))
        }
        _ => Ok(()),
    }))
}

pub(super) fn apply(
    txn: &mut Txn<'_>,
    at: At,
    client: &str,
    directory: Ino,
    change: &Change,
) -> Result<Outcome, StoreError> {
    if let Err(why) = authorize(txn, client, directory, change)? {
        return Ok(Outcome::Refused(why));
    }
    let id = VolumeId::of(directory);
    let live = get(txn, &keys::container_volume(id))?.filter(|record| record.deleted.is_none());
    match (change, live) {
        (Change::Create(settings), None) => create(txn, at, client, directory, settings),
        (Change::Grow(_) | Change::Use, None) => {
            Ok(Outcome::Refused("the volume has just been deleted: create it again".to_owned()))
        }
        (Change::Grow(bytes), Some(_)) if quota(txn, id)?.is_some_and(|quota| quota < *bytes) => {
            let bytes_max = Some(Limit::AtMost(*bytes));
            volumes::set(
                txn,
                at,
                directory,
                &VolumeChanges { bytes_max, ..VolumeChanges::default() },
            )
        }
        (Change::Use, Some(mut record)) => {
            record.users.insert(client.to_owned());
            txn.put(&keys::container_volume(id), &record);
            Ok(Outcome::Done)
        }
        (Change::Delete | Change::ForceDelete, Some(mut record)) => {
            record.users.retain(|user| user != client && *change == Change::Delete);
            txn.put(&keys::container_volume(id), &record);
            if *change == Change::Delete && query::client_policy(txn, client)?.read_only {
                return Ok(Outcome::Refused(read_only(client)));
            }
            // `okapifs volume delete` removes the files itself, so no plugin should begin with
            // that.
            let remover = (*change == Change::Delete).then(|| client.to_owned());
            delete(
                txn,
                at,
                client,
                id,
                &ContainerVolume { deleted: Some((remover, at.time)), ..record },
            )
        }
        _ => Ok(Outcome::Done),
    }
}

/// Returns true if the directory is a container volume that was not deleted.
pub(super) fn is_live(read: &dyn Read, directory: Ino) -> Result<bool, StoreError> {
    Ok(get(read, &keys::container_volume(VolumeId::of(directory)))?
        .is_some_and(|it| it.deleted.is_none()))
}

/// Finds a directory by its absolute path, without following symbolic links.
pub(crate) fn directory_at(read: &dyn Read, path: &str) -> Result<Option<Ino>, StoreError> {
    let mut directory = Ino::ROOT;
    for name in path.split('/').filter(|name| !name.is_empty()) {
        match entry(read, directory, name.as_bytes())? {
            Some(entry) if entry.kind == FileKind::Directory => directory = entry.ino,
            _ => return Ok(None),
        }
    }
    Ok(Some(directory))
}

/// Returns the path of a directory that still exists.
pub(super) fn path_of(
    read: &dyn Read,
    directory: Option<Ino>,
) -> Result<Option<String>, StoreError> {
    let Some(directory) = directory else { return Ok(None) };
    Ok(path(read, directory)?.map(String::from_utf8_lossy_owned))
}

pub(super) fn create(
    txn: &mut Txn<'_>,
    at: At,
    client: &str,
    directory: Ino,
    settings: &Settings,
) -> Result<Outcome, StoreError> {
    let created = volumes::create(txn, at, directory, &settings.policy, settings.sealing)?;
    let (Outcome::Done, Some(mut inode)) = (&created, get(txn, &keys::inode(directory))?) else {
        return Ok(created);
    };
    let (id, policy) = (VolumeId::of(directory), query::client_policy(txn, client)?);
    inode.uid = settings.uid.map_or(inode.uid, |uid| policy.to_cluster(uid));
    inode.gid = settings.gid.map_or(inode.gid, |gid| policy.to_cluster(gid));
    inode.mode = settings.mode.unwrap_or(inode.mode) & 0o7777;
    txn.put(&keys::inode(directory), &inode);
    if let Some(days) = settings.history_days {
        retention::set(txn, at, directory, days)?;
    }
    if let Some(days @ 1..) = settings.protect_days {
        protection::begin(txn, at, id, days)?;
    }
    let record = ContainerVolume { settings: *settings, users: BTreeSet::new(), deleted: None };
    txn.put(&keys::container_volume(id), &record);
    Ok(Outcome::Done)
}

/// Stores the `record` of a deleted volume, and drops its history. Clients remove its files
/// afterwards.
fn delete(
    txn: &mut Txn<'_>,
    at: At,
    client: &str,
    id: VolumeId,
    record: &ContainerVolume,
) -> Result<Outcome, StoreError> {
    let all: Vec<(OpSeq, Snapshot)> = snapshots::standing(txn, id).collect::<Result<_, _>>()?;
    if let Some(why) = obstacle(txn, id, record, &all)? {
        return Ok(Outcome::Refused(why));
    }
    retention::set(txn, at, id.directory(), 0)?;
    for (op, snapshot) in all.into_iter().filter(|(_, snapshot)| snapshot.is_automatic()) {
        txn.put(&keys::snapshot(id, op), &Snapshot { deleted: true, ..snapshot });
    }
    txn.put(&keys::container_volume(id), record);
    end_claim(txn, id)?;
    let used = usage::of(txn, id)?;
    let (files, bytes) =
        (counted(used.inodes.saturating_sub(1), "file"), counted(used.bytes, "byte"));
    let text = format!("client {client} deleted it with {files} ({bytes}) and its history");
    events::add_about_volume(txn, at, EventKind::VolumeDeleted, id, &text)?;
    Ok(Outcome::Done)
}

/// Removes the records of a deleted volume's Kubernetes claim, and recalls its hold.
fn end_claim(txn: &mut Txn<'_>, id: VolumeId) -> Result<(), StoreError> {
    claim_snapshots::release_source(txn, id)?;
    if exists(txn, &keys::claim(id))? {
        txn.delete(&keys::claim(id));
    }
    if let Some(hold) = get(txn, &keys::hold(id))? {
        txn.put(&keys::hold(id), &HoldRecord { is_recalled: true, ..hold });
    }
    claim_snapshots::forget_all(txn, id)
}

/// Returns why a volume must not be deleted.
fn obstacle(
    read: &dyn Read,
    id: VolumeId,
    record: &ContainerVolume,
    snapshots: &[(OpSeq, Snapshot)],
) -> Result<Option<String>, StoreError> {
    let mut users: Vec<&str> = Vec::new();
    for user in &record.users {
        if query::member(read, Role::Client, user)?.is_none_or(|member| !member.revoked) {
            users.push(user);
        }
    }
    let path = path_of(read, Some(id.directory()))?.unwrap_or_default();
    Ok(Some(if !users.is_empty() {
        format!(
            "{path} is also used by {}: remove the volume there too, or run `okapifs volume delete MOUNT{path}`",
            listed(&users)
        )
    } else if exists(read, &keys::protection(id))? {
        format!(
            "{path} is protected: run `okapifs volume set MOUNT{path} --protect off`, and wait until that takes effect"
        )
    } else if let Some((_, Snapshot { name, .. })) = snapshots.iter().find(|(_, it)| it.is_named())
    {
        format!(
            "{path} has the named snapshot {name}: delete it with `okapifs snapshot delete` first"
        )
    } else if query::volumes_under(read, id.directory())?.len() > 1 {
        format!(
            "{path} contains another volume: delete that one with `okapifs volume delete` first"
        )
    } else {
        return Ok(None);
    }))
}

/// Returns the client's directory for volumes and its path. The default one may not exist yet.
fn home(read: &dyn Read, client: &str) -> Checked<(Option<Ino>, String)> {
    let (directory, path) = match get(read, &keys::volume_home(client))?.and_then(|it| it.directory)
    {
        None if query::client_policy(read, client)?.admin => {
            (directory_at(read, DEFAULT_HOME)?, Some(DEFAULT_HOME.to_owned()))
        }
        directory => (directory, path_of(read, directory)?),
    };
    let subtree = subtree(read, client)?;
    let problem = match path {
        Some(path) if std::path::Path::new(&path).starts_with(&subtree) => {
            return Ok(Ok((directory, path)));
        }
        Some(path) => {
            format!("is restricted to {subtree}, but its directory for volumes is {path}")
        }
        None => "has no directory for container volumes".to_owned(),
    };
    Ok(Err(format!(
        "client {client} {problem}: run `okapifs client set {client} --volumes /DIR` as an administrator"
    )))
}

fn read_only(client: &str) -> String {
    format!(
        "client {client} is read-only: run `okapifs client set {client} --rw` as an administrator"
    )
}

fn subtree(read: &dyn Read, client: &str) -> Result<String, StoreError> {
    Ok(format!("/{}", String::from_utf8_lossy(&query::client_policy(read, client)?.subtree)))
}

fn quota(read: &dyn Read, id: VolumeId) -> Result<Option<u64>, StoreError> {
    Ok(get(read, &keys::volume(id))?.and_then(|volume| volume.policy.bytes_max))
}
