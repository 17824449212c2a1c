//! The client's synchronous locks, and the order in which they nest.
//!
//! Two threads that take two locks in opposite orders deadlock, but so rarely that tests would miss
//! it. Each lock therefore has a [`rank`] in its type, and a thread may take a lock only if all
//! the locks that it holds have lower ranks. Builds with debug assertions panic at the first
//! violation, even in the simulator's single thread. In other builds, the checks compile to nothing.

use std::cell::Cell;
use std::marker::PhantomData;
use std::ops::{Deref, DerefMut};
use std::panic::Location;

/// The lock order, outermost first. Locks of equal rank never nest, not even those of two files.
pub(crate) mod rank {
    pub(crate) const INHERITANCE: usize = 0;
    pub(crate) const STREAMS: usize = 1;
    pub(crate) const WALK: usize = 2;
    pub(crate) const DEFERRED_OPS: usize = 3;
    pub(crate) const METADATA_CACHE: usize = 4;
    pub(crate) const LOCK_TABLE: usize = 5;
    pub(crate) const OWN_LOCKS: usize = 6;
    pub(crate) const LOCK_HISTORY: usize = 7;
    pub(crate) const WAL_HAZARDS: usize = 8;
    pub(crate) const FILE_TABLE: usize = 9;
    pub(crate) const HANDLES: usize = 10;
    pub(crate) const FILE_STATE: usize = 11;
    pub(crate) const LANES: usize = 12;
    pub(crate) const BUDGETS: usize = 13;
    pub(crate) const SLOTS: usize = 14;
    pub(crate) const RECENT_INODES: usize = 15;
    /// The default. Give a lock its own rank if its holder takes any lock but the journal's.
    pub(crate) const LEAF: usize = 16;
    pub(crate) const JOURNAL: usize = 17;
}

/// Rules that a locked value must satisfy whenever its guard drops.
pub trait Invariants<T: ?Sized> {
    /// Panics if a rule is broken. Only builds with debug assertions call this.
    fn check(value: &T);
}

impl<T: ?Sized> Invariants<T> for () {
    fn check(_: &T) {}
}

#[derive(Debug, Default)]
pub struct Mutex<T, const RANK: usize = { rank::LEAF }, I = ()>(
    parking_lot::Mutex<T>,
    PhantomData<I>,
);

pub(crate) type MutexGuard<'a, T, const RANK: usize = { rank::LEAF }, I = ()> =
    Guard<parking_lot::MutexGuard<'a, T>, RANK, I>;

impl<T, const RANK: usize, I: Invariants<T>> Mutex<T, RANK, I> {
    pub(crate) fn new(value: T) -> Self {
        Self(parking_lot::Mutex::new(value), PhantomData)
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub fn lock(&self) -> MutexGuard<'_, T, RANK, I> {
        Guard { _held: Held::enter(), inner: self.0.lock(), invariants: PhantomData }
    }
}

/// Readers obey the order too, because a waiting writer makes them block each other.
#[derive(Debug, Default)]
pub(crate) struct RwLock<T, const RANK: usize = { rank::LEAF }>(parking_lot::RwLock<T>);

impl<T, const RANK: usize> RwLock<T, RANK> {
    pub(crate) fn new(value: T) -> Self {
        Self(parking_lot::RwLock::new(value))
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn read(&self) -> Guard<parking_lot::RwLockReadGuard<'_, T>, RANK, ()> {
        Guard { _held: Held::enter(), inner: self.0.read(), invariants: PhantomData }
    }

    #[cfg_attr(debug_assertions, track_caller)]
    pub(crate) fn write(&self) -> Guard<parking_lot::RwLockWriteGuard<'_, T>, RANK, ()> {
        Guard { _held: Held::enter(), inner: self.0.write(), invariants: PhantomData }
    }
}

#[must_use = "the lock is released when its guard drops"]
pub struct Guard<G: Deref, const RANK: usize, I: Invariants<G::Target>> {
    _held: Held<RANK>,
    inner: G,
    invariants: PhantomData<I>,
}

impl<G: Deref, const RANK: usize, I: Invariants<G::Target>> Deref for Guard<G, RANK, I> {
    type Target = G::Target;

    fn deref(&self) -> &G::Target {
        &self.inner
    }
}

impl<G: DerefMut, const RANK: usize, I: Invariants<G::Target>> DerefMut for Guard<G, RANK, I> {
    fn deref_mut(&mut self) -> &mut G::Target {
        &mut self.inner
    }
}

impl<G: Deref, const RANK: usize, I: Invariants<G::Target>> Drop for Guard<G, RANK, I> {
    fn drop(&mut self) {
        // A panic may leave a change half done, and a second panic would abort the process.
        if cfg!(debug_assertions) && !std::thread::panicking() {
            I::check(&self.inner);
        }
    }
}

/// Counts a rank as held by this thread. It is created before the wait for the lock, so that a
/// violation panics instead of hanging.
struct Held<const RANK: usize>;

impl<const RANK: usize> Held<RANK> {
    #[cfg_attr(debug_assertions, track_caller)]
    fn enter() -> Self {
        if cfg!(debug_assertions) {
            let place = Location::caller();
            HELD.with(|held| held.add(RANK, place));
        }
        Self
    }
}

impl<const RANK: usize> Drop for Held<RANK> {
    fn drop(&mut self) {
        if cfg!(debug_assertions) {
            HELD.with(|held| held.bits.set(held.bits.get() & !(1 << RANK)));
        }
    }
}

thread_local! {
    static HELD: HeldRanks = const {
        HeldRanks { bits: Cell::new(0), places: [const { Cell::new(Location::caller()) }; _] }
    };
}

struct HeldRanks {
    /// One bit for each rank that the thread holds.
    bits: Cell<u32>,
    /// Where each of those ranks was taken.
    places: [Cell<&'static Location<'static>>; rank::JOURNAL + 1],
}

impl HeldRanks {
    fn add(&self, rank: usize, place: &'static Location<'static>) {
        let bits = self.bits.get();
        assert!(
            bits >> rank == 0 || std::thread::panicking(),
            "wrong lock order: {place} takes a lock while the lock from {} is held; release that \
             lock first, or change the ranks",
            self.places[bits.ilog2() as usize].get()
        );
        self.bits.set(bits | 1 << rank);
        self.places[rank].set(place);
    }
}

#[cfg(test)]
#[cfg(debug_assertions)]
mod tests {
    use super::*;

    #[test]
    fn guards_may_drop_in_any_order() {
        let (outer, inner) = (Mutex::<(), { rank::WALK }>::new(()), Mutex::<()>::new(()));
        for _ in 0..2 {
            let guards = (outer.lock(), inner.lock());
            drop(guards.0);
        }
    }

    #[test]
    #[should_panic = "wrong lock order"]
    fn an_inversion_panics() {
        let (outer, inner) = (Mutex::<(), { rank::WALK }>::new(()), RwLock::<()>::new(()));
        drop((inner.read(), outer.lock()));
    }

    #[test]
    #[should_panic = "wrong lock order"]
    fn locking_twice_panics_instead_of_hanging() {
        let mutex = Mutex::<()>::new(());
        drop((mutex.lock(), mutex.lock()));
    }
}
