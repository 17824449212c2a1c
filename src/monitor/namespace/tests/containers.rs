//! Tests of container volumes, and of the tokens and rights that go with them.

use super::*;
use crate::namespace::containers;
use crate::namespace::trust::{TrustAction, TrustOutcome};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{Limit, MonitorGrant, VolumeChanges};
use okapifs_protocol::wire::containers::{Change, Settings, State, Volume};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::trust::{FOREVER_S, TokenRefusal};

const TOKEN: TokenHash = TokenHash([7; 32]);

/// Returns a world, and a directory whose volumes the clients `a` and `b` may manage.
pub(super) fn with_home() -> (World, Ino) {
    add_home(World::with_history())
}

pub(super) fn add_home(mut world: World) -> (World, Ino) {
    let home = world.directory(Ino::ROOT, "home");
    let policy = ClientPolicy { admin: false, ..ClientPolicy::default() };
    let grant =
        TokenGrant { role: TokenRole::Client, name: None, policy, monitor: MonitorGrant::Never };
    world.act(Action::Trust(TrustAction::AddTokenWith {
        hash: TOKEN,
        lifetime_s: FOREVER_S,
        grant,
        is_reusable: true,
        home: Some(home),
    }));
    join(&mut world, "a", 1).unwrap();
    join(&mut world, "b", 2).unwrap();
    (world, home)
}

fn join(world: &mut World, name: &str, key: u8) -> Result<String, TokenRefusal> {
    let (name, keys) = (name.to_owned(), vec![KeyHash([key; 32])]);
    match world.act(Action::Trust(TrustAction::Redeem { hash: TOKEN, name, keys })) {
        Outcome::Trust(TrustOutcome::Redeemed { name, .. }) => Ok(name),
        Outcome::Trust(TrustOutcome::Refused(why)) => Err(why),
        other => panic!("{other:?}"),
    }
}

pub(super) fn by(client: &str, directory: Ino, change: Change) -> Action {
    Action::Container { client: client.to_owned(), directory, change }
}

pub(super) fn new_volume(world: &mut World, home: Ino, name: &str, settings: Settings) -> Ino {
    let directory = world.directory(home, name);
    world.done(by("a", directory, Change::Create(settings)));
    directory
}

fn listed(world: &World, client: &str) -> Vec<Volume> {
    containers::list(&world.store, client, None, world.now()).unwrap().unwrap().volumes
}

#[track_caller]
pub(super) fn assert_refused(world: &mut World, action: Action, words: &str) {
    let outcome = world.act(action);
    assert!(matches!(&outcome, Outcome::Refused(why) if why.contains(words)), "{outcome:?}");
}

#[test]
fn a_reusable_token_admits_each_key_once_until_it_is_revoked() {
    let (mut world, _) = with_home();
    world.act(Action::Trust(TrustAction::SetVolumes { name: "a".to_owned(), directory: None }));
    world.idle_s += 1000 * 86_400;
    let before = world.pairs();
    assert_eq!(join(&mut world, "a", 1).unwrap(), "a");
    assert_eq!(world.pairs(), before, "the repeated join has restored a withdrawn right");
    assert_eq!(join(&mut world, "a", 3).unwrap(), "a-2");
    world.act(Action::Trust(TrustAction::RevokeToken(TOKEN)));
    assert_eq!(join(&mut world, "c", 4), Err(TokenRefusal::Unknown));
    let terms = query::terms(&world.store).unwrap();
    assert!(terms.tokens.is_empty() && terms.volumes.keys().eq(["a-2", "b"]), "{terms:?}");
}

