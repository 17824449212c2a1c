//! Tests that the behaviour of a released level is frozen, as well as its formats.
//!
//! Monitors of that release and of this one apply the same log and compare their states, so the
//! same commands must change the same records, byte for byte.

use xxhash_rust::xxh3::Xxh3;

use super::claims::{change, copy, sized, take};
use super::containers::add_home;
use super::model::{Run, STEPS};
use super::*;
use crate::namespace::trust::TrustAction;
use okapifs_protocol::types::{MonitorGrant, MonitorId};
use okapifs_protocol::wire::claims::Change;
use okapifs_protocol::wire::locks::SetLock;
use okapifs_protocol::wire::trust::Enrolling;

/// The fingerprints that a release computed for the logs below. If you change a log, run the test
/// in a checkout of that release to get its new fingerprint.
struct Release {
    level: u32,
    of_model: u64,
    of_crowd: u64,
}

const RELEASES: [Release; 5] = [
    Release { level: 2, of_model: 0xa993_db58_5a81_4db5, of_crowd: 0x5bb8_577d_4b69_b091 },
    Release { level: 3, of_model: 0xa0c0_34f2_a39c_d634, of_crowd: 0xfae1_4e05_afb7_c07c },
    Release { level: 4, of_model: 0xaf0e_4e9f_e667_5a22, of_crowd: 0x1251_8062_82d4_2697 },
    Release { level: 5, of_model: 0x3c4c_ac9c_a4a5_566a, of_crowd: 0x0dd3_2283_91d8_ca7a },
    Release { level: 6, of_model: 0x8c78_489c_5059_052d, of_crowd: 0xfe77_1a8e_5269_9246 },
];

/// The fingerprints of the log with snapshots, from level 3 on.
const OF_HISTORY: [u64; 4] =
    [0x640e_8741_f948_5741, 0x3412_21a7_da55_5292, 0x8ed5_49ae_5a36_0235, 0xf027_d770_75e4_a0c0];

fn released(level: u32) -> Program {
    Program { release: "0.1.0".to_owned(), level }
}

/// Hashes all changes that these commands make, in order.
fn fingerprint<'a>(log: impl IntoIterator<Item = &'a Command>) -> u64 {
    let (store, mut hash) = (MemoryStore::new(), Xxh3::new());
    for command in log {
        let batch = apply(&store, command).unwrap().batch;
        for (key, value) in &batch {
            hash.update(&(key.len() as u64).to_le_bytes());
            hash.update(key);
            hash.update(&value.as_ref().map_or(u64::MAX, |value| value.len() as u64).to_le_bytes());
            hash.update(value.as_deref().unwrap_or_default());
        }
        store.write(&batch).unwrap();
    }
    hash.digest()
}

/// The fingerprint of random actions at that level; `between` runs before each of them.
fn of_random_actions(level: u32, between: impl Fn(&mut Run, usize)) -> u64 {
    let of_seed = |seed| {
        let mut run = Run::new(released(level), seed);
        for step in 0..STEPS {
            between(&mut run, step);
            run.step();
        }
        fingerprint(&run.world.log)
    };
    (0..8).map(of_seed).fold(0, |all, one| all ^ one)
}

#[test]
fn random_actions_write_the_same_state_as_in_each_release() {
    let found = RELEASES.map(|release| of_random_actions(release.level, |_, _| {}));
    assert_eq!(found, RELEASES.map(|release| release.of_model), "{found:#x?}");
}

#[test]
fn snapshots_keep_the_same_records_as_in_each_release() {
    let found = [3, 4, 5, 6].map(of_history);
    assert_eq!(found, OF_HISTORY, "{found:#x?}");
}

