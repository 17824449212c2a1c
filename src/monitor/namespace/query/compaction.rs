//! What lies badly and is to be written anew by the janitor.
//!
//! A stripe never changes, but what is around it does. It may
//!
//! * have less parity than its volume asks for now, or than the servers had room for then;
//! * be worn: less than half of its blocks are still part of files, or were when a snapshot was made;
//! * be of another shape than it would be written in now, or on other servers, because one was away or the volume's policy is
//!   another;
//! * be sealed with a key that has been replaced;
//! * be small: bits that were synced one by one;
//! * hold the parts of files that were changed in many places: each window of such a file lies in many stripes.
//!
//! All that can be told from `S`, one record a stripe. So whoever looks for work walks over those, a bounded part at a
//! time ([`find_compaction`]), and looks at files only where there is reason to. Stripes are emptied as they are, small
//! ones in company only; what is scattered is gathered by window, when nobody has written there for a while. Each of
//! these leaves less to do than there was, whatever the sizes: none makes work for itself.
//!
//! What only snapshots show leaves a stripe with the rest of it, under the number of its file [marked](Ino::past). It is not
//! gathered: it is read when somebody looks back, and goes by itself.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::super::encryption;
use super::super::extents::overlapping;
use super::super::history;
use super::super::keys::{self, WINDOW_BYTES};
use super::super::records::{Stripe, StripeState};
use super::super::stripes::windows;
use super::super::txn::{get, scan};
use crate::monitor::store::{Read, StoreError};
use crate::types::limits::BLOCK;
use crate::types::{
    Extent, Ino, OpSeq, ServerId, ShardPlace, StorageClass, StripeId, VolumeEntry, VolumeId,
};
use crate::wire::compaction::Portion;

/// Stripes looked at at a time; and when only those at risk count, which are to be found soon.
const LOOK: usize = 5_000;
const LOOK_FOR_RISK: usize = 50_000;

/// A portion takes no more once it has so many live bytes, so many stripes, or so many extents.
const PORTION_BYTES: u64 = 16 << 20;
const PORTION_STRIPES: usize = 256;
const PORTION_EXTENTS: usize = 4096;

/// A stripe shorter than this is small.
const SMALL: u32 = 256 << 10;
/// So many small ones of about the same length are written as one.
const COMPANY: usize = 16;

/// A window is worth gathering when its extents are shorter than this on average ...
const SCATTERED: u64 = 64 << 10;
/// ... and there are so many times fewer of them afterwards.
const FEWER: usize = 4;
/// Of so many stripes in a look the windows are looked at, and so many of each: those with the most parts.
const STRIPES_OPENED: usize = 32;
const WINDOWS_OPENED: usize = 4;

type Extents = Vec<(Ino, Extent)>;

/// What somebody who looks for work knows beside the state.
#[derive(Debug, Default)]
pub struct Outlook {
    /// The first stripe to look at.
    pub from: StripeId,
    /// All volumes, by id.
    pub volumes: Vec<VolumeEntry>,
    /// Which kind of storage each server is.
    pub classes: BTreeMap<ServerId, StorageClass>,
    /// The lent servers that stay, whether they are there now or away.
    pub lenders: BTreeSet<ServerId>,
    /// In how many failure domains new stripes find a place, by the class that their volume asks for.
    pub domains: BTreeMap<StorageClass, usize>,
    /// What was written up to then and not since is left alone by its writers.
    pub quiet: OpSeq,
    /// Whether only stripes count that could have more parity.
    pub only_at_risk: bool,
    /// Whether the servers have little room left.
    pub is_short: bool,
    /// Whether programs read or write.
    pub is_busy: bool,
    /// What was handed out in this pass: once is enough, whatever became of it.
    pub handed: BTreeSet<Item>,
}

/// Something that was handed out.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Item {
    /// All of a stripe.
    Stripe(StripeId),
    /// A window of a file, by its number.
    Window(Ino, u64),
}

/// What a look has found.
#[derive(Debug)]
pub struct Looked {
    /// Something to do.
    pub portion: Option<Portion>,
    /// Where to look next; `None`: that was the end.
    pub next: Option<StripeId>,
}

/// Why a stripe is to be written anew.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Why {
    AtRisk,
    Worn,
    Misshapen,
    OldKey,
    Small,
    Scattered,
}

/// A stripe that lies badly.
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

