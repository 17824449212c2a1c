//! Finds stripes that the janitor should compact or re-encode.
//!
//! A stripe never changes, but its circumstances do. It needs rewriting if it:
//!
//! * has less parity than its volume now requires, or was written with less because too few servers
//!   had space;
//! * is worn, meaning that less than half of its blocks still belong to files or snapshots;
//! * has a different width or different servers than it would get now, because a server was away or
//!   the volume's policy has changed;
//! * is encrypted with a key that has been replaced;
//! * is small, as happens when small writes are synced one by one;
//! * holds parts of fragmented files, in which each window is spread over many stripes.
//!
//! The stripe's `S` record shows all of this. The search ([`find_compaction`]) therefore scans
//! those records, a bounded number at a time, and reads file maps only where there is a reason to.
//! Stripes are emptied as they are, and small ones only in groups. Fragmented files are
//! defragmented window by window, once a window has not been written for a while. Each of these
//! actions reduces the remaining work, whatever the sizes, so none of them creates more work for
//! itself.
//!
//! Data that only snapshots show is moved together with the rest of its stripe, under the
//! [marked](Ino::snapshot_view) number of its file. It is not defragmented, because it is read only through
//! snapshots and eventually expires.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::super::encryption;
use super::super::extents::overlapping;
use super::super::history;
use super::super::keys::{self, WINDOW_BYTES};
use super::super::records::{Stripe, StripeState};
use super::super::stripes::windows;
use super::super::txn::{get, scan};
use crate::env::knob;
use crate::monitor::store::{Read, StoreError};
use crate::types::limits::BLOCK;
use crate::types::{
    Extent, Ino, OpSeq, ServerId, ShardPlace, StorageClass, StripeId, VolumeEntry, VolumeId,
};
use crate::wire::compaction::Portion;

/// The number of stripes examined per call. The second limit applies to a search for stripes at
/// risk, which must be found quickly.
const LOOK: usize = 5_000;
const LOOK_FOR_RISK: usize = 50_000;

/// A portion is full once it has this many live bytes, stripes or extents.
const PORTION_BYTES: u64 = 16 << 20;
const PORTION_STRIPES: usize = 256;
const PORTION_EXTENTS: usize = 4096;

/// A stripe shorter than this is small.
const SMALL: u32 = 256 << 10;
/// Small stripes of similar length are merged once there are this many.
const COMPANY: usize = 16;

/// A window is worth defragmenting if its extents are shorter than this on average ...
const SCATTERED: u64 = 64 << 10;
/// ... and their number would shrink by this factor.
const FEWER: usize = 4;
/// Each call examines the windows of this many stripes, and this many windows per stripe: those
/// with the most parts.
const STRIPES_OPENED: usize = 32;
const WINDOWS_OPENED: usize = 4;

type Extents = Vec<(Ino, Extent)>;

/// The inputs of a search that are not part of the replicated state.
#[derive(Debug, Default)]
pub struct Outlook {
    /// The first stripe to look at.
    pub from: StripeId,
    /// All volumes, by id.
    pub volumes: Vec<VolumeEntry>,
    /// The storage class of each server.
    pub classes: BTreeMap<ServerId, StorageClass>,
    /// The lent servers that remain in the cluster, whether they are currently present or away.
    pub lenders: BTreeSet<ServerId>,
    /// The number of failure domains available to new stripes, by the class that their volume
    /// requires.
    pub domains: BTreeMap<StorageClass, usize>,
    /// Data that was last written at or before this action counts as idle.
    pub quiet: OpSeq,
    /// Whether to consider only stripes that could have more parity.
    pub only_at_risk: bool,
    /// Whether the servers are short of space.
    pub is_short: bool,
    /// Whether programs are reading or writing.
    pub is_busy: bool,
    /// The work already handed out in this pass. Each item is handed out once, whatever the result.
    pub handed: BTreeSet<Item>,
}

/// A unit of work that was handed out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Item {
    /// A whole stripe.
    Stripe(StripeId),
    /// A window of a file, by its number.
    Window(Ino, u64),
}

/// The result of one search.
#[derive(Debug)]
pub struct Looked {
    /// The work that was found.
    pub portion: Option<Portion>,
    /// Where to continue; `None` at the end.
    pub next: Option<StripeId>,
}

