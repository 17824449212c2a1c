//! Tests which locks a mount can reclaim after its session has ended.

use std::collections::BTreeMap;

use super::super::courtesy::{self, Expired};
use super::locks::request;
use super::model::Random;
use super::*;
use okapifs_protocol::types::LockMode::{Exclusive, Shared};

impl World {
    /// Creates a cluster with three different mounts and the file `f`.
    fn with_mounts() -> (Self, Ino) {
        Self::with_mounts_of(Program::this())
    }

    fn with_mounts_of(program: Program) -> (Self, Ino) {
        let mut world = Self::of(program, 0);
        world.program = Program::this();
        world.clients = (0..3).map(|mount| world.open_mount("mount", &mount.to_string())).collect();
        let ino = world.file(0, "f");
        world.op(0, Op::Release { ino }).unwrap();
        (world, ino)
    }

    /// Evicts a mount and opens its next session. Returns the old session.
    fn cut_off(&mut self, mount: usize) -> SessionId {
        let session = self.session(mount);
        while self.act(Action::CloseSession { session, evicted: true }) == Outcome::Partly {}
        self.clients[mount] = self.open_mount("mount", &mount.to_string());
        session
    }

    /// Reclaims locks, and returns the indexes of those that were taken.
    fn reclaim(&mut self, mount: usize, ino: Ino, locks: &[LockRequest]) -> Vec<u32> {
        let reply = self.op(mount, Op::Reclaim { ino, locks: locks.to_vec() });
        self.verify();
        let Ok(Reply::Taken(taken)) = reply else { panic!("{reply:?}") };
        taken
    }

    fn keeps(&mut self, mount: usize, lock: LockRequest) -> bool {
        self.reclaim(mount, lock.ino, &[lock]).is_empty()
    }

    fn lock_briefly(&mut self, mount: usize, lock: LockRequest) {
        self.lock(mount, lock).unwrap();
        self.lock(mount, LockRequest { mode: None, ..lock }).unwrap();
    }

    /// Deletes all that would expire with time, and returns the number of remaining records.
    fn expire_courtesy(&mut self) -> usize {
        let mut from = Some(Ino(0));
        while let Some(first) = from {
            let Expired { entries, as_of, next } =
                courtesy::expired(&self.store, first, |_, _| true).unwrap();
            self.act(Action::ForgetCourtesy { entries, as_of });
            from = next;
        }
        courtesy::count(&self.store)
    }
}

fn byte(ino: Ino, at: u64) -> LockRequest {
    request(ino, 1, (at, at), Some(Exclusive))
}

/// The model knows only the history of grants: a mount may reclaim a byte if it was granted that
/// byte in at least that mode, and no other mount was granted a conflicting lock afterwards.
#[test]
fn exactly_the_locks_without_a_later_conflict_are_intact() {
    for seed in 0..12 {
        let (mut random, (mut world, ino)) = (Random(seed), World::with_mounts());
        let mut history = BTreeMap::<_, Vec<(usize, LockMode)>>::new();
        let mut is_away = [false; 3];
        for step in 0..250 {
            let (mount, start) = (random.below(3) as usize, random.below(6));
            let (end, mode) = (start + random.below(3), random.pick(&[Shared, Exclusive]));
            let kind = random.pick(&[LockKind::Posix, LockKind::Posix, LockKind::Flock]);
            let lock =
                LockRequest { kind, ..request(ino, random.below(2), (start, end), Some(mode)) };
            let is_granted = match random.below(8) {
                0 => {
                    world.cut_off(mount);
                    is_away[mount] = true;
                    false
                }
                1 => {
                    world.lock(mount, LockRequest { mode: None, ..lock }).unwrap();
                    false
                }
                2..6 if !is_away[mount] => world.lock(mount, lock).is_ok(),
                _ => {
                    let is_intact = (start..=end).all(|at| {
                        let grants = history.entry((kind, at)).or_default().iter().rev();
                        grants
                            .take_while(|(to, had)| *to == mount || !had.excludes(mode))
                            .any(|(to, had)| *to == mount && had.includes(mode))
                    });
                    assert_eq!(world.keeps(mount, lock), is_intact, "seed {seed}, step {step}");
                    is_away[mount] = false;
                    is_intact
                }
            };
            if is_granted {
                let rival = LockRequest { mode: Some(Exclusive), ..lock };
                assert!(world.in_the_way((mount + 1) % 3, rival).is_some());
                for at in start..=end {
                    history.entry((kind, at)).or_default().push((mount, mode));
                }
            }
        }
    }
}