/// Looks for something to do among the next stripes. What is found is noted as handed out.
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

/// The next stripes that lie badly, and where those begin that were not looked at.
fn survey(read: &dyn Read, outlook: &Outlook) -> Result<(Vec<Bad>, Option<StripeId>), StoreError> {
    let most = if outlook.only_at_risk { LOOK_FOR_RISK } else { LOOK };
    let encrypted = BTreeMap::from_iter(encryption::all(read)?);
    let mut bad: Vec<Bad> = Vec::new();
    let mut bytes = 0;
    for (count, found) in scan(read, &keys::stripes_from(outlook.from)).enumerate() {
        let (id, stripe) = found?;
        // All that are at risk are alike: a portion of them is enough.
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
    // Lent servers come and go by the hour: no tidying is worth the parity that it would cost at night. And stripes are as wide as
    // they are many, so the shard of one that leaves has no other place.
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

/// What to do first, and in which volume.
fn choose(
    read: &dyn Read,
    outlook: &mut Outlook,
    bad: &[Bad],
) -> Result<Option<(VolumeId, Extents)>, StoreError> {
    let mut windows = Windows::default();
    let mut batch = Vec::new();
    for one in bad.iter().filter(|one| !matches!(one.why, Why::Small | Why::Scattered)) {
        // Gathering its windows empties it as well, and what is gathered need not be moved a second time.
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

/// Small stripes of one volume and about the same length, if there are enough of them. So what they become is much
/// longer, and each byte is moved for this reason a few times at most.
fn company(bad: &[Bad]) -> Vec<&Bad> {
    let mut groups: BTreeMap<(VolumeId, u32), Vec<&Bad>> = BTreeMap::new();
    for one in bad.iter().filter(|one| one.why == Why::Small) {
        let magnitude = one.length.div_ceil(BLOCK).ilog2() / 2;
        groups.entry((one.volume, magnitude)).or_default().push(one);
    }
    groups.into_values().find(|group| group.len() >= COMPANY).unwrap_or_default()
}

/// The extents in the first of these stripes that are of that volume, kept ones included, as many as make a portion.
fn empty(
    read: &dyn Read,
    outlook: &mut Outlook,
    volume: VolumeId,
    batch: &[&Bad],
) -> Result<Extents, StoreError> {
    let (mut stripes, mut bytes, mut references) = (BTreeSet::new(), 0, 0);
    for one in batch.iter().filter(|one| one.volume == volume).take(PORTION_STRIPES) {
        // Files that share bytes have to move together, or each gets a copy.
        references += one.references as usize;
        if bytes > 0 && (bytes + one.bytes > PORTION_BYTES || references > PORTION_EXTENTS) {
            break;
        }
        bytes += one.bytes;
        stripes.insert(one.id);
        outlook.handed.insert(Item::Stripe(one.id));
    }
    // How much of each window is still to be found: it may have a long past, of which mostly nothing is wanted.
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
    // The last block of a file counts whole, and only its extents tell how many of those a stripe has.
    for one in batch.iter().filter(|one| one.why == Why::Worn && stripes.contains(&one.id)) {
        let own = extents.iter().filter(|(_, extent)| extent.stripe == one.id);
        let blocks: u32 = own.map(|(_, extent)| extent.length.div_ceil(BLOCK)).sum();
        if 2 * blocks >= one.length.div_ceil(BLOCK) {
            extents.retain(|(_, extent)| extent.stripe != one.id);
        }
    }
    Ok(extents)
}

/// Windows that were looked at.
#[derive(Default)]
struct Windows {
    stripes: usize,
    worth: BTreeMap<(Ino, u64), Option<Extents>>,
}

impl Windows {
    /// A window of which a part lies in that stripe and that is to be gathered.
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

/// The extents that begin in a window, if they are many, could be few, and all of them are quiet.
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
        // What snapshots were made between stays apart.
        let age = ages.age(extent.birth);
        runs += usize::from(last != Some((extent.offset, age)));
        last = Some((extent.end(), age));
        bytes += u64::from(extent.length);
        extents.push((ino, extent));
    }
    // A run may end in one stripe and go on in the next.
    let is_worth = extents.len() >= FEWER * (runs + 2) && extents.len() as u64 * SCATTERED > bytes;
    Ok(is_worth.then_some(extents))
}

/// The extents of a file that begin in that window of it.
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
