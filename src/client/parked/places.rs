//! The names that deferred operations give to inodes. If those operations are lost, the cluster
//! cannot say where a parked file belongs.

use std::collections::HashMap;

use bincode::{Decode, Encode};

use crate::deferred_ops::delegations::Unsaved;
use okapifs_protocol::types::Ino;

/// A path, relative to a directory that the cluster had.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Place {
    pub dir: Ino,
    pub path: Vec<u8>,
}

#[derive(Default)]
pub(super) struct Places(HashMap<Ino, Place>);

impl Places {
    pub(super) fn of<'a>(ops: impl IntoIterator<Item = &'a Unsaved>) -> Self {
        let place = |Unsaved { step, .. }: &Unsaved| {
            Some((step.ino(), Place { dir: step.parent()?, path: step.new_name()?.to_vec() }))
        };
        Self(ops.into_iter().filter_map(place).collect())
    }

    pub(super) fn find(&self, ino: Ino) -> Option<Place> {
        let upwards = std::iter::successors(self.0.get(&ino), |place| self.0.get(&place.dir));
        upwards.take(self.0.len()).cloned().reduce(|below, above| Place {
            dir: above.dir,
            path: [above.path, below.path].join(&b'/'),
        })
    }
}
