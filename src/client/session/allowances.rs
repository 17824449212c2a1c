//! Allowances: how much this mount may still add for each user and group with a quota.
//!
//! The mount *charges* an account for every byte that it buffers and every inode that it creates.
//! A renewal tells the account's remainder at the monitors, which lacks the unsaved part of those
//! charges. That part is at most everything unsaved in the volume, so
//!
//! ```text
//!   saved   ≥ charged − unsaved in the volume      (when the renewal was sent)
//!   ceiling = saved + remainder                    (the most that `charged` may reach)
//! ```
//!
//! The estimate errs on the low side, and overwritten bytes are charged too. So before a call fails,
//! [`fs::quotas`](crate::fs) saves the account's files and renews, which makes it exact.
//!
//! IDs in this module are the ones that the mount shows.

use std::collections::{BTreeMap, BTreeSet};

use okapifs_protocol::types::{Attr, VolumeId};
use okapifs_protocol::wire::quotas::{Account, Amount, Remainders, Writer};

/// An account is dropped after this many renewals without a use.
const IDLE_RENEWALS_MAX: u32 = 60;

/// The volume, owner and group that an inode counts against. A change of group names only that
/// group, twice.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Owners {
    pub(crate) volume: VolumeId,
    pub(crate) accounts: [Account; 2],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Verdict {
    Fits,
    /// The demand exceeds the estimate.
    Exceeds,
    /// The next renewal will tell.
    Unknown,
}

#[derive(Default, Debug)]
pub(crate) struct Allowances {
    /// The volumes in which such quotas apply, once a renewal has told them.
    limited: Option<BTreeSet<VolumeId>>,
    accounts: BTreeMap<Key, Allowance>,
    /// The number of the latest [`Charges`], and of the latest whose reply counts.
    asked: u64,
    answered: u64,
}

type Key = (VolumeId, Account);
/// Bytes and inodes. They are signed, because data may be buffered before its account is tracked.
type Totals = [i128; 2];

#[derive(Default, Debug)]
struct Allowance {
    charged: Totals,
    /// A lower bound on the charges that the monitors have counted.
    saved: Option<Totals>,
    ceiling: Option<Totals>,
    refused: Amount,
    idle_renewals: u32,
}

/// The charges when a renewal began.
pub(crate) struct Charges {
    number: u64,
    accounts: Vec<(Writer, Totals)>,
}

impl Owners {
    pub(crate) fn of(attr: &Attr) -> Self {
        Self { volume: attr.volume, accounts: Account::both(attr.uid, attr.gid) }
    }

    /// Returns true if both have an account in common.
    pub(crate) fn overlap(self, other: Self) -> bool {
        self.keys().iter().any(|key| other.keys().contains(key))
    }

    fn keys(self) -> [Key; 2] {
        self.accounts.map(|account| (self.volume, account))
    }
}

impl Allowances {
    /// Returns whether any volume has quotas for users or groups, if that is known.
    pub(crate) fn are_any(&self) -> Option<bool> {
        self.limited.as_ref().map(|limited| !limited.is_empty())
    }

    pub(crate) fn verdict(&mut self, owners: Owners, demand: Amount) -> Verdict {
        if !self.may_apply_in(owners.volume) {
            return Verdict::Fits;
        }
        let [user, group] = owners.keys().map(|key| {
            let Allowance { charged, ceiling, .. } = self.used(key);
            let Some(ceiling) = ceiling else { return Verdict::Unknown };
            let left = combined(*ceiling, *charged, |most, used| (most - used).max(0));
            let fits = left.into_iter().zip(totals(demand)).all(|(left, more)| more <= left);
            if fits { Verdict::Fits } else { Verdict::Exceeds }
        });
        user.max(group)
    }

    /// Charges a change that is buffered, deferred or applied.
    pub(crate) fn charge(&mut self, owners: Owners, amount: Amount) {
        if !self.may_apply_in(owners.volume) {
            return;
        }
        let [first, second] = owners.keys();
        for key in std::iter::once(first).chain((second != first).then_some(second)) {
            let Allowance { charged, .. } = self.used(key);
            *charged = combined(*charged, totals(amount), |so_far, more| so_far + more);
        }
    }