/// The reason to rewrite a stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Why {
    AtRisk,
    Worn,
    Misshapen,
    OldKey,
    Small,
    Scattered,
}

/// A stripe that needs rewriting.
#[derive(Debug)]
struct Bad {
    id: StripeId,
    why: Why,
    volume: VolumeId,
    length: u32,
    bytes: u64,
    references: u32,
    is_scattered: bool,
}

/// Searches the next stripes for work, and records the work that it finds as handed out.
pub fn find_compaction(read: &dyn Read, outlook: &mut Outlook) -> Result<Looked, StoreError> {
    let (bad, next) = survey(read, outlook)?;
    let Some((volume, extents)) = choose(read, outlook, &bad)? else {
        return Ok(Looked { portion: None, next });
    };
    let next = bad.first().map(|first| first.id);
    if extents.is_empty() {
        return Ok(Looked { portion: None, next });
    }
    let ids: BTreeSet<StripeId> = extents.iter().map(|(_, extent)| extent.stripe).collect();
    let mut stripes = Vec::with_capacity(ids.len());
    for id in ids {
        stripes.extend(get(read, &keys::stripe(id))?.map(|stripe| stripe.record));
    }
    let is_urgent = outlook.only_at_risk || outlook.is_short;
    let portion = Portion { volume, extents, stripes, is_urgent, is_busy: outlook.is_busy };
    Ok(Looked { portion: Some(portion), next })
}

/// Returns the next stripes that need rewriting, and the first stripe that was not examined.
fn survey(read: &dyn Read, outlook: &Outlook) -> Result<(Vec<Bad>, Option<StripeId>), StoreError> {
    let most = if outlook.only_at_risk { LOOK_FOR_RISK } else { LOOK };
    let encrypted = BTreeMap::from_iter(encryption::all(read)?);
    let mut bad: Vec<Bad> = Vec::new();
    let mut bytes = 0;
    for (count, found) in scan(read, &keys::stripes_from(outlook.from)).enumerate() {
        let (id, stripe) = found?;
        // All stripes at risk are equally urgent, so one portion of them is enough.
        if count == most || (outlook.only_at_risk && bytes >= PORTION_BYTES) {
            return Ok((bad, Some(id)));
        }
        if outlook.handed.contains(&Item::Stripe(id)) {
            continue;
        }
        if let Some(one) =
            examine(id, &stripe, outlook, encrypted.get(&stripe.volume).map(|is| is.newest))
        {
            let is_in_portion = bad.first().is_none_or(|first| first.volume == one.volume);
            bytes += if is_in_portion { one.bytes } else { 0 };
            bad.push(one);
        }
    }
    Ok((bad, None))
}

fn examine(id: StripeId, stripe: &Stripe, outlook: &Outlook, key: Option<OpSeq>) -> Option<Bad> {
    let StripeState::Live { parts, bytes, references } = stripe.state else { return None };
    let found = outlook.volumes.binary_search_by_key(&stripe.volume, |volume| volume.id).ok()?;
    let (volume, length) = (&outlook.volumes[found], stripe.record.content_bytes());
    let domains = outlook.domains.get(&volume.class).copied().unwrap_or(0);
    let (is, now) = (stripe.record.width, volume.stripe_width(domains, length)?);
    let at_best = volume.stripe_width(usize::MAX, length)?;
    let is_better = now == at_best || (now.parity == is.parity && now.data > is.data);
    // Lent servers come and go by the hour, and no cleanup is worth the parity that it would cost
    // at night. Stripes also span all lent servers, so the shard of a departing server has nowhere
    // else to go.
    let is_lent = volume.class == StorageClass::LENT;
    let of_all = volume.stripe_width(outlook.lenders.len(), length).filter(|_| is_lent);
    let keeps_parity = now.parity >= of_all.map_or(is.parity, |all| all.parity.min(is.parity));
    let is_foreign = |place: &ShardPlace| match is_lent {
        true => !outlook.lenders.contains(&place.server),
        false => {
            outlook.classes.get(&place.server).is_some_and(|class| !volume.class.takes(*class))
        }
    };
    let is_misplaced = keeps_parity && stripe.record.shards.iter().any(is_foreign);
    let is_scattered = u64::from(parts) * SCATTERED > bytes;
    let why = if now.parity > is.parity {
        Why::AtRisk
    } else if outlook.only_at_risk || (is_lent && !keeps_parity) {
        return None;
    } else if is_misplaced || (now != is && is_better) {
        Why::Misshapen
    } else if keeps_parity && stripe.record.codec.seal().map(|seal| seal.key.birth) != key {
        Why::OldKey
    } else if length >= SMALL
        && 2 * bytes.max(u64::from(references) * u64::from(BLOCK)) < u64::from(length)
    {
        Why::Worn
    } else if length < SMALL && stripe.birth <= outlook.quiet {
        Why::Small
    } else if is_scattered {
        Why::Scattered
    } else {
        return None;
    };
    Some(Bad { id, why, volume: stripe.volume, length, bytes, references, is_scattered })
}

