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
//! * is small, because its writer was slow or synced often;
//! * holds parts of fragmented files, in which each window is spread over many stripes.
//!
//! The stripe's `S` record shows all of this. The search ([`find_compaction`]) therefore scans
//! those records, a bounded number at a time, and reads file maps only where there is a reason to.
//! Stripes are emptied as they are, and small ones only in groups. Fragmented files are
//! defragmented [window by window](windows), once a window has not been written for a while. Each
//! of these actions reduces the remaining work, whatever the sizes, so none of them creates more
//! work for itself.
//!
//! No reason justifies less parity ([`parity_to_keep`]). Servers can fail after the search, so the
//! leader checks the new stripe again ([`lowers_parity`]).
//!
//! Below the floor, a [budget] admits only the rewrites that cost no space.
//!
//! Data that only snapshots show is moved together with the rest of its stripe, under the
//! [marked](Ino::snapshot_view) number of its file. It is not defragmented, because it is read only
//! through snapshots and eventually expires.

mod budget;
mod changed;
mod reasons;
mod windows;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use self::budget::{Budget, Trade};
pub(crate) use self::changed::ChangedStripes;
use self::reasons::{Verdict, examine};
use self::windows::{Opened, Windows, beginning_in};
use super::super::keys::{self, WINDOW_BYTES};
use super::super::records::Stripe;
use super::super::txn::{get, scan};
use super::super::{encryption, history, stripes};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::limits::BLOCK;
use okapifs_protocol::types::{
    Extent, Ino, OpSeq, RoomKind, ServerId, StorageClass, StripeId, StripeRecord, VolumeEntry,
    VolumeId, Width, scale,
};
use okapifs_protocol::wire::compaction::{Portion, Relocate, is_worth_the_reserve, live_bytes};
use okapifs_runtime::knob;

/// The number of stripes examined per call. The second limit applies to a search for stripes at
/// risk, which must be found quickly.
const LOOK: usize = 5_000;
const LOOK_FOR_RISK: usize = 50_000;

/// A portion is full once it has this many live bytes, stripes or extents.
const PORTION_BYTES: u64 = 16 << 20;
const PORTION_STRIPES: usize = 256;
const PORTION_EXTENTS: usize = 4096;

/// Small stripes of similar length are merged once there are this many.
const COMPANY: usize = 16;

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
    /// The stripes that this pass has handed out, and the windows that it has opened. Each item
    /// gets one turn, whatever the result.
    pub handed: BTreeSet<Item>,
}

impl Outlook {
    fn volume(&self, id: VolumeId) -> Option<&VolumeEntry> {
        self.volumes.get(self.volumes.binary_search_by_key(&id, |volume| volume.id).ok()?)
    }
}

/// Limits on a search. The default has none.
#[derive(Debug, Default)]
pub(crate) struct Scope {
    /// The only ranges of stripes to examine.
    pub(crate) changed: Option<ChangedStripes>,
    /// The windows of a stripe are opened only if it has changed at or after this action.
    pub(crate) open_from: OpSeq,
    /// The volumes that have too little free space for defragmentation. It gives a clone its own
    /// copy of the data, and snapshots may keep the old stripes.
    pub(crate) cramped: BTreeSet<VolumeId>,
    /// The volumes whose rewrites must cost no space.
    pub(crate) budgets: BTreeMap<VolumeId, Budget>,
    /// The servers of the domain that limits each kind of data, if that kind has little space.
    pub(crate) bottlenecks: BTreeMap<RoomKind, BTreeSet<ServerId>>,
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

/// The results of one search that concern space.
#[derive(Debug, Default)]
pub(crate) struct Costs {
    /// The sums for the portion, if its volume has a budget.
    pub(crate) trade: Option<Trade>,
    /// The stripes before [`Looked::next`] whose re-encoding lacks space.
    pub(crate) paused: Vec<Paused>,
}

#[derive(Debug)]
pub(crate) struct Paused {
    pub(crate) stripe: StripeId,
    pub(crate) volume: VolumeId,
    /// The raw bytes by which the stripe would grow.
    pub(crate) growth: u64,
}

/// The reason to rewrite a stripe.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Why {
    AtRisk,
    Worn,
    /// Its volume has a budget, and compacting it frees space.
    Reclaimable,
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
    /// All its shards are on fast servers. It stays there only if it is merged with its like.
    is_fast: bool,
    /// Whether to open its windows.
    is_scattered: bool,
    /// The parity of the volume's new stripes, if missing servers reduce it.
    reduced_parity: Option<u8>,
    /// The width that it is expected to get.
    width: Width,
    /// An estimate from the stripe's record.
    trade: Trade,
}

impl Bad {
    /// Returns true if the reason still holds for the bytes that the stripe's extents really take.
    fn is_confirmed(&self, record: &StripeRecord, live: u64, volume: &VolumeEntry) -> bool {
        match self.why {
            Why::Worn => 2 * live < u64::from(self.length.next_multiple_of(BLOCK)),
            Why::Reclaimable => {
                is_worth_the_reserve(record, live, volume)
                    && Trade { live, ..self.trade }.gains(self.width)
            }
            _ => true,
        }
    }
}