#[test]
fn a_client_manages_only_the_volumes_in_its_directory() {
    let (mut world, home) = with_home();
    let own = new_volume(&mut world, home, "own", Settings::default());
    let (other, create) =
        (world.directory(Ino::ROOT, "other"), Change::Create(Settings::default()));
    assert_refused(&mut world, by("a", other, create), "only in /home");
    assert_refused(&mut world, by("a", own, Change::ForceDelete), "administrator");

    // Moving an administrator's volume into the directory gives no power over its history.
    world.done(Action::CreateVolume { directory: other, changes: VolumeChanges::default() });
    world.op(0, rename(Ino::ROOT, "other", home, "other", RenameMode::Replace)).unwrap();
    assert_refused(&mut world, by("a", other, create), "a volume already");
    world.done(by("a", other, Change::Delete));
    assert_eq!(query::days(&world.store, VolumeId::of(other)).unwrap(), 30);
    for (from, to, mode) in
        [("own", "new", RenameMode::Replace), ("other", "own", RenameMode::Exchange)]
    {
        assert_eq!(world.op(0, rename(home, from, home, to, mode)), Err(Errno::Busy));
    }

    let ordinary = ClientPolicy { admin: false, ..ClientPolicy::default() };
    for (policy, words) in [
        (ClientPolicy { read_only: true, ..ordinary.clone() }, "read-only"),
        (ClientPolicy { subtree: "ho".into(), ..ordinary }, "restricted to /ho"),
    ] {
        world.act(Action::Trust(TrustAction::SetClient { name: "b".to_owned(), policy }));
        assert_refused(&mut world, by("b", own, Change::Delete), words);
    }
    world.verify();
}

#[test]
fn repeated_and_late_steps_do_not_harm_a_volume() {
    let (mut world, home) = with_home();
    let policy = VolumeChanges { bytes_max: Some(Limit::AtMost(10)), ..VolumeChanges::default() };
    let settings = Settings { policy, uid: Some(5), mode: Some(0o700), ..Settings::default() };
    let (old, rmdir) =
        (new_volume(&mut world, home, "v", settings), Op::Rmdir { parent: home, name: "v".into() });
    world.create(0, old, "file", FileKind::Fifo);
    world.idle_s += 20;
    world.op(0, unlink(old, "file")).unwrap();
    world.done(by("a", old, Change::Delete));
    assert_eq!(
        ["a", "b"].map(|client| listed(&world, client)[0].state),
        [State::DeletedHere, State::DeletedElsewhere]
    );
    world.idle_s += 4000;
    assert_eq!(listed(&world, "b")[0].state, State::DeletedHere);
    world.op(0, rmdir.clone()).unwrap();

    let new = new_volume(&mut world, home, "v", settings);
    world.done(by("b", old, Change::Delete));
    assert_eq!(world.op(0, rmdir), Err(Errno::Busy));
    for change in [Change::Grow(30), Change::Grow(20), Change::Create(Settings::default())] {
        world.done(by("b", new, change));
    }
    let [volume] = &listed(&world, "a")[..] else { panic!("there must be one volume") };
    assert_eq!(
        (volume.state, volume.quota_bytes, volume.settings),
        (State::Live, Some(30), settings)
    );
    assert_eq!((world.stat(new).uid, world.stat(new).mode), (5, 0o700));
    assert_eq!(world.events_of(EventKind::VolumeDeleted).len(), 1);

    world.act(Action::Trust(TrustAction::SetClient {
        name: "a".to_owned(),
        policy: ClientPolicy::default(),
    }));
    world.done(by("a", new, Change::ForceDelete));
    assert_eq!(listed(&world, "a")[0].state, State::DeletedElsewhere);
    world.verify();
}

#[test]
fn a_volume_is_not_deleted_while_something_depends_on_it() {
    let (mut world, home) = with_home();
    let [used, named, outer] = ["used", "named", "outer"]
        .map(|name| new_volume(&mut world, home, name, Settings::default()));
    let protected = new_volume(
        &mut world,
        home,
        "safe",
        Settings { protect_days: Some(7), ..Settings::default() },
    );
    world.done(by("a", used, Change::Use));
    let policy = ClientPolicy { read_only: true, ..ClientPolicy::default() };
    world.act(Action::Trust(TrustAction::SetClient { name: "b".to_owned(), policy }));
    world.done(by("b", used, Change::Use));
    world.done(Action::CreateSnapshot { directory: named, name: "keep".to_owned() });
    let directory = world.directory(outer, "inner");
    world.done(Action::CreateVolume { directory, changes: VolumeChanges::default() });
    for (volume, words) in [
        (used, "used by b:"),
        (named, "snapshot keep"),
        (outer, "another volume"),
        (protected, "is protected"),
    ] {
        assert_refused(&mut world, by("a", volume, Change::Delete), words);
    }
    world.act(Action::Trust(TrustAction::Revoke { role: Role::Client, name: "b".to_owned() }));
    world.done(by("a", used, Change::Delete));
    assert_refused(&mut world, by("a", used, Change::Use), "deleted");
    world.verify();
}
