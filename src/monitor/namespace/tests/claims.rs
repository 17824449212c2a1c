//! Tests of the volumes of Kubernetes claims: their holds, snapshots and copies.

use super::containers::{assert_refused, by, new_volume, with_home};
use super::*;
use crate::namespace::{claim_snapshots, claims, retention};
use okapifs_protocol::types::{Limit, Sealing};
use okapifs_protocol::wire::claims::{Change, Hold, NewVolume, Stage, Volume};
use okapifs_protocol::wire::containers::{Change as ContainerChange, Settings};

pub(super) fn change(directory: Ino, change: Change) -> Action {
    Action::Claim { client: "a".to_owned(), directory, change }
}

pub(super) fn sized(bytes: u64) -> Settings {
    let mut settings = Settings::default();
    settings.policy.bytes_max = Some(Limit::AtMost(bytes));
    settings
}

pub(super) fn copy(
    directory: Ino,
    settings: Settings,
    source: Ino,
    snapshot: Option<&str>,
) -> Action {
    let source = Some((source, snapshot.map(str::to_owned)));
    change(
        directory,
        Change::Create(Box::new(NewVolume { settings, source, ..NewVolume::default() })),
    )
}

fn found(world: &World, name: &str) -> Option<Volume> {
    claims::list(&world.store, "a", Some(name), world.now()).unwrap().unwrap().pop()
}

pub(super) fn take(
    world: &mut World,
    directory: Ino,
    generation: u64,
    nonce: u64,
) -> Option<SessionId> {
    let client = query::session(&world.store, world.session(0)).unwrap().unwrap().client;
    let hold = Hold { directory, generation, nonce, node: "node".to_owned() };
    assert_eq!(Hold::parse(&hold.to_string()).as_ref(), Some(&hold));
    let nonce = world.log.len() as u128;
    match world.act(Action::OpenHolding { owner: "a".to_owned(), client, nonce, hold }) {
        Outcome::Session(session) => Some(session),
        Outcome::Held(_) => None,
        other => panic!("{other:?}"),
    }
}

fn evict(world: &mut World, session: SessionId) {
    world.done(Action::CloseSession { session, evicted: true });
}

#[test]
fn a_hold_passes_on_only_after_all_its_sessions_have_ended() {
    let (mut world, home) = with_home();
    let (v, world) = (world.directory(home, "v"), &mut world);
    world.done(change(v, Change::Create(Box::default())));
    assert_eq!(take(world, v, 2, 1), None);
    for session in [take(world, v, 1, 1).unwrap(), take(world, v, 1, 1).unwrap()] {
        assert_eq!([take(world, v, 1, 2), take(world, v, 2, 2)], [None; 2]);
        evict(world, session);
    }
    let second = take(world, v, 2, 2).unwrap();
    evict(world, second);
    assert_eq!(take(world, v, 1, 1), None);

    // Only a recallable hold of the named generation is recalled.
    for (generation, is_recallable) in [(1, true), (2, false), (2, true)] {
        let retaken = take(world, v, 2, 2).unwrap();
        world.done(change(v, Change::SetRecallable { generation, is_recallable }));
        world.done(change(v, Change::Recall { generation: 2 }));
        evict(world, retaken);
    }
    assert_eq!(take(world, v, 2, 2), None);

    let third = take(world, v, 3, 3).unwrap();
    world.done(by("a", v, ContainerChange::Delete));
    evict(world, third);
    assert_eq!([take(world, v, 3, 3), take(world, v, 4, 4)], [None; 2]);
    world.op(0, Op::Rmdir { parent: home, name: b"v".into() }).unwrap();
    world.verify();
}

