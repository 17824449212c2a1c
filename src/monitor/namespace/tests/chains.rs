//! Tests of chains: which links are tried, and what a repeated chain does.

use super::*;
use crate::namespace::command::Proposal;

impl World {
    /// Applies a chain of client 0 in the slots from `slot` on, and returns each link's error.
    pub(super) fn chain(&mut self, slot: u16, ops: &[Op]) -> Vec<Option<Errno>> {
        let link = |(op, slot): (&Op, u16)| Proposal::Mutate {
            mutation: Box::new(Mutation { slot: Slot(slot), seq: SlotSeq(1), op: op.clone() }),
            removes: Vec::new(),
            moves: grants::moved_by_op(&self.store, op).unwrap(),
        };
        let links = ops.iter().zip(slot..).map(link).collect();
        match self.act(Action::Chain { session: self.session(0), links }) {
            Outcome::Chained(replies) => replies.into_iter().map(Result::err).collect(),
            other => panic!("{other:?}"),
        }
    }
}

fn with_a_file() -> (World, Ino) {
    let mut world = World::new(1);
    let ino = world.file(0, "f");
    (world, ino)
}

#[test]
fn a_truncation_of_a_setuid_file_is_not_tried_even_if_the_chain_is_repeated() {
    let (mut world, ino) = with_a_file();
    let chmod = |mode| Op::SetAttr {
        ino,
        changes: AttrChanges { mode: Some(mode), ..AttrChanges::default() },
    };
    let ops = [Op::Acquire { ino }, truncate(ino, 7)];
    for mode in [0o4755, 0o755] {
        world.op(0, chmod(mode)).unwrap();
        assert_eq!(world.chain(10, &ops), [None, Some(Errno::NotTried)]);
    }
    assert_eq!(world.stat(ino).size, 0);
    assert_eq!(world.chain(20, &ops), [None, None]);
    assert_eq!(world.stat(ino).size, 7);
    world.verify();
}

#[test]
fn a_rename_is_not_tried_after_a_refused_piece() {
    let (mut world, ino) = with_a_file();
    world.op(0, Op::Release { ino }).unwrap();
    let commit = Op::Commit(world.commit(0, &[piece(ino, 0, 1, 0)]));
    let ops = [commit, rename(Ino::ROOT, "f", Ino::ROOT, "g", RenameMode::Replace)];
    assert_eq!(world.chain(10, &ops), [None, Some(Errno::NotTried)]);
    world.verify();
}

#[test]
fn a_link_is_not_tried_if_it_removes_a_file_that_the_leader_has_not_fenced() {
    let (mut world, _) = with_a_file();
    let new = create(Ino::ROOT, "g", world.inode_number(0), FileKind::Regular);
    let errors = world.chain(10, &[new, unlink(Ino::ROOT, "g"), Op::LeaseInodes]);
    assert_eq!(errors, [None, Some(Errno::NotTried), Some(Errno::NotTried)]);
    world.verify();
}
