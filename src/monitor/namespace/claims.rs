//! The volumes of Kubernetes claims. Exclusive claims and copies begin as provisional volumes:
//!
//! ```text
//!   directory ──Create──► unfilled ──Filled──► filled ──Bind──► permanent
//!                             └──────Discard─────┴──► deleted
//! ```
//!
//! A volume without a source begins as filled. A provisional volume has no history or protection,
//! so that it can be emptied and discarded. A copy also gets its quotas only when it is bound,
//! because the reservations of buffered writes would keep a full source from fitting.
//!
//! Writable claims from snapshots are copies, because a stripe has one volume, one key and one
//! quota. The monitors record that a volume is provisional, because users can edit a claim's
//! annotations.

use std::collections::BTreeMap;

use super::command::Outcome;
use super::containers::{self, Checked};
use super::inodes::At;
use super::records::{Claim, ContainerVolume};
use super::txn::{Txn, exists, get, scan};
use super::{claim_snapshots, encryption, holds, keys, protection, query, retention};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Ino, Limit, Timestamp, VolumeChanges, VolumeId};
use okapifs_protocol::wire::claims::{Change, NewVolume, SNAPSHOT_PREFIX, Source, Stage, Volume};
use okapifs_protocol::wire::containers::{Change as ContainerChange, Settings, State};

/// The longest `NAMESPACE/NAME` that Kubernetes allows.
const CLAIM_NAME_MAX: usize = 63 + 1 + 253;

/// Returns the client's live volumes, or only the one with this name.
pub(crate) fn list(
    read: &dyn Read,
    client: &str,
    name: Option<&str>,
    now: Timestamp,
) -> Checked<Vec<Volume>> {
    let listing = match containers::list(read, client, name, now)? {
        Ok(listing) => listing,
        Err(why) => return Ok(Err(why)),
    };
    let mut volumes = Vec::new();
    for container in listing.volumes.into_iter().filter(|it| it.state == State::Live) {
        let id = VolumeId::of(container.directory);
        let claim = get(read, &keys::claim(id))?.unwrap_or_default();
        let (generation, holder) = holds::state(read, id)?;
        volumes.push(Volume {
            path: format!("{}/{}", listing.home.trim_end_matches('/'), container.name),
            container,
            claim: claim.name,
            is_single_node: claim.is_single_node,
            stage: claim.stage,
            generation,
            last_node: holds::latest(read, id)?.map(|latest| latest.hold.node),
            holder,
            has_snapshots: claim_snapshots::has_any(read, id)?,
        });
    }
    Ok(Ok(volumes))
}

pub(crate) fn names(read: &dyn Read) -> Result<BTreeMap<VolumeId, String>, StoreError> {
    scan(read, &keys::all::<Claim>()).map(|found| found.map(|(id, it)| (id, it.name))).collect()
}

pub(crate) fn is_claimed(read: &dyn Read, volume: VolumeId) -> Result<bool, StoreError> {
    exists(read, &keys::claim(volume))
}

/// Checks the client's right to make a change.
pub(crate) fn authorize(
    read: &dyn Read,
    client: &str,
    directory: Ino,
    change: &Change,
) -> Checked<()> {
    let (claim, source) = match change {
        Change::Create(new) => (new.claim.as_str(), new.source.as_ref()),
        Change::Bind(claim) => (claim.as_str(), None),
        _ => ("", None),
    };
    if claim.len() > CLAIM_NAME_MAX || claim.contains(char::is_control) {
        return Ok(Err("that is not the name of a claim: write NAMESPACE/NAME".to_owned()));
    }
    if let Some((source, _)) = source
        && let refused @ Err(_) = containers::may_use(read, client, *source)?
    {
        return Ok(refused);
    }
    containers::may_change(read, client, directory)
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
    // A change that is refused halfway must leave nothing behind.
    let mut attempt = txn.nested();
    let outcome = attempt_change(&mut attempt, at, client, VolumeId::of(directory), change)?;
    let changes = attempt.into_changes();
    if outcome == Outcome::Done {
        txn.absorb(changes);
    }
    Ok(outcome)
}

fn attempt_change(
    txn: &mut Txn<'_>,
    at: At,
    client: &str,
    id: VolumeId,
    change: &Change,
) -> Result<Outcome, StoreError> {
    let live = get(txn, &keys::container_volume(id))?.filter(|record| record.deleted.is_none());
    let Some(ContainerVolume { settings, .. }) = live else {
        return match change {
            Change::Create(new) => create(txn, at, client, id, new),
            Change::Discard | Change::DeleteSnapshot(_) => Ok(Outcome::Done),
            _ => refuse("the volume was deleted: create a new claim"),
        };
    };
    let claim = get(txn, &keys::claim(id))?.unwrap_or_default();
    match (change, &claim.stage) {
        (Change::Filled { generation }, Stage::Unfilled(source)) => {
            // A directory of a deleted snapshot may have looked empty.
            if claim_snapshots::find(txn, VolumeId::of(source.directory), &source.snapshot)?
                .is_none()
            {
                return refuse("its snapshot was deleted meanwhile: wait for the next attempt");
            }
            if holds::state(txn, id)?.0 != *generation {
                return refuse("another node has taken over the copy: wait for it");
            }
            claim_snapshots::release_source(txn, id)?;
            txn.put(&keys::claim(id), &Claim { stage: Stage::Filled, ..claim });
        }
        (Change::Bind(_), Stage::Unfilled(_)) => {
            return refuse(
                "the copy into this volume is incomplete: delete the claim, and create it again",
            );
        }
        (Change::Bind(name), stage) => {
            let bound = Claim { name: name.clone(), stage: Stage::Permanent, ..claim };
            txn.put(&keys::claim(id), &bound);
            if *stage == Stage::Filled {
                return apply_withheld_settings(txn, at, id, &settings);
            }
        }
        (Change::Discard, Stage::Unfilled(_) | Stage::Filled) => {
            return containers::apply(txn, at, client, id.directory(), &ContainerChange::Delete);
        }
        (&Change::SetRecallable { generation, is_recallable }, _) => {
            holds::update(txn, id, generation, |hold| hold.is_recallable = is_recallable)?;
        }
        (&Change::Recall { generation }, _) => {
            holds::update(txn, id, generation, |hold| hold.is_recalled = hold.is_recallable)?;
        }
        (Change::CreateSnapshot(name), _) => return claim_snapshots::create(txn, at, id, name),
        (Change::DeleteSnapshot(name), _) => return claim_snapshots::delete(txn, at, id, name),
        (Change::Create(_) | Change::Filled { .. } | Change::Discard, _) => {}
    }
    Ok(Outcome::Done)
}

