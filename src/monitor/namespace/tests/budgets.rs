//! Tests which rewrites the janitor's search allows while space is short.

use std::sync::Arc;

use super::super::query::{Budget, Scope, find_compaction};
use super::*;

const KIB: u64 = 1 << 10;
const MIB: u64 = 1 << 20;

impl World {
    /// Returns the limits below the floor, if one server is up for each of these free amounts.
    pub(super) fn below_floor(&self, free: &[u64]) -> Scope {
        let servers = query::servers(&self.store).unwrap();
        let freeing = servers.iter().map(|(id, _)| *id).take(free.len()).collect();
        let budget = Budget { free: free.into(), freeing: Arc::new(freeing) };
        Scope { budgets: [(VolumeId::ROOT, budget)].into(), ..Scope::default() }
    }

    /// Writes 2+1 stripes of 1,000 KiB, of which this many KiB stay alive.
    fn with_live_kib(amounts: &[u64]) -> Self {
        let mut world = Self::new(2);
        for kib in amounts {
            let file = world.file(0, &kib.to_string());
            world.store([(file, 0, 1000 * KIB)]);
            world.op(0, truncate(file, kib * KIB)).unwrap();
        }
        world
    }

    /// Searches while this many domains have space for new data. Returns the lengths of the first
    /// portion's extents, and the growth of the paused stripes, both in KiB.
    fn chosen(&self, domains: usize, scope: &Scope) -> (Vec<u64>, Vec<u64>) {
        let (looked, costs) =
            find_compaction(&self.store, &mut self.outlook(domains), scope).unwrap();
        let extents = looked.portion.into_iter().flat_map(|portion| portion.extents);
        let lengths = extents.map(|(_, extent)| u64::from(extent.length) / KIB);
        (lengths.collect(), costs.paused.iter().map(|one| one.growth / KIB).collect())
    }
}

#[test]
fn full_servers_compact_the_emptiest_stripes_that_fit() {
    let world = World::with_live_kib(&[900, 800, 600, 200]);
    let chosen = |free| world.chosen(0, &world.below_floor(&[free; 3])).0;
    assert_eq!(chosen(8 * MIB), [800, 600, 200]);
    assert_eq!(chosen(500 * KIB), [600, 200]);
    assert_eq!(chosen(200 * KIB), [200]);
    assert!(chosen(100 * KIB).is_empty());
}

#[test]
fn compaction_must_free_space_at_the_width_that_fits() {
    let world = World::with_live_kib(&[800, 600, 200]);
    let chosen = |free: &[u64]| world.chosen(2, &world.below_floor(free)).0;
    assert_eq!(chosen(&[8 * MIB, 8 * MIB, 0]), [600, 200]);
    assert_eq!(chosen(&[8 * MIB, 8 * MIB]), [200], "an absent server's shards free nothing");
    assert!(chosen(&[8 * MIB, 0, 0]).is_empty(), "one copy has no parity");
}

#[test]
fn nothing_is_compacted_while_deleting_frees_nothing() {
    let world = World::with_live_kib(&[200]);
    let mut scope = world.below_floor(&[8 * MIB; 3]);
    scope.budgets.values_mut().for_each(|budget| budget.freeing = Arc::default());
    assert_eq!(world.chosen(3, &scope), (vec![], vec![]));
}

#[test]
fn re_encoding_pauses_at_the_floor_unless_it_frees_space() {
    let mut world = World::with_live_kib(&[1000]);
    let scope = world.below_floor(&[8 * MIB; 3]);
    for (parity, growth) in [(1, 500), (2, 1500)] {
        world.set_width(1, parity);
        assert_eq!(world.chosen(3, &Scope::default()), (vec![1000], vec![]));
        assert_eq!(world.chosen(3, &scope), (vec![], vec![growth]));
        assert_eq!(world.chosen(0, &scope), (vec![], vec![growth]));
    }
    world.set_width(2, 0);
    assert_eq!(world.chosen(0, &scope), (vec![1000], vec![]));
}

#[test]
fn widening_spares_the_domain_that_a_volume_with_more_parity_needs() {
    let mut world = World::new(2);
    world.set_width(1, 1);
    let file = world.file(0, "copied");
    world.store([(file, 0, 1000 * KIB)]);
    world.set_width(2, 1);
    let servers = query::servers(&world.store).unwrap();
    let is_widened = |copies, fullest: usize| {
        let kind = RoomKind { class: StorageClass::NONE, copies };
        let bottlenecks = [(kind, [servers[fullest].0].into())].into();
        !world.chosen(3, &Scope { bottlenecks, ..Scope::default() }).0.is_empty()
    };
    assert!(!is_widened(3, 2));
    assert!(is_widened(3, 0), "that server's shard shrinks");
    assert!(is_widened(2, 2));
}
