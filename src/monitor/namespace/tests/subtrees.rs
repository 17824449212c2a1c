//! Tests of the directories that are stored for restricted mounts.

use super::containers::add_home;
use super::*;
use crate::namespace::subtrees::{self, Subtree};
use crate::namespace::trust::TrustAction;

/// Adds `/home`, and restricts the clients `a` and `b` to it.
fn restricted(world: World) -> (World, Ino) {
    let (mut world, home) = add_home(world);
    restrict(&mut world, "a", "home");
    restrict(&mut world, "b", "home");
    (world, home)
}

fn restrict(world: &mut World, client: &str, path: &str) {
    let policy = ClientPolicy { subtree: path.into(), ..ClientPolicy::default() };
    world.act(Action::Trust(TrustAction::SetClient { name: client.to_owned(), policy }));
}

/// Opens a session. All mounts describe themselves alike, as they can in a restarted container.
fn open(world: &mut World, owner: &str, mount: u128) -> SessionId {
    let client = query::sessions(&world.store).unwrap().remove(0).1.client;
    let nonce = mount << 64 | world.log.len() as u128;
    match world.act(Action::OpenSession { owner: owner.to_owned(), client, nonce }) {
        Outcome::Session(session) => session,
        other => panic!("{other:?}"),
    }
}

fn root(world: &World, session: SessionId) -> Option<Ino> {
    Subtree::of(&world.store, session, b"home").unwrap().root
}

/// Renames `/home`, and returns a new directory with that path.
fn replace_home(world: &mut World, new_name: &str) -> Ino {
    world.op(0, rename(Ino::ROOT, "home", Ino::ROOT, new_name, RenameMode::Replace)).unwrap();
    assert_eq!(Vec::from_iter(subtrees::missing(&world.store).unwrap().into_keys()), ["a", "b"]);
    world.directory(Ino::ROOT, "home")
}

fn records(world: &World) -> usize {
    world.pairs().iter().filter(|(key, _)| key.starts_with(b"CS/")).count()
}

#[test]
fn only_the_same_mount_inherits_a_renamed_subtree() {
    let (mut world, old) = restricted(World::new(1));
    let first = open(&mut world, "a", 1);
    let new = replace_home(&mut world, "old");
    world.act(Action::CloseSession { session: first, evicted: true });
    let later = [("a", 1), ("a", 2), ("b", 1)].map(|(owner, mount)| open(&mut world, owner, mount));
    world.act(Action::ForgetSession { session: first });
    assert_eq!(later.map(|session| root(&world, session)), [old, new, new].map(Some));
    world.verify();
    for session in later {
        world.act(Action::CloseSession { session, evicted: false });
    }
    assert_eq!(records(&world), 0);
}

#[test]
fn setting_a_subtree_again_ends_the_access_to_the_renamed_one() {
    let (mut world, old) = restricted(World::new(1));
    let [a, away, b] =
        [("a", 1), ("a", 2), ("b", 3)].map(|(owner, mount)| open(&mut world, owner, mount));
    world.act(Action::CloseSession { session: away, evicted: true });
    let new = replace_home(&mut world, "old");
    restrict(&mut world, "b", "home");
    world.act(Action::Trust(TrustAction::ResolveSubtree { name: "a".to_owned() }));
    let back = open(&mut world, "a", 2);
    let newest = replace_home(&mut world, "new");
    assert_eq!([a, back, b].map(|session| root(&world, session)), [new, new, old].map(Some));
    restrict(&mut world, "b", "elsewhere");
    restrict(&mut world, "b", "home");
    assert_eq!(root(&world, b), Some(newest));
}

#[test]
fn a_migration_stores_the_subtrees_of_open_sessions() {
    let (mut world, old) = restricted(World::of(before(Rule::Subtrees), 1));
    let session = open(&mut world, "a", 1);
    assert_eq!(records(&world), 0);
    world.migrate();
    replace_home(&mut world, "old");
    world.migrate();
    assert_eq!(root(&world, session), Some(old));
}
