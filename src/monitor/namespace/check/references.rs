//! Compares the references of stripes with the extents that they count.
//!
//! A reference counts the bytes that one stripe has in one window of a file. A window of a worn
//! disk image has thousands of extents and as many references, so the check must not read the
//! window again for each of them. Instead it reads a window when it reaches the window's first
//! extent, and compares all the references that these extents need.
//!
//! That leaves references which count no extent at all. They waste space but endanger no data, and
//! are found only in windows with few extents.

use std::collections::BTreeMap;

use super::super::extents::{clip, overlapping};
use super::super::history::kept_extents;
use super::super::keys::{self, WINDOW_BYTES};
use super::super::records::Reference;
use super::super::stripes::{is_part, windows};
use super::super::txn::get;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;
use okapifs_protocol::types::{Extent, Ino, StripeId};

/// The most extents that are read to find one that a reference counts.
const SEARCHED_MAX: usize = 32;

/// Remembers the windows that the previous extents have touched.
#[derive(Default)]
pub(super) struct Windows {
    /// An extent is shorter than a window, so the next one can share only the last two.
    checked: [Option<(Ino, u64)>; 2],
}

/// The parts and bytes that one extent has in a window.
struct Share {
    stripe: StripeId,
    parts: u32,
    bytes: u64,
}

impl Windows {
    /// Checks the references of the windows that an extent touches, unless that was just done.
    pub(super) fn check(
        &mut self,
        read: &dyn Read,
        ino: Ino,
        extent: &Extent,
        problems: &mut Vec<String>,
    ) -> Result<(), StoreError> {
        for (window, _) in windows(extent) {
            if !self.checked.contains(&Some((ino, window))) {
                self.checked = [self.checked[1], Some((ino, window))];
                check_window(read, ino, window, problems)?;
            }
        }
        Ok(())
    }
}

fn check_window(
    read: &dyn Read,
    ino: Ino,
    window: u64,
    problems: &mut Vec<String>,
) -> Result<(), StoreError> {
    let mut totals: BTreeMap<StripeId, (u32, u64)> = BTreeMap::new();
    for share in shares(read, ino, window)? {
        let Some(Share { stripe, parts, bytes }) = share? else { continue };
        let total = totals.entry(stripe).or_default();
        *total = (total.0 + parts, total.1 + bytes);
    }
    for (stripe, total) in totals {
        match get(read, &keys::reference(stripe, ino, window))? {
            Some(reference) if (reference.parts, reference.bytes) == total => {}
            Some(reference) => problems.push(mismatch((stripe, ino, window), total, &reference)),
            None => {
                problems.push(format!("stripe {stripe} does not know of its bytes of inode {ino}"));
            }
        }
    }
    Ok(())
}

/// Checks that a reference counts at least one extent.
pub(super) fn check_use(
    read: &dyn Read,
    (id @ (stripe, ino, window), reference): ((StripeId, Ino, u64), Reference),
    problems: &mut Vec<String>,
) -> Result<(), StoreError> {
    for (searched, share) in shares(read, ino, window)?.enumerate() {
        if share?.is_some_and(|share| share.stripe == stripe) || searched == SEARCHED_MAX {
            return Ok(());
        }
    }
    problems.push(mismatch(id, (0, 0), &reference));
    Ok(())
}

/// Returns the shares of a file's present and kept extents in a window. An item is `None` for a
/// kept extent that turns out to end before the window.
fn shares(
    read: &dyn Read,
    ino: Ino,
    window: u64,
) -> Result<impl Iterator<Item = Result<Option<Share>, StoreError>>, StoreError> {
    let (from, to) = (window * WINDOW_BYTES, (window + 1) * WINDOW_BYTES);
    let share = move |extent: Extent, is_present: bool| {
        let bytes = u64::from(clip(&extent, from, to)?.length);
        Some(Share {
            stripe: extent.stripe,
            parts: u32::from(is_present && is_part(&extent)),
            bytes,
        })
    };
    let present = overlapping(read, ino, from, to)?.map(move |found| Ok(share(found?, true)));
    let kept = kept_extents(read, ino, from.saturating_sub(STRIPE_BYTES_MAX.into()), to);
    Ok(present.chain(kept.map(move |found| Ok(share(found?, false)))))
}

fn mismatch(
    (stripe, ino, window): (StripeId, Ino, u64),
    is: (u32, u64),
    says: &Reference,
) -> String {
    let (from, says) = (window * WINDOW_BYTES, (says.parts, says.bytes));
    format!(
        "stripe {stripe} has (parts, bytes) {is:?} of inode {ino} from {from} on and says {says:?}"
    )
}