/// Chooses the extents to rewrite first, and returns them with their volume.
fn choose(
    read: &dyn Read,
    outlook: &mut Outlook,
    bad: &[Bad],
) -> Result<Option<(VolumeId, Extents)>, StoreError> {
    let mut windows = Windows::default();
    let mut batch = Vec::new();
    for one in bad.iter().filter(|one| !matches!(one.why, Why::Small | Why::Scattered)) {
        // Defragmenting its windows also empties the stripe, and avoids moving the same data twice.
        if one.why == Why::Worn
            && one.is_scattered
            && let Some(window) = windows.worth_gathering(read, outlook, one.id)?
        {
            if batch.is_empty() {
                return Ok(Some((one.volume, windows.hand_out(outlook, window))));
            }
            continue;
        }
        batch.push(one);
    }
    if batch.is_empty() {
        batch = company(bad);
    }
    if let Some(first) = batch.first() {
        let volume = first.volume;
        return Ok(Some((volume, empty(read, outlook, volume, &batch)?)));
    }
    for one in bad.iter().filter(|one| one.why == Why::Scattered) {
        if let Some(window) = windows.worth_gathering(read, outlook, one.id)? {
            return Ok(Some((one.volume, windows.hand_out(outlook, window))));
        }
    }
    Ok(None)
}

/// Returns small stripes of one volume and of similar length, if there are enough. The merged
/// stripe is then much longer, so each byte is moved only a few times for this reason.
fn company(bad: &[Bad]) -> Vec<&Bad> {
    let mut groups: BTreeMap<(VolumeId, u32), Vec<&Bad>> = BTreeMap::new();
    for one in bad.iter().filter(|one| one.why == Why::Small) {
        let magnitude = one.length.div_ceil(BLOCK).ilog2() / 2;
        groups.entry((one.volume, magnitude)).or_default().push(one);
    }
    groups.into_values().find(|group| group.len() >= knob(COMPANY, 4)).unwrap_or_default()
}

/// Returns one portion of extents, including kept ones, from the first of these stripes that belong
/// to that volume.
fn empty(
    read: &dyn Read,
    outlook: &mut Outlook,
    volume: VolumeId,
    batch: &[&Bad],
) -> Result<Extents, StoreError> {
    let (mut stripes, mut bytes, mut references) = (BTreeSet::new(), 0, 0);
    for one in batch.iter().filter(|one| one.volume == volume).take(PORTION_STRIPES) {
        // Files that share data must move together, or each would get its own copy.
        references += one.references as usize;
        if bytes > 0 && (bytes + one.bytes > PORTION_BYTES || references > PORTION_EXTENTS) {
            break;
        }
        bytes += one.bytes;
        stripes.insert(one.id);
        outlook.handed.insert(Item::Stripe(one.id));
    }
    // The bytes still to be found in each window. A window may have a long history, most of which
    // is irrelevant here.
    let mut left: BTreeMap<(Ino, u64), i64> = BTreeMap::new();
    for &stripe in &stripes {
        for found in scan(read, &keys::references(stripe)) {
            let ((_, ino, window), reference) = found?;
            *left.entry((ino, window)).or_default() += reference.bytes.cast_signed();
        }
    }
    let mut extents = Vec::new();
    for (ino, window) in left.keys().copied().collect::<Vec<_>>() {
        let from = window * WINDOW_BYTES;
        let live = beginning_in(read, ino, window)?.map(|extent| (ino, extent));
        let kept = history::kept_extents(read, ino, from, from + WINDOW_BYTES);
        let mut all = live.chain(kept.map(|extent| (ino.past(), extent)));
        while left[&(ino, window)] > 0
            && let Some((named, extent)) = all.next()
        {
            let extent = extent?;
            if stripes.contains(&extent.stripe) {
                for (window, bytes) in windows(&extent) {
                    *left.entry((ino, window)).or_default() -= bytes;
                }
                extents.push((named, extent));
            }
        }
        if extents.len() >= PORTION_EXTENTS {
            break;
        }
    }
    // A file's last block counts in full, and only the extents show how many such blocks a stripe
    // has.
    for one in batch.iter().filter(|one| one.why == Why::Worn && stripes.contains(&one.id)) {
        let own = extents.iter().filter(|(_, extent)| extent.stripe == one.id);
        let blocks: u32 = own.map(|(_, extent)| extent.length.div_ceil(BLOCK)).sum();
        if 2 * blocks >= one.length.div_ceil(BLOCK) {
            extents.retain(|(_, extent)| extent.stripe != one.id);
        }
    }
    Ok(extents)
}