fn of_history(level: u32) -> u64 {
    let (directory, volume) = (Ino::ROOT, VolumeId::ROOT);
    of_random_actions(level, |run, step| {
        let action = match step % 40 {
            0 => Action::SetHistory { directory, days: u32::from(step % 80 == 0) },
            5 | 15 => Action::CreateSnapshot { directory, name: format!("s{step}") },
            25 => Action::DeleteSnapshot { directory, name: format!("s{}", step - 20) },
            26..30 => Action::Sweep { volume },
            _ => return,
        };
        run.world.act(action);
    })
}

/// The random actions include none of these commands.
#[test]
fn claims_chains_and_delegations_write_the_same_state_as_at_level_5() {
    let world = World::of(released(5), 1);
    let (mut world, home) = add_home(world);
    claim_and_its_clone(&mut world, home);

    let ino = world.file(0, "file");
    let ops = [Op::Acquire { ino }, truncate(ino, 7), Op::HoldLocks { ino }];
    assert_eq!(world.chain(10, &ops), [None; 3]);
    let (kind, range, mode) = (LockKind::Flock, LockRange::WHOLE, Some(LockMode::Exclusive));
    let locks = vec![LockRequest { ino, kind, owner: LockOwner(1), pid: 1, range, mode }];
    world.op(0, Op::ReturnLocks { ino, locks }).unwrap();

    let changes = VolumeChanges { files_max: Some(Limit::AtMost(999)), ..VolumeChanges::default() };
    world.act(Action::SetVolume { directory: Ino::ROOT, changes });
    let dir = world.directory(Ino::ROOT, "directory");
    for op in [Op::HoldAttrs { dir }, Op::ReserveInodes { dir }, Op::ReturnInodes] {
        world.op(0, op).unwrap();
    }
    let found = fingerprint(&world.log);
    assert_eq!(found, 0xbfa1_d626_8ebe_dfec, "{found:#x}");
}

fn claim_and_its_clone(world: &mut World, home: Ino) {
    let [claim, clone] = ["claim", "clone"].map(|name| world.directory(home, name));
    world.done(change(claim, Change::Create(Box::default())));
    world.done(change(claim, Change::Bind("default/claim".to_owned())));
    take(world, claim, 1, 1).unwrap();
    world.done(change(claim, Change::SetRecallable { generation: 1, is_recallable: true }));
    world.done(change(claim, Change::Recall { generation: 1 }));
    world.done(change(claim, Change::CreateSnapshot("k8s-nightly".to_owned())));
    world.done(change(claim, Change::DeleteSnapshot("k8s-nightly".to_owned())));
    world.done(copy(clone, sized(1 << 20), claim, None));
    take(world, clone, 1, 2).unwrap();
    world.done(change(clone, Change::Filled { generation: 1 }));
    world.done(change(clone, Change::Discard));
}

#[test]
fn large_operations_take_the_same_steps_as_in_each_release() {
    let found = RELEASES.map(|release| of_crowd(release.level));
    assert_eq!(found, RELEASES.map(|release| release.of_crowd), "{found:#x?}");
}

/// Returns the fingerprint of operations that take several commands or search many records.
fn of_crowd(level: u32) -> u64 {
    let mut world = World::of(released(level), 3);
    let bytes_max = Some(Limit::AtMost(1 << 40));
    let changes = VolumeChanges { bytes_max, ..VolumeChanges::default() };
    world.act(Action::SetVolume { directory: Ino::ROOT, changes });
    let volume = VolumeId::ROOT;
    world.op(1, Op::Reserve(Reserve { volume, bytes: 1 << 30, ahead: 0 })).unwrap();
    files_in_pieces(&mut world);
    files_of_one_session(&mut world);
    names_that_are_taken(&mut world);
    let session = world.session(1);
    while world.act(Action::CloseSession { session, evicted: true }) == Outcome::Partly {}
    world.act(Action::ForgetSession { session });
    world.clients[1] = world.open_session();
    loop {
        let doomed = query::doomed(&world.store, 10).unwrap();
        if doomed.is_empty() {
            break;
        }
        doomed.into_iter().for_each(
            |ino| {
                while world.act(Action::Free { ino }) == Outcome::Partly {}
            },
        );
    }
    world.reap();
    let next = StripeId(world.clients[0].stripes.start);
    world.lease_stripes(0, next);
    world.verify();
    fingerprint(&world.log)
}