fn create(
    txn: &mut Txn<'_>,
    at: At,
    client: &str,
    id: VolumeId,
    new: &NewVolume,
) -> Result<Outcome, StoreError> {
    let Some(around) = query::volume_of(txn, id.directory())? else {
        return refuse("its directory has just been removed: try again");
    };
    let history_days = new.settings.history_days.or(Some(retention::days(txn, around)?));
    let mut first = Settings { history_days: Some(0), protect_days: None, ..new.settings };
    if new.source.is_some() {
        (first.policy.bytes_max, first.policy.files_max) = (None, None);
    }
    let created = containers::create(txn, at, client, id.directory(), &first)?;
    let (Outcome::Done, Some(record)) = (&created, get(txn, &keys::container_volume(id))?) else {
        return Ok(created);
    };
    let settings = Settings { history_days, ..new.settings };
    txn.put(&keys::container_volume(id), &ContainerVolume { settings, ..record });
    let stage = match &new.source {
        None => Stage::Filled,
        Some(source) => match prepare_source(txn, at, id, source, settings.policy.bytes_max)? {
            Ok(source) => Stage::Unfilled(source),
            Err(why) => return Ok(Outcome::Refused(why)),
        },
    };
    let claim = Claim { name: new.claim.clone(), is_single_node: new.is_single_node, stage };
    txn.put(&keys::claim(id), &claim);
    Ok(Outcome::Done)
}

/// Takes a clone's temporary snapshot, and checks that the new volume suits the source.
fn prepare_source(
    txn: &mut Txn<'_>,
    at: At,
    copy: VolumeId,
    &(directory, ref named): &(Ino, Option<String>),
    quota: Option<Limit>,
) -> Checked<Source> {
    let (source, is_temporary) = (VolumeId::of(directory), named.is_none());
    let gone = || Ok(Err("its source no longer exists: delete the claim".to_owned()));
    if source == copy || !containers::is_live(txn, directory)? {
        return gone();
    }
    let snapshot = named.clone().unwrap_or_else(|| format!("{SNAPSHOT_PREFIX}clone-{copy}"));
    if is_temporary
        && let Outcome::Refused(why) = claim_snapshots::create(txn, at, source, &snapshot)?
    {
        return Ok(Err(why));
    }
    let Some(found) = claim_snapshots::find(txn, source, &snapshot)? else { return gone() };
    let needed = found.size.restore_bytes;
    if matches!(quota, Some(Limit::AtMost(bytes)) if bytes < needed) {
        return Ok(Err(format!(
            "it is smaller than its source: create the claim again with at least {}Mi",
            needed.div_ceil(1 << 20)
        )));
    }
    let sealing = |id: VolumeId| encryption::encryption(txn, id).map(|it| it.map(|it| it.sealing));
    if sealing(copy)? < sealing(source)? {
        return Ok(Err("it would encrypt less than its source: create the claim again in the source's StorageClass".to_owned()));
    }
    Ok(Ok(Source { directory, snapshot, is_temporary, used_bytes: found.size.used_bytes }))
}

fn apply_withheld_settings(
    txn: &mut Txn<'_>,
    at: At,
    id: VolumeId,
    settings: &Settings,
) -> Result<Outcome, StoreError> {
    retention::set(txn, at, id.directory(), settings.history_days.unwrap_or(0))?;
    if let Some(days @ 1..) = settings.protect_days {
        protection::begin(txn, at, id, days)?;
    }
    // No mount has buffered writes yet, so the quotas need no grace period.
    let Some(mut volume) = get(txn, &keys::volume(id))? else { return Ok(Outcome::Done) };
    let VolumeChanges { bytes_max, files_max, .. } = settings.policy;
    let quotas = VolumeChanges { bytes_max, files_max, ..VolumeChanges::default() };
    match volume.policy.changed(&quotas) {
        Ok(policy) => (volume.policy, volume.birth) = (policy, at.op),
        Err(why) => return Ok(Outcome::Refused(why)),
    }
    txn.put(&keys::volume(id), &volume);
    Ok(Outcome::Done)
}

fn refuse(why: &str) -> Result<Outcome, StoreError> {
    Ok(Outcome::Refused(why.to_owned()))
}
