//! Stripe placement: chooses the servers for the shards of a new stripe.
//!
//! Two shards never share a failure domain, and only certain sets of domains are used. With random
//! sets, every double failure would hit some stripe. With a bounded number of sets (copysets, Cidon
//! et al. 2013), a double failure rarely hits any, although it then hits many. The sets come from a
//! few fixed permutations of the domains, each cut into groups of the stripe's width. The stripe's
//! ID selects a group, weighted by free space, and rotates it so that parity is spread over all
//! domains.
//!
//! Full servers get no shards. Like unavailable servers, they make stripes narrower, but they never
//! make stripes less safe.

use std::collections::BTreeMap;

use okapifs_protocol::types::{
    PlacementMap, ServerDuty, ServerEntry, ServerId, StorageClass, StripeId, VolumeEntry, Weight,
    Width, scale,
};

const PERMUTATIONS: u64 = 4;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Choice {
    /// Use this width and these servers, in order of shard index.
    Place(Width, Vec<ServerId>),
    /// The stripe cannot be placed yet: only `up` of the `needed` failure domains are available.
    Wait {
        /// Domains that can be written to.
        up: usize,
        /// The minimum number of domains.
        needed: usize,
    },
    /// The stripe cannot be placed: too few servers have space, even if all absent ones return.
    Full,
}

impl Choice {
    pub(crate) fn placed(self) -> Option<(Width, Vec<ServerId>)> {
        let Self::Place(width, servers) = self else { return None };
        Some((width, servers))
    }
}

#[derive(Clone, Default, Debug)]
pub(crate) struct Without {
    pub(crate) avoided: Vec<ServerId>,
    pub(crate) full: Vec<ServerId>,
}

/// Places a stripe of `length` bytes for `volume` on servers that are up and accept new data.
pub(crate) fn choose(
    map: &PlacementMap,
    volume: &VolumeEntry,
    without: &Without,
    stripe: StripeId,
    length: u32,
) -> Choice {
    let Without { avoided, full } = without;
    let is_for_it = |server: &ServerEntry| volume.class.takes(server.class);
    let is_up = |server: &ServerEntry| {
        is_for_it(server) && server.takes_data() && !avoided.contains(&server.id)
    };
    let has_room = |server: &ServerEntry| !full.contains(&server.id);
    let up = domains(map, is_up).len();
    let wait = |up| Choice::Wait { up, needed: usize::from(volume.min_copies.max(1)) };
    let Some(widest) = volume.stripe_width(up, length) else { return wait(up) };
    let is_safe = |width: &Width| width.parity >= widest.parity;
    let usable = domains(map, |server| is_up(server) && has_room(server));
    if let Some(width) = volume.stripe_width(usable.len(), length).filter(is_safe) {
        return Choice::Place(width, pick(&usable, width.total(), stripe));
    }
    // The data has been accepted, so giving up would lose it. A server that has space may return.
    let is_expected = |server: &ServerEntry| {
        // An absent server cannot be asked, so its last report counts.
        let may_fit = server.takes_data() || server.free_bytes >= u64::from(length);
        is_for_it(server) && stays(server) && may_fit && has_room(server)
    };
    let expected = domains(map, is_expected);
    match volume.stripe_width(expected.len(), length).filter(is_safe) {
        Some(_) => wait(usable.len()),
        None => Choice::Full,
    }
}

/// Reorders a stripe's servers, so that the writer's own machine has a data shard instead of parity.
/// Reads there then fetch one shard less over the network.
pub(crate) fn keep_data_local(
    width: Width,
    servers: &mut [ServerId],
    is_local: impl Fn(ServerId) -> bool,
) {
    let local = servers.iter().position(|server| is_local(*server));
    if let Some(parity) = local.filter(|at| *at >= usize::from(width.data)) {
        servers.swap(0, parity);
    }
}

/// Returns the servers that would take new data if they were up and out of maintenance.
pub(crate) fn absent(map: &PlacementMap) -> Vec<ServerId> {
    let absent = map.servers.iter().filter(|server| stays(server) && !server.takes_data());
    absent.map(|server| server.id).collect()
}

fn stays(server: &ServerEntry) -> bool {
    server.duty != ServerDuty::Drain && server.weight > Weight(0)
}

