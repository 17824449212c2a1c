//! Remembers what `/proc` has shown about the holders of lost locks, so that few calls read it.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use okapifs_client::fs::Handle;
use okapifs_protocol::types::Ino;

/// How long a thread is trusted without another look, because its ID can be reused.
const TRUST_TIME: Duration = Duration::from_secs(1);

/// The locks that are lost, and whose holders may still run.
#[derive(Clone, PartialEq, Default)]
pub(super) struct Lost {
    pub(super) handles: BTreeMap<Handle, Ino>,
    pub(super) groups: BTreeSet<u32>,
}

/// The inode numbers of the files that the holders of these lost locks may write through mappings.
#[derive(Default)]
pub(super) struct Tainted {
    pub(super) lost: Lost,
    /// `None` if that is not known.
    pub(super) files: Option<BTreeSet<u64>>,
}

/// The threads that were found not to hold these lost locks, since that time.
#[derive(Default)]
pub(super) struct Trusted(Mutex<Option<(Lost, Instant, HashSet<u32>)>>);

impl Trusted {
    pub(super) fn contains(&self, lost: &Lost, thread: u32) -> bool {
        self.0.lock().as_ref().is_some_and(|(known, since, threads)| {
            known == lost && since.elapsed() < TRUST_TIME && threads.contains(&thread)
        })
    }

    pub(super) fn insert(&self, lost: Lost, thread: u32) {
        let mut trusted = self.0.lock();
        trusted.take_if(|(known, since, _)| *known != lost || since.elapsed() >= TRUST_TIME);
        trusted.get_or_insert_with(|| (lost, Instant::now(), HashSet::new())).2.insert(thread);
    }
}
