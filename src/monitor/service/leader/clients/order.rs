//! Chooses the order in which the changes of one request are started, to avoid deadlocks.
//!
//! A change that waits for a holder blocks the changes behind it. If one of those is a release, and
//! the holder is waiting for that release in a request of its own, both clients would wait until
//! one is evicted:
//!
//! ```text
//!   client A, who has y:   acquire x, release y
//!   client B, who has x:   acquire y, release x
//! ```
//!
//! So changes that release something and need not wait for any other session are started first.
//! These are releases, commits and unlocks, unless an earlier change names the same file. Two
//! changes to the same file always keep their order.

use std::collections::HashSet;

use crate::namespace::grants;
use okapifs_protocol::wire::mutations::Mutation;

/// Returns the changes in the order in which to start them, each with its index in the request.
pub(crate) fn of_work(mutations: Vec<Mutation>) -> Vec<(usize, Mutation)> {
    let mut named = HashSet::new();
    let (mut first, mut then) = (Vec::new(), Vec::new());
    for (place, mutation) in mutations.into_iter().enumerate() {
        let inos = grants::subjects(&mutation.op);
        if mutation.op.properties().gives_back && !inos.iter().any(|ino| named.contains(ino)) {
            first.push((place, mutation));
        } else {
            named.extend(inos);
            then.push((place, mutation));
        }
    }
    first.append(&mut then);
    first
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{Ino, Slot, SlotSeq};
    use okapifs_protocol::wire::mutations::Op;

    fn order(ops: Vec<Op>) -> Vec<usize> {
        let mutation = |op| Mutation { slot: Slot(0), seq: SlotSeq(1), op };
        of_work(ops.into_iter().map(mutation).collect())
            .into_iter()
            .map(|(place, _)| place)
            .collect()
    }

    fn acquire(ino: u64) -> Op {
        Op::Acquire { ino: Ino(ino) }
    }

    fn release(ino: u64) -> Op {
        Op::Release { ino: Ino(ino) }
    }

    #[test]
    fn releases_are_ordered_before_other_operations() {
        assert_eq!(order(vec![acquire(1), release(2), Op::LeaseInodes, release(3)]), [1, 3, 0, 2]);
    }

    #[test]
    fn changes_of_one_file_keep_their_order() {
        let ops = vec![acquire(1), release(1), acquire(2), release(1), release(2), release(3)];
        assert_eq!(order(ops), [5, 0, 1, 2, 3, 4]);
        assert_eq!(order(vec![release(1), release(1), acquire(1)]), [0, 1, 2]);
    }
}