/// Like [`choose`], on fast servers. The stripe is no wider than the main servers allow, so that
/// each shard has somewhere to move. Returns `None` unless it gets the volume's full parity.
pub(crate) fn choose_fast(
    map: &PlacementMap,
    volume: &VolumeEntry,
    Without { avoided, full }: &Without,
    stripe: StripeId,
    length: u32,
) -> Option<(Width, Vec<ServerId>)> {
    let has_room = |server: &ServerEntry| server.takes_data() && !full.contains(&server.id);
    let fast = domains(map, |it| it.is_fast() && has_room(it) && !avoided.contains(&it.id));
    let main = domains(map, |server| server.class.is_main() && has_room(server));
    let width = volume.stripe_width(fast.len().min(main.len()), length)?;
    let is_allowed = volume.class == StorageClass::NONE && width.parity == volume.width.parity;
    is_allowed.then(|| (width, pick(&fast, width.total(), stripe)))
}

/// Returns the servers that had no space for a copy of `length` bytes when the map was made.
pub(crate) fn full(map: &PlacementMap, length: u32) -> impl Iterator<Item = ServerId> {
    let full = map.servers.iter().filter(move |server| server.free_bytes < u64::from(length));
    full.map(|server| server.id)
}

/// Returns a server of this class for one more shard. The server is not in `without`, and shares no
/// failure domain with any server in `kept`.
pub(crate) fn spare(
    map: &PlacementMap,
    class: StorageClass,
    without: &[ServerId],
    kept: &[ServerId],
    stripe: StripeId,
) -> Option<ServerId> {
    let taken: Vec<&str> = map
        .servers
        .iter()
        .filter(|server| kept.contains(&server.id))
        .map(|server| server.domain.as_str())
        .collect();
    let is_usable = |server: &ServerEntry| {
        class.takes(server.class) && server.takes_data() && !without.contains(&server.id)
    };
    let mut domains = domains(map, is_usable);
    domains.retain(|domain, _| !taken.contains(domain));
    (!domains.is_empty()).then(|| pick(&domains, 1, stripe)[0])
}

fn domains(
    map: &PlacementMap,
    wanted: impl Fn(&ServerEntry) -> bool,
) -> BTreeMap<&str, Vec<&ServerEntry>> {
    let mut domains: BTreeMap<&str, Vec<&ServerEntry>> = BTreeMap::new();
    for server in map.servers.iter().filter(|server| wanted(server)) {
        domains.entry(&server.domain).or_default().push(server);
    }
    domains
}

/// Picks `count` servers in distinct domains.
fn pick(
    domains: &BTreeMap<&str, Vec<&ServerEntry>>,
    count: usize,
    stripe: StripeId,
) -> Vec<ServerId> {
    let groups = copysets(domains, count);
    let weights: Vec<u64> = groups.iter().map(|group| group_weight(domains, group)).collect();
    let group = &groups[weighted(&weights, mix(stripe.0))];
    let turn = usize::try_from(mix(stripe.0 ^ 0x5bd1_e995) % count as u64).expect("small");
    (0..count)
        .map(|at| &domains[group[(at + turn) % count]])
        .map(|servers| {
            let free: Vec<u64> = servers.iter().map(|server| weight(server)).collect();
            servers[weighted(&free, mix(stripe.0.rotate_left(32)))].id
        })
        .collect()
}

/// Returns groups of `count` domains. The groups are the same for every stripe as long as the
/// domains do not change.
fn copysets<'a>(domains: &BTreeMap<&'a str, Vec<&ServerEntry>>, count: usize) -> Vec<Vec<&'a str>> {
    let mut groups = Vec::new();
    for permutation in 0..PERMUTATIONS {
        let mut order: Vec<&str> = domains.keys().copied().collect();
        order.sort_by_cached_key(|domain| hash(domain, permutation));
        let circle = order.iter().copied().chain(order.iter().copied());
        let circle: Vec<&str> = circle.collect();
        groups.extend((0..order.len()).step_by(count).map(|at| circle[at..at + count].to_vec()));
    }
    groups
}

fn group_weight(domains: &BTreeMap<&str, Vec<&ServerEntry>>, group: &[&str]) -> u64 {
    let free = |domain: &&str| domains[*domain].iter().map(|server| weight(server)).sum::<u64>();
    group.iter().map(free).min().unwrap_or(0)
}

/// Returns the server's free space in MiB, scaled by its configured weight. The result is never 0,
/// so that a full cluster is still asked and can report that it is full.
fn weight(server: &ServerEntry) -> u64 {
    server.weight.of(server.free_bytes / scale::bytes(1 << 20)) + 1
}

fn weighted(weights: &[u64], random: u64) -> usize {
    let total: u64 = weights.iter().sum();
    let mut at = random % total.max(1);
    for (index, weight) in weights.iter().enumerate() {
        if at < *weight {
            return index;
        }
        at -= weight;
    }
    0
}

fn hash(text: &str, seed: u64) -> u64 {
    text.bytes().fold(mix(seed + 1), |hash, byte| mix(hash ^ u64::from(byte)))
}