/// The windows that have been examined.
#[derive(Default)]
struct Windows {
    stripes: usize,
    worth: BTreeMap<(Ino, u64), Option<Extents>>,
}

impl Windows {
    /// Returns a window that has data in that stripe and is worth defragmenting.
    fn worth_gathering(
        &mut self,
        read: &dyn Read,
        outlook: &Outlook,
        stripe: StripeId,
    ) -> Result<Option<(Ino, u64)>, StoreError> {
        self.stripes += 1;
        if self.stripes > STRIPES_OPENED {
            return Ok(None);
        }
        let mut windows = Vec::new();
        for found in scan(read, &keys::references(stripe)) {
            let ((_, ino, window), reference) = found?;
            windows.push((reference.parts, ino, window));
        }
        windows.sort_unstable_by(|one, other| other.cmp(one));
        for (_, ino, window) in windows.into_iter().take(WINDOWS_OPENED) {
            let place = (ino, window);
            if outlook.handed.contains(&Item::Window(ino, window)) {
                continue;
            }
            let worth = match self.worth.entry(place) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(unknown) => unknown.insert(scattered(read, place, outlook.quiet)?),
            };
            if worth.is_some() {
                return Ok(Some(place));
            }
        }
        Ok(None)
    }

    fn hand_out(&mut self, outlook: &mut Outlook, (ino, window): (Ino, u64)) -> Extents {
        outlook.handed.insert(Item::Window(ino, window));
        self.worth.remove(&(ino, window)).flatten().unwrap_or_default()
    }
}

/// Returns the extents that begin in a window, if there are many, they could be merged into few,
/// and all are idle.
fn scattered(
    read: &dyn Read,
    (ino, window): (Ino, u64),
    quiet: OpSeq,
) -> Result<Option<Extents>, StoreError> {
    let Some(inode) = get(read, &keys::inode(ino))? else { return Ok(None) };
    let ages = history::ages(read, inode.volume.present())?;
    let (mut extents, mut bytes) = (Vec::new(), 0);
    let (mut runs, mut last) = (0, None);
    for extent in beginning_in(read, ino, window)? {
        let extent = extent?;
        if extent.birth > quiet {
            return Ok(None);
        }
        // Extents with a snapshot between their births cannot be merged.
        let age = ages.age(extent.birth);
        runs += usize::from(last != Some((extent.offset, age)));
        last = Some((extent.end(), age));
        bytes += u64::from(extent.length);
        extents.push((ino, extent));
    }
    // A run may end in one stripe and continue in the next.
    let is_worth = extents.len() >= FEWER * (runs + 2) && extents.len() as u64 * SCATTERED > bytes;
    Ok(is_worth.then_some(extents))
}

/// Returns the extents that begin in that window of a file.
fn beginning_in<'a>(
    read: &'a dyn Read,
    ino: Ino,
    window: u64,
) -> Result<impl Iterator<Item = Result<Extent, StoreError>> + use<'a>, StoreError> {
    let from = window * WINDOW_BYTES;
    let touching = overlapping(read, ino, from, from + WINDOW_BYTES)?;
    let begins = move |extent: &Result<Extent, StoreError>| {
        extent.as_ref().map_or(true, |extent| extent.offset >= from)
    };
    Ok(touching.filter(begins))
}