/// The extents to rewrite next.
struct Work {
    volume: VolumeId,
    extents: Extents,
    is_urgent: bool,
    trade: Option<Trade>,
}

/// Searches the next stripes for work within these limits, and records the work that it finds as
/// handed out.
pub(crate) fn find_compaction(
    read: &dyn Read,
    outlook: &mut Outlook,
    scope: &Scope,
) -> Result<(Looked, Costs), StoreError> {
    let mut paused = Vec::new();
    let (bad, unexamined) = find_candidates(read, outlook, scope, &mut paused)?;
    let (work, unfinished) = choose(read, outlook, scope, &bad)?;
    let next = unfinished.or(unexamined);
    paused.retain(|one| next.is_none_or(|next| one.stripe < next));
    let work = work.filter(|work| !work.extents.is_empty());
    let Some(Work { volume, extents, is_urgent, trade }) = work else {
        return Ok((Looked { portion: None, next }, Costs { trade: None, paused }));
    };
    let ids: BTreeSet<StripeId> = extents.iter().map(|(_, extent)| extent.stripe).collect();
    let mut stripes = Vec::with_capacity(ids.len());
    for id in ids {
        stripes.extend(get(read, &keys::stripe(id))?.map(|stripe| stripe.record));
    }
    let portion = Portion { volume, extents, stripes, is_urgent, is_busy: outlook.is_busy };
    Ok((Looked { portion: Some(portion), next }, Costs { trade, paused }))
}

/// Returns the next stripes that need rewriting, and the first stripe that was not examined.
/// Adds those that lack space to `paused`.
fn find_candidates(
    read: &dyn Read,
    outlook: &Outlook,
    scope: &Scope,
    paused: &mut Vec<Paused>,
) -> Result<(Vec<Bad>, Option<StripeId>), StoreError> {
    let most = if outlook.only_at_risk { LOOK_FOR_RISK } else { LOOK };
    let encrypted = BTreeMap::from_iter(encryption::all(read)?);
    let spans = match &scope.changed {
        Some(changed) => {
            changed.ranges(outlook.from).map(|ids| keys::stripes(ids.start, ids.end)).collect()
        }
        None => vec![keys::stripes_from(outlook.from)],
    };
    let mut bad: Vec<Bad> = Vec::new();
    let mut bytes = 0;
    for (count, found) in spans.iter().flat_map(|span| scan(read, span)).enumerate() {
        let (id, stripe) = found?;
        // All stripes at risk are equally urgent, so one portion of them is enough.
        if count == most || (outlook.only_at_risk && bytes >= scale::bytes(PORTION_BYTES)) {
            return Ok((bad, Some(id)));
        }
        if outlook.handed.contains(&Item::Stripe(id)) {
            continue;
        }
        let key = encrypted.get(&stripe.volume).map(|is| is.newest);
        match examine(&stripe, outlook, scope, key) {
            Some(Verdict::Rewrite(one)) => {
                let is_in_portion = bad.first().is_none_or(|first| first.volume == one.volume);
                bytes += if is_in_portion { one.bytes } else { 0 };
                bad.push(one);
            }
            Some(Verdict::Paused(growth)) => {
                paused.push(Paused { stripe: id, volume: stripe.volume, growth });
            }
            None => {}
        }
    }
    Ok((bad, None))
}

/// Returns the parity that rewritten data must keep if it has that much. This is the volume's,
/// unless too few `lenders` remain for it: a departing lender's shards then have nowhere else to
/// go.
fn parity_to_keep(volume: &VolumeEntry, lenders: usize) -> u8 {
    let lent = volume.stripe_width(lenders, BLOCK).filter(|_| volume.class == StorageClass::LENT);
    lent.unwrap_or(volume.width).parity
}