/// Writes fragmented files, and then frees their data in each way that takes several commands.
fn files_in_pieces(world: &mut World) {
    let files = ["punched", "truncated", "removed", "kept open"].map(|name| world.file(0, name));
    for (number, file) in (0u64..).zip(files) {
        for stripe in 0..40 {
            let place = |n: u64| (n * 40 + stripe) * 7919 % 4001 * 2 + number;
            let pieces = (0..60).map(|n| piece(file, place(n) * BLOCK, BLOCK, n * BLOCK));
            world.write(0, &pieces.collect::<Vec<_>>());
        }
    }
    let [punched, truncated, ..] = files;
    let (offset, length, mtime) = (64 * BLOCK, 7000 * BLOCK, Timestamp::default());
    world.op(0, Op::Punch { ino: punched, offset, length, mtime }).unwrap();
    world.op(0, truncate(truncated, 70 * BLOCK + 7)).unwrap();
    world.op(0, unlink(Ino::ROOT, "removed")).unwrap();
    let pinner = world.session(1);
    world.propose(0, unlink(Ino::ROOT, "kept open"), &[pinner]);
    let tagged = world.file(0, "tagged");
    for number in 0..900 {
        let name = format!("user.{number}").into_bytes();
        let (value, mode, takes_setgid) = (vec![7; 99], XattrMode::Set, false);
        world.op(0, Op::SetXattr { ino: tagged, name, value, mode, takes_setgid }).unwrap();
    }
    world.op(0, unlink(Ino::ROOT, "tagged")).unwrap();
}

/// Gives one session many unnamed files, grants and locks, which its end has to clean up.
fn files_of_one_session(world: &mut World) {
    for number in 0..900 {
        let ino = world.inode_number(1);
        world.op(1, nameless(Ino::ROOT, ino, number % 2 == 0)).unwrap();
        if number % 3 == 0 {
            world.write(1, &[piece(ino, 0, BLOCK, 0), piece(ino, 9 * BLOCK, BLOCK, BLOCK)]);
        }
        let client = number as usize % 2;
        let file = world.file(client, &format!("locked {number}"));
        let (kind, range) = (LockKind::Flock, LockRange::WHOLE);
        let mode = Some(LockMode::Shared);
        for (client, owner) in [(1, LockOwner(number)), (2, LockOwner(1))] {
            if client == 1 || number % 5 == 0 {
                let request = LockRequest { ino: file, kind, owner, pid: 1, range, mode };
                world.op(client, Op::Lock(SetLock { request, ticket: None })).unwrap();
            }
        }
    }
}

/// Joins many machines that all ask for the same name.
fn names_that_are_taken(world: &mut World) {
    for number in 0..30 {
        let role = if number % 3 == 0 { TokenRole::Node } else { TokenRole::Client };
        let (hash, policy) = (TokenHash([number; 32]), ClientPolicy::default());
        let grant = TokenGrant { role, name: None, policy, monitor: MonitorGrant::WhileFew };
        world.act(Action::Trust(TrustAction::AddToken { hash, lifetime_s: 3600, grant }));
        let keys = (0..if number % 3 == 0 { 4 } else { 1 }).map(|key| KeyHash([number + key; 32]));
        let (name, keys) = ("host".to_owned(), keys.collect());
        world.act(Action::Trust(TrustAction::Redeem { hash, name, keys }));
        for what in [Enrolling::Server, Enrolling::Monitor { replaces: Some(MonitorId(1)) }] {
            let (name, key) = ("host-2".to_owned(), KeyHash([number / 2; 32]));
            world.act(Action::Trust(TrustAction::Enroll { what, name, key }));
        }
    }
}
