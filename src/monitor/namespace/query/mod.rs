//! Read-only queries on the state, for clients, the service and administrators.
//!
//! [`answer`] serves clients. It recalls nothing: the caller must already have made exclusive
//! holders commit their changes (see [`grants`](super::grants)). The rest serves the service.
//! `cluster` reads the member tables and counters, `exposure` reports the redundancy of stripes,
//! `rebuild` finds shards to rebuild, `compaction` finds stripes to rewrite, and `shards` compares
//! a server's shards with those that it should have. `survey` serves `okapifs diff`, `mirror` and
//! `du`, and `activity` serves `okapifs who` and `top`.

pub(crate) mod activity;
mod cluster;
mod compaction;
mod counts;
mod exposure;
mod holders;
mod lacking;
mod listing;
mod map;
mod outage;
mod quotas;
mod rebuild;
mod risk;
mod shards;
mod subtree;
mod survey;
mod trust;
mod volumes;

use super::fail::{Fail, answered};
use super::gates;
pub use super::inodes::path;
use super::inodes::{directory, entry, live, named};
use super::keys;
pub use super::level::follows;
pub use super::level::{level, programs};
use super::locks;
use super::paths;
use super::records::Snapshot;
use super::snapshot_view::Past;
use super::snapshots::{standing, stands};
use super::txn::{get, scan};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{
    Errno, FileKind, Ino, OpSeq, StripeId, StripeRecord, VolumeId, limits,
};
use okapifs_protocol::wire::admin::SnapshotStatus;
use okapifs_protocol::wire::mutations::is_too_long;
use okapifs_protocol::wire::path::Component;
use okapifs_protocol::wire::queries::{Answer, MapSlice, PART, Query, SnapshotEntry, SnapshotId};

pub use super::early_drops::shortened;
pub(crate) use super::encryption::{encrypted_volumes, has_plaintext_name, may_replace_master};
pub use super::encryption::{encryption, master};
pub(crate) use super::history::is_any as has_snapshots;
pub(crate) use super::holdings::{Footprint, Held, footprints};
pub(crate) use super::machines::{facts, registry};
pub(crate) use super::mirrors::{all as mirrors, is_abandoned};
pub(crate) use super::moves::spared_below;
pub(crate) use super::owner_quota::left as quota_left;
pub(crate) use super::owner_usage::STEP_INODES_MAX;
pub(crate) use super::protection::{adds_to_protected, protected_volumes, protections};
pub(crate) use super::receipts::has_receipt;
pub(crate) use super::recovery::knows;
pub use super::recovery::recovery;
pub(crate) use super::retention::{days, history_since, superfluous};
pub(crate) use super::running_time::{Clocks, running_time};
pub(crate) use super::sessions::evicted_grants;
pub(crate) use super::spared::{Budget as HistoryBudget, WHOLE as WHOLE_BUDGET};
pub(crate) use super::sweep::to_sweep;
pub use cluster::doomed;
pub use cluster::{cluster, evicted_mounts, monitors, op_seq, orphans, server, servers, session};
pub(crate) use cluster::{
    description, descriptions, drive, drives, events, evicted, goodbye, is_orphan,
    is_quick_to_free, is_stop_announced, old_replies, sessions,
};
pub(crate) use compaction::{
    Budget, ChangedStripes, Costs, Scope, Trade, find_compaction, lowers_parity,
};
pub use compaction::{Item, Looked, Outlook};
pub use counts::ShardCounts;
pub(crate) use counts::{CountChanges, shards_on};
pub(crate) use exposure::StripeWalk;
pub use exposure::{Exposure, Figures};
pub(crate) use holders::{holders, references};
pub use lacking::Lost;
pub(crate) use lacking::still_lost;
pub(crate) use map::has_piece;
pub use outage::Outage;
pub(crate) use outage::{LostShards, ShardSet};
pub use quotas::quota_rows;
pub(crate) use quotas::{census_volumes, count_progress, own_quota_rows};
pub use rebuild::{Absences, Impaired, Walk, crowded, held_by, impaired, moves, stripe};
pub(crate) use rebuild::{oldest_on, stale_copies};
pub use risk::{losses, stripes_status, to_spare, without_parity};
pub(crate) use shards::{
    Comparison, bytes_to_delete, compare, is_deleting, is_placed_on, leased_stripes, next_stripe,
    ordered_by, range_closed, shard_bytes,
};
pub use shards::{garbage, missing, open_stripes, reap_list, surplus};
pub(crate) use subtree::{has_name_in, lies_in};
pub(crate) use survey::{survey_within, volumes_under};
pub use trust::{authority, member};
pub(crate) use trust::{client_policy, clients, may_monitor, terms, tokens};
pub(crate) use volumes::{Fullness, space_of, volumes};
pub use volumes::{usage, volume_entries};