/// Returns true if a relocation would leave data with less parity than it must keep.
pub(crate) fn lowers_parity(
    read: &dyn Read,
    relocate: &Relocate,
    lenders: usize,
) -> Result<bool, StoreError> {
    let parity = relocate.stripe.width.parity;
    let extents = relocate.pieces.iter().flat_map(|moved| &moved.replaces);
    for id in BTreeSet::from_iter(extents.map(|extent| extent.stripe)) {
        let Some(old) = get(read, &keys::stripe(id))?.filter(Stripe::is_live) else { continue };
        let Some(volume) = get(read, &keys::volume(old.volume))? else { continue };
        // All pieces belong to one volume, so the first stripe usually decides.
        if parity >= parity_to_keep(&VolumeEntry::new(old.volume, &volume.policy), lenders) {
            return Ok(false);
        }
        if parity < old.record.width.parity {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Chooses the extents to rewrite first. Also returns the first of these stripes that may need more
/// work afterwards.
fn choose(
    read: &dyn Read,
    outlook: &mut Outlook,
    scope: &Scope,
    bad: &[Bad],
) -> Result<(Option<Work>, Option<StripeId>), StoreError> {
    let start = bad.first().map(|first| first.id);
    let gather = |one: &Bad, extents| {
        Some(Work { volume: one.volume, extents, is_urgent: false, trade: None })
    };
    let mut windows = Windows::new(read);
    let mut batch =
        Vec::from_iter(bad.iter().filter(|one| !matches!(one.why, Why::Small | Why::Scattered)));
    if batch.is_empty() {
        batch = company(bad);
    }
    if batch.iter().all(|one| one.why != Why::AtRisk) {
        if let Some(&&Bad { volume, .. }) = batch.iter().find(|one| one.why == Why::Reclaimable) {
            batch =
                emptiest(&scope.budgets[&volume], bad.iter().filter(|one| one.volume == volume));
        }
        // Defragmenting its windows may also empty a stripe, and avoids moving the same data twice.
        let is_to_be_emptied = |one: &Bad| matches!(one.why, Why::Worn | Why::Small);
        for one in batch.iter().filter(|one| one.is_scattered && is_to_be_emptied(one)) {
            if let Opened::Fragmented(extents) = windows.open(outlook, one)? {
                return Ok((gather(one, extents), start));
            }
        }
    } else {
        batch.retain(|one| one.why != Why::Reclaimable);
    }
    if let Some(&first) = batch.first() {
        batch.retain(|one| one.is_fast == first.is_fast);
        let volume = first.volume;
        let is_urgent = outlook.only_at_risk || outlook.is_short || first.why == Why::Reclaimable;
        let mut extents = empty(read, outlook, volume, &batch)?;
        let has_budget = scope.budgets.contains_key(&volume);
        let sums = confirm(read, outlook, &batch, has_budget, &mut extents)?;
        let trade = has_budget.then_some(sums);
        return Ok((Some(Work { volume, extents, is_urgent, trade }), start));
    }
    for one in bad.iter().filter(|one| one.is_scattered) {
        match windows.open(outlook, one)? {
            Opened::Fragmented(extents) => return Ok((gather(one, extents), Some(one.id))),
            Opened::Unfinished => return Ok((None, Some(one.id))),
            Opened::Tidy => {}
        }
    }
    Ok((None, None))
}

/// Returns the emptiest of a volume's stripes that await compaction, as many as fit together.
fn emptiest<'a>(budget: &Budget, stripes: impl Iterator<Item = &'a Bad>) -> Vec<&'a Bad> {
    let mut stripes = Vec::from_iter(stripes.filter(|one| one.why == Why::Reclaimable));
    stripes.sort_by_key(|one| (one.trade.live << 16) / one.trade.freed);
    let (mut bytes, mut widths) = (0, Vec::new());
    let fits = |one: &&Bad| {
        bytes += one.trade.live;
        if !widths.contains(&one.width) {
            widths.push(one.width);
        }
        widths.iter().all(|width| budget.fits(*width, bytes))
    };
    stripes.into_iter().take_while(fits).collect()
}

/// Returns small stripes of one volume and of similar length, if there are enough. The merged
/// stripe is then much longer, so each byte is moved only a few times for this reason.
fn company(bad: &[Bad]) -> Vec<&Bad> {
    let mut groups: BTreeMap<(VolumeId, bool, u32), Vec<&Bad>> = BTreeMap::new();
    for one in bad.iter().filter(|one| one.why == Why::Small) {
        let magnitude = one.length.div_ceil(BLOCK).ilog2() / 2;
        groups.entry((one.volume, one.is_fast, magnitude)).or_default().push(one);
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
        if bytes > 0
            && (bytes + one.bytes > scale::bytes(PORTION_BYTES) || references > PORTION_EXTENTS)
        {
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
                for (window, bytes) in stripes::windows(&extent) {
                    *left.entry((ino, window)).or_default() -= bytes;
                }
                extents.push((named, extent));
            }
        }
        if extents.len() >= PORTION_EXTENTS {
            break;
        }
    }
    Ok(extents)
}

/// Removes the extents of stripes that are fuller than their records suggest, and returns the sums
/// for the rest. A file's last block counts in full, and only the extents show those blocks.
fn confirm(
    read: &dyn Read,
    outlook: &Outlook,
    batch: &[&Bad],
    has_budget: bool,
    extents: &mut Extents,
) -> Result<Trade, StoreError> {
    let (live, mut sum) = (live_bytes(extents), Trade::default());
    for (one, &live) in batch.iter().filter_map(|one| Some((one, live.get(&one.id)?))) {
        let live = live.min(one.length.into());
        let known = get(read, &keys::stripe(one.id))?.zip(outlook.volume(one.volume));
        let is_affordable = !has_budget || Trade { live, ..one.trade }.growth(one.width) == 0;
        if is_affordable
            && known.is_some_and(|(stripe, volume)| one.is_confirmed(&stripe.record, live, volume))
        {
            sum = Trade { live: sum.live + live, freed: sum.freed + one.trade.freed };
        } else {
            extents.retain(|(_, extent)| extent.stripe != one.id);
        }
    }
    Ok(sum)
}