#[test]
fn reclaiming_replaces_the_locks_and_survives_further_outages() {
    let (mut world, ino) = World::with_mounts();
    let [held, released, never] = [1, 3, 5].map(|at| byte(ino, at));
    world.lock(0, held).unwrap();
    world.lock_briefly(0, released);
    let borrowed = [held, never, released].map(|it| LockRequest { owner: LockOwner(9), ..it });
    for _ in 0..2 {
        let old = [world.cut_off(0), world.cut_off(0)];
        world.expire_courtesy();
        assert_eq!(world.reclaim(0, ino, &borrowed), [1]);
        assert_eq!(world.lock(1, released), Err(Errno::WouldBlock));
        assert!(world.keeps(0, held));
        assert_eq!(world.in_the_way(1, held).unwrap().owner, held.owner);
        assert_eq!(world.in_the_way(1, released), None);
        for session in old {
            world.act(Action::ForgetSession { session });
        }
    }
    assert!(world.reclaim(0, ino, &[]).is_empty());
    assert_eq!(world.in_the_way(1, held), None);
    assert_eq!(world.expire_courtesy(), 0);
}

#[test]
fn locks_are_reclaimed_from_a_session_that_is_still_closing() {
    let (mut world, delegated) = World::with_mounts();
    world.op(0, Op::HoldLocks { ino: delegated }).unwrap();
    let locks = Vec::from_iter((0..260).map(|n| byte(world.file(0, &n.to_string()), 1)));
    locks.iter().for_each(|lock| world.lock(0, *lock).unwrap());
    let session = world.session(0);
    let close = Action::CloseSession { session, evicted: true };
    assert_eq!(world.act(close.clone()), Outcome::Partly);
    world.clients[0] = world.open_mount("mount", "0");
    assert!(world.keeps(0, locks[259]) && world.keeps(0, byte(delegated, 1)));
    assert_eq!(world.act(close), Outcome::Done);
    assert_eq!(world.lock(1, locks[259]), Err(Errno::WouldBlock));
    assert_eq!(world.expire_courtesy(), 261);
    world.act(Action::ForgetSession { session });
    assert_eq!(world.expire_courtesy(), 2);
    world.act(Action::CloseSession { session: world.session(0), evicted: false });
    assert_eq!(world.expire_courtesy(), 0);
}

#[test]
fn only_the_same_mount_reclaims_and_only_in_the_same_incarnation() {
    let (mut world, ino) = World::with_mounts();
    let lock = byte(ino, 1);
    world.lock(0, lock).unwrap();
    world.clients[2] = world.open_mount("mount", "0");
    assert!(!world.keeps(2, lock), "the holder's session is open");
    world.cut_off(0);
    for (owner, mountpoint) in [("stranger", "0"), ("mount", "elsewhere")] {
        world.clients[2] = world.open_mount(owner, mountpoint);
        assert!(!world.keeps(2, lock));
    }
    assert!(world.keeps(0, lock));
    let mut witnessed = world.witnessed("one");
    witnessed.state.0 += 100;
    world.register_with("one", "one", witnessed);
    world.cut_off(0);
    assert!(!world.keeps(0, lock));
}

#[test]
fn a_delegation_counts_as_all_locks() {
    let (mut world, ino) = World::with_mounts();
    let flock = LockRequest { kind: LockKind::Flock, range: LockRange::WHOLE, ..byte(ino, 0) };
    let locks = [byte(ino, 7), flock];
    for mount in 0..3 {
        world.op(mount, Op::HoldLocks { ino }).unwrap();
        assert_eq!(world.reclaim((mount + 2) % 3, ino, &locks), [0, 1]);
        if mount == 0 {
            world.op(mount, Op::ReturnLocks { ino, locks: Vec::new() }).unwrap();
        }
        world.cut_off(mount);
        assert!(world.reclaim(mount, ino, &locks).is_empty());
        world.cut_off(mount);
    }
}

#[test]
fn removing_a_lock_file_takes_the_locks_of_other_mounts() {
    for case in 0..8 {
        let [is_evicted, is_open, is_delegated] = [1, 2, 4].map(|bit| case & bit != 0);
        let (mut world, ino) = World::with_mounts();
        world.lock(0, byte(ino, 1)).unwrap();
        if is_delegated {
            world.op(0, Op::HoldLocks { ino }).unwrap();
        }
        let session = if is_evicted { world.cut_off(0) } else { world.session(0) };
        world.propose(1, unlink(Ino::ROOT, "f"), is_open.then_some(session).as_slice());
        if is_open && !is_evicted {
            assert_eq!(courtesy::expired(&world.store, ino, |_, _| false).unwrap().entries, []);
        }
        world.cut_off(0);
        assert!(!world.keeps(0, byte(ino, 1)), "case {case}");
        assert_eq!(world.expire_courtesy(), 0);
    }
}

