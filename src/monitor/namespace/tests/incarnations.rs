//! Tests that monitors restored from an older state never reuse an id.

use super::*;

/// Returns the world as restored from a backup that was taken after this many commands.
fn restored(from: &World, commands: usize) -> World {
    let (store, log) = (MemoryStore::new(), from.log[..commands].to_vec());
    for command in &log {
        store.write(&apply(&store, command).unwrap().batch).unwrap();
    }
    World {
        idle_s: 0,
        program: from.program.clone(),
        store,
        log,
        servers: from.servers.clone(),
        clients: Vec::new(),
    }
}

fn epoch(outcome: &Outcome) -> Epoch {
    match outcome {
        Outcome::Server { epoch, .. } => *epoch,
        other => panic!("{other:?}"),
    }
}

fn incarnation(world: &World) -> Incarnation {
    query::op_seq(&world.store).unwrap().incarnation()
}

#[test]
fn ids_issued_before_a_restore_are_not_reused_once_it_is_noticed() {
    let mut world = World::new(1);
    let copied = world.log.len();
    let file = world.file(0, "new");
    let (stripe, _) = world.write(0, &[piece(file, 0, BLOCK, 0)]);
    world.register("one", "one");
    let seen = ["one", "two"].map(|name| Witnessed { stripe, ..world.witnessed(name) });

    let mut past = restored(&world, copied);
    let early = past.open_session();
    past.clients.push(early);
    assert_eq!(past.stripe_id(0), stripe, "nobody has noticed yet");
    let one = past.register_with("one", "one", seen[0]);
    assert_eq!(epoch(&one), Epoch(3), "the second was that of another past");
    assert_eq!(incarnation(&past), Incarnation(2));
    assert_eq!(past.propose(0, Op::LeaseInodes, &[]), Outcome::NoSession);
    let session = past.session(0);
    while past.act(Action::CloseSession { session, evicted: true }) == Outcome::Partly {}

    let client = past.open_session();
    past.clients = vec![client];
    let first = Incarnation(2).first_number().unwrap();
    assert!(past.session(0).0 > first);
    assert_eq!(past.inode_number(0), Ino(first));
    assert_eq!(past.stripe_id(0), StripeId(first));

    // Another server that has seen the same lost history does not start another incarnation.
    past.register_with("two", "two", seen[1]);
    past.register("one", "one");
    assert_eq!(incarnation(&past), Incarnation(2));
    let file = past.file(0, "f");
    past.write(0, &[piece(file, 0, BLOCK, 0)]);
    past.verify();
}

#[test]
fn a_forgotten_past_is_known_by_any_of_its_numbers() {
    let mut world = World::new(1);
    let copied = world.log.len();
    world.register("one", "one");
    let now = |world: &World| Witnessed { member: None, ..world.witnessed("one") };
    let begins = |witnessed: &dyn Fn(&World) -> Witnessed| {
        let mut past = restored(&world, copied);
        let witnessed = witnessed(&past);
        past.register_with("one", "one", witnessed);
        incarnation(&past) == Incarnation(2)
    };
    assert!(!begins(&now));
    assert!(!begins(&|_| Witnessed::default()));
    assert!(begins(&|past| Witnessed { state: now(past).state.next(), ..now(past) }));
    assert!(begins(&|past| Witnessed { stripe: StripeId(1 << 44), ..now(past) }));
    let member = world.witnessed("one").member;
    assert!(begins(&|past| Witnessed { member, ..now(past) }), "its epoch");
    let other = member.map(|(server, epoch)| (ServerId(server.0 + 1), epoch));
    assert!(!begins(&|past| Witnessed { member: other, ..now(past) }), "another's directory");

    let nonsense = Witnessed { state: OpSeq(u64::MAX), ..Witnessed::default() };
    assert!(matches!(world.register_with("one", "one", nonsense), Outcome::Refused(_)));
    assert_eq!(incarnation(&world), Incarnation(1));
}