    pub(crate) fn may_apply_in(&self, volume: VolumeId) -> bool {
        self.limited.as_ref().is_none_or(|limited| limited.contains(&volume))
    }

    /// Returns an account's allowance, and includes the account in the next renewals.
    fn used(&mut self, key: Key) -> &mut Allowance {
        let allowance = self.accounts.entry(key).or_default();
        allowance.idle_renewals = 0;
        allowance
    }

    /// Records a failed call for the next renewal, so that the leader can make an event of it.
    pub(crate) fn refuse(&mut self, owners: Owners, demand: Amount) {
        for key in owners.keys() {
            self.used(key).refused = demand;
        }
    }

    /// Returns the charges of these owners so far, for [`Self::saved`].
    pub(crate) fn charged(&self, owners: Owners) -> Vec<(Key, Totals)> {
        let charged = |key| Some((key, self.accounts.get(&key)?.charged));
        owners.keys().into_iter().filter_map(charged).collect()
    }

    /// Records that the monitors have counted these charges.
    pub(crate) fn saved(&mut self, charges: Vec<(Key, Totals)>) {
        for (key, charged) in charges {
            self.accounts.get_mut(&key).map(|allowance| allowance.raise_saved(charged));
        }
    }

    /// Begins a renewal.
    pub(crate) fn ask(&mut self) -> Charges {
        self.accounts.retain(|_, allowance| allowance.idle_renewals < IDLE_RENEWALS_MAX);
        let entry = |(&(volume, account), allowance): (&Key, &mut Allowance)| {
            allowance.idle_renewals += 1;
            let refused = std::mem::take(&mut allowance.refused);
            (Writer { volume, account, refused }, allowance.charged)
        };
        self.asked += 1;
        Charges { number: self.asked, accounts: self.accounts.iter_mut().map(entry).collect() }
    }

    /// Records the reply to a renewal, unless a later renewal has overtaken it.
    pub(crate) fn told(&mut self, charges: Charges, Remainders { limited, left }: Remainders) {
        if charges.number <= self.answered {
            return;
        }
        self.accounts.retain(|(volume, _), _| limited.contains(volume));
        for ((Writer { volume, account, .. }, saved), left) in
            charges.accounts.into_iter().zip(left)
        {
            if let Some(allowance) = self.accounts.get_mut(&(volume, account)) {
                allowance.ceiling = Some(combined(saved, totals(left), |saved, left| saved + left));
            }
        }
        (self.limited, self.answered) = (Some(limited), charges.number);
    }

    /// Subtracts the unsaved changes from the charges, before the renewal is sent. `unsaved` must
    /// have been measured after [`Self::ask`].
    pub(crate) fn subtract(&mut self, charges: &mut Charges, unsaved: &[Amount]) {
        for ((writer, charged), unsaved) in charges.accounts.iter_mut().zip(unsaved) {
            *charged = combined(*charged, totals(*unsaved), |all, unsaved| all - unsaved);
            if let Some(allowance) = self.accounts.get_mut(&(writer.volume, writer.account)) {
                *charged = allowance.raise_saved(*charged);
            }
        }
    }

    /// Forgets all remainders, including those in flight, because a quota has changed.
    pub(crate) fn doubt(&mut self) {
        (self.limited, self.answered) = (None, self.asked);
        self.accounts.values_mut().for_each(|allowance| allowance.ceiling = None);
    }
}

impl Allowance {
    fn raise_saved(&mut self, to: Totals) -> Totals {
        *self.saved.insert(combined(self.saved.unwrap_or(to), to, i128::max))
    }
}

impl Charges {
    pub(crate) fn writers(&self) -> impl Iterator<Item = Writer> {
        self.accounts.iter().map(|(writer, _)| *writer)
    }
}

fn totals(Amount { bytes, files }: Amount) -> Totals {
    [bytes.into(), files.into()]
}

fn combined(one: Totals, other: Totals, combine: impl Fn(i128, i128) -> i128) -> Totals {
    [0, 1].map(|at| combine(one[at], other[at]))
}