/// The default size limit for the parts of a reply that can be paged (maps and listings).
pub(crate) const ANSWER_BYTES: usize = 256 << 10;

/// Answers a client's query.
pub fn answer(read: &dyn Read, query: &Query) -> Result<Result<Answer, Errno>, StoreError> {
    answer_within(read, query, ANSWER_BYTES)
}

/// Like [`answer`], but cuts maps and listings off at about `budget` bytes, for requests with many
/// queries. Extended attribute values and link targets are always returned in full.
pub(crate) fn answer_within(
    read: &dyn Read,
    query: &Query,
    budget: usize,
) -> Result<Result<Answer, Errno>, StoreError> {
    answered(tell(read, query, budget))
}

fn tell(read: &dyn Read, query: &Query, budget: usize) -> Result<Answer, Fail> {
    Ok(match query {
        Query::Lookup { parent, name } => lookup(read, *parent, name)?,
        Query::Attr { ino } => Answer::Attr(live(read, *ino)?.attr(*ino)),
        Query::Open { ino, .. } => Answer::Map(map::slice(read, *ino, 0..1, None, budget)?),
        Query::Map { ino, offset, length, known } => {
            let range = *offset..offset.saturating_add(*length);
            Answer::Map(map::slice(read, *ino, range, *known, budget)?)
        }
        Query::ReadDir { dir, after, limit, attrs } => {
            listing::read_directory(read, *dir, *after, (*limit, *attrs), budget)?
        }
        Query::ReadLink { ino } => {
            let inode = live(read, *ino)?;
            match inode.kind {
                FileKind::Symlink => Answer::Bytes(inode.target),
                _ => return Err(Errno::Invalid.into()),
            }
        }
        Query::FirstName { ino } => Answer::FirstName(first_name(read, *ino)?),
        Query::GetXattr { ino, name } => get_xattr(read, *ino, name)?,
        Query::ListXattr { ino } => list_xattrs(read, *ino)?,
        Query::Lock { session, request } => {
            Answer::Lock(locks::in_the_way(read, *session, request)?)
        }
        Query::Space { ino } => Answer::Space(volumes::space(read, *ino)?),
        Query::Snapshots { ino } => {
            let mut all = super::parts::as_shown(read, live(read, *ino)?.volume)?;
            all.retain(|snapshot| !snapshot.name.starts_with(PART));
            Answer::Snapshots(all)
        }
        // Only the leader knows which history is being dropped, and whether servers are deleting.
        Query::Freeing { .. } => Answer::Freeing(false),
        Query::Encrypted => {
            let all = super::encryption::all(read)?.into_iter();
            Answer::Encrypted(all.map(|(volume, is)| (volume, is.sealing)).collect())
        }
        // The state contains neither keys nor the change feed.
        Query::Key { .. } | Query::Changes { .. } => return Err(Errno::Invalid.into()),
        Query::Gates { snapshot, entered, dir, ino } => {
            if !stands(read, *snapshot)? {
                return Err(Errno::Stale.into());
            }
            Answer::Gates(gates::of(read, *snapshot, *entered, (*dir, *ino))?)
        }
        Query::Survey(step) => Answer::Survey(survey::page(read, step, None)?),
        Query::AsOf { snapshot, query } => {
            if matches!(**query, Query::AsOf { .. } | Query::Survey(_) | Query::FirstName { .. })
                || !stands(read, *snapshot)?
            {
                return Err(Errno::Stale.into());
            }
            tell(&Past::new(read, *snapshot), query, budget)?
        }
    })
}

/// Returns the snapshots of a volume, oldest first.
///
/// # Errors
///
/// Fails if the store fails.
pub fn snapshots(read: &dyn Read, volume: VolumeId) -> Result<Vec<SnapshotEntry>, StoreError> {
    let entry = |(op, snapshot): (OpSeq, Snapshot)| SnapshotEntry {
        id: SnapshotId { volume, op },
        name: snapshot.name,
        time: snapshot.time,
    };
    let is_part = |(_, snapshot): &(OpSeq, Snapshot)| snapshot.part_of().is_some();
    let own = standing(read, volume).filter(|found| !found.as_ref().is_ok_and(is_part));
    own.map(|found| found.map(entry)).collect()
}