#[test]
fn a_removal_before_the_outage_takes_no_shared_lock_and_an_old_one_takes_none() {
    for mode in [Shared, Exclusive] {
        let (mut world, ino) = World::with_mounts();
        let (lock, holder) = (LockRequest { mode: Some(mode), ..byte(ino, 1) }, world.session(0));
        world.lock(0, lock).unwrap();
        world.propose(1, unlink(Ino::ROOT, "f"), &[holder]);
        if mode == Exclusive {
            world.expire_courtesy();
        }
        world.cut_off(0);
        assert!(world.keeps(0, lock), "{mode:?}");
    }
}

#[test]
fn a_lock_on_a_file_that_its_own_mount_removed_lasts_until_it_is_released() {
    let (mut world, ino) = World::with_mounts();
    let lock = byte(ino, 1);
    world.lock(0, lock).unwrap();
    world.op(0, unlink(Ino::ROOT, "f")).unwrap();
    for _ in 0..2 {
        let session = world.cut_off(0);
        assert!(world.keeps(0, lock));
        world.act(Action::ForgetSession { session });
        assert_eq!(world.expire_courtesy(), 1);
    }
    assert_eq!(world.lock(0, lock), Err(Errno::Stale));
    world.lock(0, LockRequest { mode: None, ..lock }).unwrap();
    assert_eq!(world.expire_courtesy(), 0);
}

#[test]
fn an_entry_that_changes_after_the_search_is_kept() {
    let (mut world, ino) = World::with_mounts();
    world.lock_briefly(0, byte(ino, 1));
    world.lock(0, byte(ino, 3)).unwrap();
    let Expired { entries, as_of, .. } = courtesy::expired(&world.store, ino, |_, _| true).unwrap();
    assert_eq!(entries.len(), 1);
    world.cut_off(0);
    world.act(Action::ForgetCourtesy { entries, as_of });
    assert!(world.keeps(0, byte(ino, 3)));
}

#[test]
fn many_brief_locks_leave_a_small_record() {
    for is_alone in [true, false] {
        let (mut world, ino) = World::with_mounts();
        world.op(2, Op::HoldLocks { ino }).unwrap();
        world.cut_off(2);
        world.lock(1, byte(ino, 0)).unwrap();
        if is_alone {
            world.cut_off(1);
        }
        (1..300).for_each(|n| world.lock_briefly(0, byte(ino, 2 * n)));
        let record = world.pairs().into_iter().find(|(key, _)| key.starts_with(b"KC/")).unwrap();
        // Two entries can have 64 ranges of 20 bytes each. All 299 locks would take 6,000.
        assert!(record.1.len() < 3000, "{}", record.1.len());
        assert_eq!(world.keeps(0, byte(ino, 2)), is_alone);
        assert!(world.keeps(1, byte(ino, 0)), "a grown entry takes nothing");
        world.cut_off(1);
        assert!(!world.keeps(0, byte(ino, 0)), "a reclaimed lock cuts a grown entry");
    }
}

#[test]
fn reclaiming_may_exceed_the_limit_on_locks_but_refuses_nonsense() {
    let (mut world, ino) = World::with_mounts();
    world.op(0, Op::HoldLocks { ino }).unwrap();
    world.cut_off(0);
    let many = Vec::from_iter((0..limits::LOCKS_MAX as u64 + 256).map(|n| byte(ino, 2 * n)));
    assert!(world.reclaim(0, ino, &many).is_empty());
    let unlock = LockRequest { mode: None, ..many[0] };
    assert_eq!(world.lock(0, unlock), Ok(()));
    assert_eq!(world.lock(0, many[0]), Err(Errno::NoLocks));
    let backwards = request(ino, 1, (5, 4), Some(Shared));
    for locks in [many.repeat(2), vec![unlock], vec![backwards], vec![byte(Ino::ROOT, 1)]] {
        assert_eq!(world.op(0, Op::Reclaim { ino, locks }), Err(Errno::Invalid));
    }
}

#[test]
fn a_lock_that_ended_before_a_migration_is_taken() {
    let (mut world, ino) = World::with_mounts_of(before(Rule::Courtesy));
    world.lock(0, byte(ino, 1)).unwrap();
    world.lock_briefly(0, byte(ino, 3));
    assert_eq!(courtesy::count(&world.store), 0);
    world.migrate();
    world.cut_off(0);
    assert_eq!(world.reclaim(0, ino, &[byte(ino, 1), byte(ino, 3)]), [1]);
}