#[cfg(test)]
mod tests {
    use super::*;

    const VOLUME: VolumeId = VolumeId(7);
    const OWNERS: Owners =
        Owners { volume: VOLUME, accounts: [Account::User(5), Account::Group(9)] };

    fn begin(allowances: &mut Allowances, unsaved: u64) -> Charges {
        let mut charges = allowances.ask();
        allowances.subtract(&mut charges, &[Amount::of_bytes(unsaved); 2]);
        charges
    }

    fn user_has(bytes: u64) -> Remainders {
        let left = vec![Amount { bytes, ..Amount::UNLIMITED }, Amount::UNLIMITED];
        Remainders { limited: [VOLUME].into(), left }
    }

    fn renew(allowances: &mut Allowances, unsaved: u64, left: u64) {
        let charges = begin(allowances, unsaved);
        allowances.told(charges, user_has(left));
    }

    /// Returns the largest write that fits.
    fn left(allowances: &mut Allowances) -> Option<u64> {
        let mut fits = |bytes| allowances.verdict(OWNERS, Amount::of_bytes(bytes)) == Verdict::Fits;
        (0..200).take_while(|bytes| fits(*bytes)).last()
    }

    fn with_left(bytes: u64) -> Allowances {
        let mut allowances = Allowances::default();
        assert_eq!(allowances.verdict(OWNERS, Amount::default()), Verdict::Unknown);
        renew(&mut allowances, 0, bytes);
        allowances
    }

    #[test]
    fn unsaved_data_counts_once() {
        let mut allowances = with_left(100);
        allowances.charge(OWNERS, Amount::of_bytes(60));
        assert_eq!(left(&mut allowances), Some(40));
        renew(&mut allowances, 60, 100);
        assert_eq!(left(&mut allowances), Some(40));
        let charges = begin(&mut allowances, 0);
        allowances.charge(OWNERS, Amount::of_bytes(10));
        allowances.told(charges, user_has(40));
        assert_eq!(left(&mut allowances), Some(30));
    }

    #[test]
    fn the_unsaved_data_of_others_counts_only_until_the_account_is_saved() {
        let mut allowances = with_left(100);
        allowances.charge(OWNERS, Amount::of_bytes(30));
        renew(&mut allowances, 1000, 70);
        assert_eq!(left(&mut allowances), Some(40));
        allowances.saved(allowances.charged(OWNERS));
        renew(&mut allowances, 1000, 70);
        assert_eq!(left(&mut allowances), Some(70));
    }

    #[test]
    fn data_from_before_the_quota_counts() {
        let mut allowances = Allowances::default();
        assert_eq!(left(&mut allowances), None);
        renew(&mut allowances, 25, 100);
        assert_eq!(left(&mut allowances), Some(75));
    }

    #[test]
    fn an_outdated_reply_is_ignored() {
        let mut allowances = with_left(100);
        let overtaken = begin(&mut allowances, 0);
        renew(&mut allowances, 0, 50);
        allowances.told(overtaken, user_has(100));
        assert_eq!(left(&mut allowances), Some(50));

        let before_the_change = begin(&mut allowances, 0);
        allowances.doubt();
        allowances.told(before_the_change, Remainders::default());
        assert_eq!(left(&mut allowances), None);
    }

    #[test]
    fn a_user_beyond_the_limit_of_bytes_may_create_files() {
        let mut allowances = with_left(0);
        allowances.charge(OWNERS, Amount::of_bytes(10));
        assert_eq!(allowances.verdict(OWNERS, Amount::of_file(0)), Verdict::Fits);
    }

    #[test]
    fn idle_accounts_and_unlimited_volumes_leave_the_renewals() {
        let mut allowances = with_left(100);
        (1..IDLE_RENEWALS_MAX).for_each(|_| renew(&mut allowances, 0, 100));
        assert_eq!(allowances.ask().writers().count(), 0);
        let elsewhere = Owners { volume: VolumeId(8), ..OWNERS };
        assert_eq!(allowances.verdict(elsewhere, Amount::of_bytes(1)), Verdict::Fits);
        assert_eq!(allowances.ask().writers().count(), 0);
    }
}