/// Returns the snapshots of all volumes that have a path.
///
/// # Errors
///
/// Fails if the store fails.
pub(crate) fn all_snapshots(read: &dyn Read) -> Result<Vec<SnapshotStatus>, StoreError> {
    let mut all = Vec::new();
    for volume in volumes(read)? {
        all.extend(snapshots(read, volume.id)?.into_iter().map(|snapshot| SnapshotStatus {
            volume: volume.path.clone(),
            name: snapshot.name,
            time: snapshot.time.seconds,
        }));
    }
    Ok(all)
}

fn lookup(read: &dyn Read, parent: Ino, name: &[u8]) -> Result<Answer, Fail> {
    if is_too_long(name) {
        return Err(Errno::NameTooLong.into());
    }
    directory(read, parent)?;
    let entry = entry(read, parent, name)?.ok_or(Errno::NotFound)?;
    Ok(Answer::Attr(named(read, entry.ino)?.attr(entry.ino)))
}

fn first_name(read: &dyn Read, ino: Ino) -> Result<Option<Component>, Fail> {
    let inode = live(read, ino)?;
    if inode.nlink == 0 {
        return Ok(None);
    }
    let dir = live(read, inode.parent)?;
    Ok(Some(paths::component(read, (inode.parent, &dir), inode.name)?))
}

fn get_xattr(read: &dyn Read, ino: Ino, name: &[u8]) -> Result<Answer, Fail> {
    live(read, ino)?;
    if name.len() > limits::XATTR_NAME_MAX {
        return Err(Errno::NoAttribute.into());
    }
    let xattr = get(read, &keys::xattr(ino, name))?.ok_or(Errno::NoAttribute)?;
    Ok(Answer::Bytes(xattr.value))
}

fn list_xattrs(read: &dyn Read, ino: Ino) -> Result<Answer, Fail> {
    if live(read, ino)?.xattr_names == 0 {
        return Ok(Answer::Names(Vec::new()));
    }
    let names = scan(read, &keys::xattrs(ino)).map(|found| found.map(|((_, name), _)| name));
    Ok(Answer::Names(names.collect::<Result<_, _>>()?))
}

/// Returns a slice of a file's map from `offset` on, or `None` if the inode does not exist.
pub fn map_of(read: &dyn Read, ino: Ino, offset: u64) -> Result<Option<MapSlice>, StoreError> {
    let slice = map::slice(read, ino, offset..u64::MAX, None, ANSWER_BYTES);
    Ok(answered(slice)?.ok())
}

/// Returns at most `limit` live stripes above `after` in ascending order, each with up to 16 inodes
/// that have data in it. Also returns true if no more stripes follow.
#[expect(clippy::type_complexity, reason = "the shape of the wire's answer, which it becomes")]
pub fn live_stripes(
    read: &dyn Read,
    after: StripeId,
    limit: usize,
) -> Result<(Vec<(StripeRecord, Vec<Ino>)>, bool), StoreError> {
    let mut found = Vec::new();
    for next in scan(read, &keys::stripes_from(StripeId(after.0.saturating_add(1)))) {
        let (id, stripe) = next?;
        if !stripe.is_live() {
            continue;
        }
        if found.len() >= limit.max(1) {
            return Ok((found, false));
        }
        found.push((stripe.record, owners(read, id)?));
    }
    Ok((found, true))
}

const OWNERS_MAX: usize = 16;

fn owners(read: &dyn Read, stripe: StripeId) -> Result<Vec<Ino>, StoreError> {
    let mut owners: Vec<Ino> = Vec::new();
    for found in scan(read, &keys::references(stripe)) {
        let ((_, ino, _), _) = found?;
        if owners.last() != Some(&ino) {
            owners.push(ino);
        }
        if owners.len() == OWNERS_MAX {
            break;
        }
    }
    Ok(owners)
}

/// Returns the kind of an inode, or `None` if it is gone.
pub(crate) fn kind_of(read: &dyn Read, ino: Ino) -> Result<Option<FileKind>, StoreError> {
    Ok(get(read, &keys::inode(ino))?.map(|inode| inode.kind))
}

/// Returns the volume of an inode, whether or not it has a name, or `None` if it is gone.
pub fn volume_of(read: &dyn Read, ino: Ino) -> Result<Option<VolumeId>, StoreError> {
    Ok(get(read, &keys::inode(ino))?.map(|inode| inode.volume))
}