#[test]
fn snapshots_are_limited_and_a_deleted_name_stays_refused() {
    let (mut world, home) = with_home();
    let v = new_volume(&mut world, home, "v", sized(1 << 20));
    let create = |name: &str| change(v, Change::CreateSnapshot(name.to_owned()));
    let delete = |name: &str| change(v, Change::DeleteSnapshot(name.to_owned()));
    world.snapshot(v, "admin");
    assert_refused(&mut world, create("other"), "begin with k8s-");
    assert_refused(&mut world, delete("admin"), "begin with k8s-");
    assert_refused(
        &mut world,
        change(Ino::ROOT, Change::CreateSnapshot("k8s-0".into())),
        "only in /home",
    );
    (0..64).chain([0]).for_each(|number| world.done(create(&format!("k8s-{number}"))));
    assert_refused(&mut world, create("k8s-64"), "can have 64");

    world.done(by("a", v, ContainerChange::Grow(2 << 20)));
    let size = |name| {
        claim_snapshots::find(&world.store, VolumeId::of(v), name)
            .unwrap()
            .unwrap()
            .size
            .restore_bytes
    };
    assert_eq!(["k8s-0", "admin"].map(size), [1 << 20, 2 << 20]);

    for name in ["k8s-1", "k8s-never"] {
        world.done(delete(name));
        assert_refused(&mut world, create(name), "was deleted");
    }
    world.idle_s += 2 * 86_400;
    world.done(delete("k8s-0"));
    world.done(create("k8s-1"));

    let directory = world.directory(v, "nested");
    world.done(Action::CreateVolume { directory, changes: Settings::default().policy });
    assert_refused(&mut world, create("k8s-nested"), "contains another volume");
}

#[test]
fn a_clone_gets_its_settings_only_after_its_current_holder_has_filled_it() {
    let (mut world, home) = with_home();
    let (source, clone) =
        (new_volume(&mut world, home, "source", sized(9)), world.directory(home, "clone"));
    let settings = Settings { history_days: Some(3), protect_days: Some(2), ..sized(9) };
    let state = |world: &World| {
        let history = retention::days(&world.store, VolumeId::of(clone)).unwrap();
        let protections = query::protections(&world.store).unwrap().len();
        (found(world, "clone").unwrap().container.quota_bytes, history, protections)
    };
    world.done(copy(clone, settings, source, None));
    assert_eq!(state(&world), (None, 0, 0));
    assert_refused(&mut world, by("a", source, ContainerChange::Delete), "k8s-clone");
    assert_refused(&mut world, change(clone, Change::Bind("n/c".into())), "incomplete");
    let first = take(&mut world, clone, 1, 1).unwrap();
    evict(&mut world, first);
    take(&mut world, clone, 2, 2).unwrap();
    assert_refused(&mut world, change(clone, Change::Filled { generation: 1 }), "taken over");
    world.done(change(clone, Change::Filled { generation: 2 }));
    assert!(!found(&world, "source").unwrap().has_snapshots);
    world.done(change(clone, Change::Bind("n/c".into())));

    // The slower controller's steps change nothing.
    world.done(copy(clone, settings, source, None));
    world.done(change(clone, Change::Discard));
    assert_eq!(state(&world), (Some(9), 3, 1));
    assert_eq!(found(&world, "clone").unwrap().stage, Stage::Permanent);
    world.done(by("a", source, ContainerChange::Delete));
}

#[test]
fn a_refused_or_discarded_copy_leaves_nothing_and_pins_nothing() {
    let (mut world, home) = with_home();
    for is_saved in [false, true] {
        world.done(Action::SetMasterKey { fingerprint: 1, is_saved });
    }
    let sealed = |sealing, bytes| Settings { sealing: Some(sealing), ..sized(bytes) };
    let right = sealed(Sealing::ContentsAndNames, 9);
    let source = new_volume(&mut world, home, "source", right);
    let [one, other] = ["one", "other"].map(|name| world.directory(home, name));
    let before = world.pairs();
    for (action, words) in [
        (copy(one, sized(9), source, None), "encrypt less"),
        (copy(one, sealed(Sealing::Contents, 9), source, None), "encrypt less"),
        (copy(one, sealed(Sealing::ContentsAndNames, 8), source, None), "smaller"),
        (copy(one, right, source, Some("k8s-missing")), "no longer exists"),
        (copy(one, right, other, None), "no longer exists"),
        (copy(one, right, Ino::ROOT, None), "only in /home"),
    ] {
        assert_refused(&mut world, action, words);
    }
    assert_eq!(world.pairs(), before);

    world.done(change(source, Change::CreateSnapshot("k8s-1".into())));
    world.done(copy(one, right, source, None));
    world.done(copy(other, right, source, Some("k8s-1")));
    let delete = change(source, Change::DeleteSnapshot("k8s-1".into()));
    assert_refused(&mut world, delete.clone(), "still being copied");
    world.delete_snapshot(source, "k8s-1");
    assert_refused(&mut world, change(other, Change::Filled { generation: 0 }), "was deleted");
    for action in [change(one, Change::Discard), change(other, Change::Discard), delete] {
        world.done(action);
    }
    assert!(!found(&world, "source").unwrap().has_snapshots && found(&world, "one").is_none());
    world.verify();
}