/// SplitMix64's finalizer (Steele, Lea & Flood 2014).
fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use okapifs_protocol::types::{Epoch, ServerState, VolumeId, VolumePolicy};

    fn cluster(servers: u64, data: u8, parity: u8) -> PlacementMap {
        let entry = |id| ServerEntry {
            id: ServerId(id),
            epoch: Epoch(1),
            address: String::new(),
            domain: format!("d{id}"),
            state: ServerState::Up,
            duty: ServerDuty::Serve,
            weight: Weight::default(),
            class: StorageClass::default(),
            free_bytes: 100 << 30,
        };
        let root =
            VolumeEntry::new(VolumeId::ROOT, &VolumePolicy::of_width(Width { data, parity }));
        let servers = (1..=servers).map(entry).collect();
        PlacementMap { version: 1, volumes: vec![root], servers }
    }

    fn widths(map: &PlacementMap, avoided: &[u64], length: u32) -> Option<(u8, u8)> {
        let without = Without { avoided: ids(avoided), full: Vec::new() };
        match choose(map, &map.volumes[0], &without, StripeId(5), length) {
            Choice::Place(width, servers) => {
                assert_eq!(servers.len(), width.total());
                assert_eq!(servers.iter().collect::<BTreeSet<_>>().len(), width.total());
                Some((width.data, width.parity))
            }
            Choice::Wait { .. } | Choice::Full => None,
        }
    }

    fn ids(ids: &[u64]) -> Vec<ServerId> {
        ids.iter().map(|id| ServerId(*id)).collect()
    }

    #[test]
    fn full_servers_make_stripes_narrower_but_never_less_safe() {
        let mut map = cluster(4, 2, 2);
        let choice = |map: &PlacementMap, avoided: &[u64], full: &[u64]| {
            let without = Without { avoided: ids(avoided), full: ids(full) };
            match choose(map, &map.volumes[0], &without, StripeId(5), 8 << 20) {
                Choice::Place(width, servers) => {
                    assert!(servers.iter().all(|server| !full.contains(&server.0)));
                    Some((width.data, width.parity))
                }
                Choice::Wait { .. } => None,
                Choice::Full => Some((0, 0)),
            }
        };
        assert_eq!(choice(&map, &[], &[2]), Some((1, 2)));
        assert_eq!(choice(&map, &[], &[2, 3]), Some((0, 0)), "two copies would bear one loss");
        assert_eq!(choice(&map, &[1, 4], &[]), Some((1, 1)), "at risk, for two are away");
        // The server that has space stalls. The client waits for it unless it is leaving.
        map.volumes[0].width.parity = 1;
        assert_eq!(choice(&map, &[1], &[2, 3]), None);
        map.servers[0].state = ServerState::Down;
        assert_eq!(choice(&map, &[1], &[2, 3]), None);
        map.servers[0].duty = ServerDuty::Maintenance;
        assert_eq!(choice(&map, &[1], &[2, 3]), None);
        map.servers[0].duty = ServerDuty::Drain;
        assert_eq!(choice(&map, &[1], &[2, 3]), Some((0, 0)));
        (map.servers[0].duty, map.servers[0].free_bytes) = (ServerDuty::Serve, 8192);
        assert_eq!(choice(&map, &[1], &[2, 3]), Some((0, 0)), "it was full too");
        map.servers[1].free_bytes = 4096;
        assert_eq!(full(&map, 4097).collect::<Vec<_>>(), ids(&[2]));
    }

    #[test]
    fn width_follows_servers_and_size() {
        let map = cluster(3, 2, 1);
        assert_eq!(widths(&map, &[], 8 << 20), Some((2, 1)));
        assert_eq!(widths(&map, &[], 4096), Some((1, 1)), "one block needs one data shard");
        assert_eq!(widths(&map, &[2], 8 << 20), Some((1, 1)), "narrower");
        assert_eq!(widths(&map, &[1, 2], 8 << 20), None, "one copy is too few");
        let map = cluster(6, 4, 2);
        assert_eq!(widths(&map, &[1], 8 << 20), Some((3, 2)));
        assert_eq!(widths(&map, &[1, 2, 3, 4], 8 << 20), Some((1, 1)), "at risk, but two copies");
    }

    #[test]
    fn volumes_have_their_data_on_servers_of_their_class() {
        let (mut map, class) = (cluster(6, 2, 1), "ssd".parse().unwrap());
        assert_eq!(widths(&map, &[], 8 << 20), Some((2, 1)));
        map.volumes[0].class = class;
        assert_eq!(widths(&map, &[], 8 << 20), None);
        map.servers[1].class = class;
        map.servers[4].class = class;
        assert_eq!(widths(&map, &[], 8 << 20), Some((1, 1)));
        assert_eq!(widths(&map, &[2], 8 << 20), None, "there are only two");
        assert_eq!(spare(&map, class, &[], &ids(&[1, 2]), StripeId(5)), Some(ServerId(5)));
    }

    #[test]
    fn volumes_without_parity_or_with_one_copy_can_be_written() {
        let map = cluster(1, 2, 0);
        assert_eq!(widths(&map, &[], 8 << 20), Some((1, 0)));
        let mut lenient = cluster(3, 2, 1);
        lenient.volumes[0].min_copies = 1;
        assert_eq!(widths(&lenient, &[1, 2], 8 << 20), Some((1, 0)));
        assert_eq!(widths(&lenient, &[1, 2, 3], 8 << 20), None);
    }

    #[test]
    fn two_servers_in_one_domain_never_share_a_stripe() {
        let mut map = cluster(6, 2, 1);
        for server in &mut map.servers {
            server.domain = format!("host{}", server.id.0 % 3);
        }
        for stripe in 0..200 {
            let Choice::Place(_, servers) =
                choose(&map, &map.volumes[0], &Without::default(), StripeId(stripe), 8 << 20)
            else {
                panic!("three domains are enough");
            };
            let domains: BTreeSet<u64> = servers.iter().map(|id| id.0 % 3).collect();
            assert_eq!(domains.len(), 3);
            let none = StorageClass::default();
            let spare = spare(&map, none, &[servers[0]], &servers[1..], StripeId(stripe)).unwrap();
            assert_eq!(spare.0 % 3, servers[0].0 % 3, "only its own domain is free");
        }
    }

    #[test]
    fn server_sets_are_few_and_each_server_gets_a_fair_share() {
        let mut map = cluster(12, 2, 1);
        map.servers[0].free_bytes = 1 << 30;
        map.servers[1].weight = Weight(0);
        map.servers[2].weight = Weight(30);
        let mut sets = BTreeSet::new();
        let mut counts: BTreeMap<u64, u32> = BTreeMap::new();
        for stripe in 0..6000 {
            let Choice::Place(_, servers) =
                choose(&map, &map.volumes[0], &Without::default(), StripeId(stripe), 8 << 20)
            else {
                panic!("eleven servers are enough");
            };
            sets.insert(servers.iter().copied().collect::<BTreeSet<_>>());
            for server in servers {
                *counts.entry(server.0).or_default() += 1;
            }
        }
        assert!(sets.len() <= 16, "{}", sets.len());
        assert!(counts.get(&1).is_none_or(|&count| count < 200), "{counts:?}");
        assert_eq!(counts.get(&2), None, "it is to get nothing");
        assert!(counts[&3] < 900, "{counts:?}");
        assert!((4..=12).all(|id| counts[&id] > 900), "{counts:?}");
    }

    #[test]
    fn a_fast_stripe_has_full_parity_and_fits_on_the_main_servers() {
        let mut map = cluster(6, 2, 1);
        map.servers[3..].iter_mut().for_each(|server| server.class = StorageClass::FAST);
        map.volumes[0].min_copies = 1;
        let fast = |map: &PlacementMap, avoided: &[u64], full: &[u64]| {
            let without = Without { avoided: ids(avoided), full: ids(full) };
            let (width, servers) = choose_fast(map, &map.volumes[0], &without, StripeId(5), 8192)?;
            assert!(servers.iter().all(|server| map.is_fast(*server)));
            Some((width.data, width.parity))
        };
        assert_eq!(fast(&map, &[], &[]), Some((2, 1)));
        assert_eq!([fast(&map, &[4], &[]), fast(&map, &[], &[1])], [Some((1, 1)); 2]);
        assert_eq!([fast(&map, &[4], &[5]), fast(&map, &[], &[1, 2])], [None; 2]);
        assert_eq!(widths(&map, &[1, 2, 3], 8192), None, "other stripes never use fast servers");
        map.volumes[0].class = "ssd".parse().unwrap();
        assert_eq!(fast(&map, &[], &[]), None);
    }

    #[test]
    fn the_writers_machine_gets_a_data_shard() {
        let ordered = |local: &[u64]| {
            let mut servers = [1, 2, 3].map(ServerId);
            keep_data_local(Width { data: 2, parity: 1 }, &mut servers, |it| local.contains(&it.0));
            servers.map(|server| server.0)
        };
        assert_eq!(ordered(&[3]), [3, 2, 1]);
        assert_eq!([&[][..], &[2], &[1, 2, 3]].map(ordered), [[1, 2, 3]; 3]);
    }
}
