//! openraft's state machine interface, implemented on the store: applies entries and provides
//! snapshots.
//!
//! **Apply** runs on its own thread, because it reads and writes the store. Each entry is written
//! as one batch that also records the entry as applied, so a crash cannot separate the two. The
//! store does not wait for the disk, so after a crash it may be some entries behind, and openraft
//! applies those again from the log. An entry is applied only once it is durable in this member's
//! own log (`flushes`).
//!
//! **A snapshot** is not a file: the store itself is the snapshot. When a persist that began after
//! entry n was applied has finished, openraft is told of a snapshot up to n, and may then purge the
//! log up to n. Only a member that lags behind the log ever needs the pairs themselves. A
//! [`StateImage`] is a frozen view of the store that is read while it is sent. [`Store::replace`]
//! installs it, and switches to the new state atomically and durably. The log is purged
//! afterwards, so a crash in between leaves the store ahead of the log.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use bincode::{Decode, Encode};
use futures::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, Membership, OptionalSend, RaftSnapshotBuilder};
use tokio::sync::{oneshot, watch};

use super::Machine;
use super::flushes::Flushes;
use super::hashes::{self, Hashes};
use super::snapshot::StateImage;
use super::types::{
    self, Entry, LogId, Meta, Peer, Snapshot, StoredMembers, StoredMembership, TypeConfig,
};
use crate::namespace::command::{Command, Outcome};
use crate::store::{Batch, Read, Slice, Store, StoreError};
use okapifs_protocol::types::{MonitorId, Position};
use okapifs_protocol::wire;
use okapifs_protocol::wire::peers::StateHash;
use okapifs_runtime::worker::{self, Event, Next, Queue, Thread};
use okapifs_runtime::{sometimes, task};

/// The last applied entry.
const APPLIED: &[u8] = b"meta/raft/applied";
/// The last applied membership.
const MEMBERS: &[u8] = b"meta/raft/members";

/// The hash of everything that was ever applied, see `hashes`.
const HASH: &[u8] = b"meta/raft/hash";

/// The format version, which is the first byte of each record above.
const RECORD_VERSION: u8 = 1;

type AppliedState = (Option<LogId>, StoredMembership);

/// Returns a state's last applied entry and its membership.
pub(super) fn applied_state(read: &dyn Read) -> Result<AppliedState, StoreError> {
    let applied = get(read, APPLIED)?.map(types::log_id);
    let members = get(read, MEMBERS)?.map(StoredMembers::stored);
    Ok((applied, members.unwrap_or_default()))
}

/// Returns the members that are in every committed set of voters, so that their vote counts
/// whatever happens next. A leader may fail just after it has begun a membership change, or
/// completed the change only in its own log. The other members then use the committed membership.
///
/// # Errors
///
/// When the state cannot be read.
pub fn certain_voters(read: &dyn Read) -> Result<BTreeSet<MonitorId>, StoreError> {
    let (_, members) = applied_state(read)?;
    let sets = members.membership().get_joint_config().iter();
    let certain = sets.cloned().reduce(|some, more| &some & &more);
    Ok(certain.into_iter().flatten().map(MonitorId).collect())
}

/// Returns the changes that put a state at that entry of a new log, with these members.
pub(super) fn begin_at(at: Position, members: Membership<u64, Peer>) -> Batch {
    let members = StoredMembers::of(&StoredMembership::new(Some(types::log_id(at)), members));
    Batch::from([(APPLIED.into(), Some(encoded(&at))), (MEMBERS.into(), Some(encoded(&members)))])
}

/// Reads one of the `meta/raft/` records.
fn get<T: Decode<()>>(read: &dyn Read, key: &[u8]) -> Result<Option<T>, StoreError> {
    read.get(key)?.map(|bytes| decoded(key, &bytes)).transpose()
}

/// Decodes a record that [`encoded`] wrote.
fn decoded<T: Decode<()>>(key: &[u8], bytes: &[u8]) -> Result<T, StoreError> {
    let undecodable = |what: String| {
        let key = String::from_utf8_lossy(key);
        StoreError(format!("{key} is not what was written: {what}"))
    };
    match bytes {
        [RECORD_VERSION, record @ ..] => {
            wire::decode(record).map_err(|error| undecodable(error.to_string()))
        }
        _ => Err(undecodable("unknown version".into())),
    }
}

/// Encodes a `meta/raft/` record, with its version byte.
fn encoded(record: &impl Encode) -> Slice {
    [&[RECORD_VERSION], wire::encode(record).as_slice()].concat().into()
}

fn meta(read: &dyn Read) -> Result<Meta, StoreError> {
    let (last_log_id, last_membership) = applied_state(read)?;
    Ok(Meta { last_log_id, last_membership })
}

/// openraft's handle to the store and the apply thread.
pub(super) struct StateMachine {
    store: Arc<dyn Store>,
    persisted: watch::Sender<Option<LogId>>,
    flushes: Flushes,
    jobs: Queue<Job>,
}

/// A request to the apply thread.
enum Job {
    Apply(Vec<EntryResponder<TypeConfig>>, oneshot::Sender<io::Result<()>>),
    Install(Box<Meta>, Box<StateImage>, oneshot::Sender<io::Result<()>>),
}

impl StateMachine {
    /// Starts the apply thread, which exits and drops `ended` when openraft drops the state
    /// machine. `persisted` receives the last entry that is durable in the store, and `hashes`
    /// receives the state hash after each entry.
    pub(super) fn start(
        store: Arc<dyn Store>,
        machine: Arc<dyn Machine>,
        hashes: Arc<Hashes>,
        persisted: watch::Sender<Option<LogId>>,
        flushes: Flushes,
        ended: oneshot::Sender<()>,
    ) -> Result<(Self, Thread), StoreError> {
        let hash = load_hash(store.as_ref(), &hashes)?;
        let mut applier = Applier { store: store.clone(), machine, hash, hashes, _ended: ended };
        let started = worker::start("raft-apply", Next::Job, move |event, _| applier.step(event));
        let (jobs, thread) =
            started.map_err(|error| StoreError(format!("no thread to apply: {error}")))?;
        let machine = Self { store, persisted, flushes, jobs };
        Ok((machine, thread))
    }

    async fn ask(
        &self,
        job: impl FnOnce(oneshot::Sender<io::Result<()>>) -> Job,
    ) -> io::Result<()> {
        let gone = || io::Error::other("apply has panicked");
        let (answer, waiting) = oneshot::channel();
        self.jobs.send(job(answer)).map_err(|_| gone())?;
        waiting.await.map_err(|_| gone())?
    }
}

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = StateImage;
    type SnapshotBuilder = Persister;

    async fn applied_state(&mut self) -> io::Result<AppliedState> {
        applied_state(self.store.as_ref()).map_err(io::Error::other)
    }

    async fn apply<S>(&mut self, entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let entries: Vec<_> = entries.try_collect().await?;
        let Some(last) = entries.last().map(|(entry, _)| entry.log_id.index) else { return Ok(()) };
        self.flushes.wait_for(last).await?;
        self.ask(|answer| Job::Apply(entries, answer)).await
    }

    async fn get_snapshot_builder(&mut self) -> Persister {
        Persister { store: self.store.clone(), persisted: self.persisted.clone() }
    }

    async fn install_snapshot(&mut self, meta: &Meta, image: StateImage) -> io::Result<()> {
        let (meta, image) = (Box::new(meta.clone()), Box::new(image));
        self.ask(|answer| Job::Install(meta, image, answer)).await
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let frozen = self.store.snapshot();
        let meta = meta(frozen.as_ref()).map_err(io::Error::other)?;
        Ok(meta
            .last_log_id
            .is_some()
            .then(|| Snapshot { meta, snapshot: StateImage::Frozen(frozen) }))
    }
}

/// openraft's snapshot builder. It only persists the store, so that the log can be purged.
pub(super) struct Persister {
    store: Arc<dyn Store>,
    persisted: watch::Sender<Option<LogId>>,
}

impl RaftSnapshotBuilder<TypeConfig> for Persister {
    type SnapshotData = StateImage;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let store = self.store.clone();
        let persisted = task::blocking(move || {
            // Read the position before persisting, so that the persist is certain to cover it.
            let frozen = store.snapshot();
            let meta = meta(frozen.as_ref())?;
            store.persist().map(|()| (meta, frozen))
        });
        let (meta, frozen) =
            persisted.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        self.persisted.send_replace(meta.last_log_id);
        Ok(Snapshot { meta, snapshot: StateImage::Frozen(frozen) })
    }
}

/// The state of the apply thread.
struct Applier {
    store: Arc<dyn Store>,
    machine: Arc<dyn Machine>,
    /// The state hash after the last applied entry.
    hash: u64,
    hashes: Arc<Hashes>,
    _ended: oneshot::Sender<()>,
}

impl Applier {
    fn step(&mut self, event: Event<Job>) -> Next {
        // An answer has no receiver if openraft is shutting down.
        match event {
            Event::Job(Job::Apply(entries, answer)) => drop(answer.send(self.apply_all(entries))),
            Event::Job(Job::Install(meta, image, answer)) => {
                drop(answer.send(self.install(&meta, &image)));
            }
            Event::Timeout | Event::Closed => {}
        }
        Next::Job
    }

    /// Answers each proposer directly from this thread, which saves it the way through the core.
    fn apply_all(&mut self, entries: Vec<EntryResponder<TypeConfig>>) -> io::Result<()> {
        for (entry, proposer) in entries {
            let outcomes = self.apply(entry)?;
            if let Some(proposer) = proposer {
                proposer.send(outcomes);
            }
        }
        Ok(())
    }

    fn apply(&mut self, entry: Entry) -> io::Result<Vec<Outcome>> {
        let id = entry.log_id;
        let (outcomes, mut batch) = effect(&*self.store, &*self.machine, entry)?;
        let hash = hashes::chain(self.hash, &batch);
        batch.insert(HASH.into(), Some(encoded(&hash)));
        self.store.write(&batch).map_err(io::Error::other)?;
        self.hash = hash;
        self.hashes.push(StateHash { index: id.index, hash });
        Ok(outcomes)
    }

    fn install(&mut self, expected: &Meta, image: &StateImage) -> io::Result<()> {
        let replaced = image.pairs().and_then(|pairs| self.store.replace(pairs));
        replaced.map_err(io::Error::other)?;
        let found = meta(self.store.as_ref()).map_err(io::Error::other)?;
        if found != *expected {
            let error = format!("the received state is {found}, not {expected}");
            return Err(io::Error::other(error));
        }
        self.hash = load_hash(self.store.as_ref(), &self.hashes).map_err(io::Error::other)?;
        Ok(())
    }
}

/// Returns the outcomes of an entry, and the changes that it makes to a state.
pub(super) fn effect(
    read: &dyn Read,
    machine: &dyn Machine,
    entry: Entry,
) -> io::Result<(Vec<Outcome>, Batch)> {
    let id = entry.log_id;
    let (outcomes, mut batch) = match entry.payload {
        EntryPayload::Blank => (Vec::new(), Batch::new()),
        EntryPayload::Normal(proposal) => {
            let command = proposal.command().map_err(io::Error::other)?;
            if command.term == id.leader_id.term {
                let applied = machine.apply(read, &command).map_err(io::Error::other)?;
                (applied.outcomes, applied.batch)
            } else {
                (superseded(&command), Batch::new())
            }
        }
        EntryPayload::Membership(membership) => {
            if membership.get_joint_config().len() > 1 {
                sometimes!("a joint membership is applied");
            }
            let members = StoredMembers::of(&StoredMembership::new(Some(id), membership));
            (Vec::new(), Batch::from([(MEMBERS.into(), Some(encoded(&members)))]))
        }
    };
    batch.insert(APPLIED.into(), Some(encoded(&types::position(id))));
    Ok((outcomes, batch))
}

/// Returns the outcomes of a command that was prepared in one term but logged in another.
fn superseded(command: &Command) -> Vec<Outcome> {
    vec![Outcome::Superseded; command.actions.len()]
}

/// Reads the current state hash from the store, and also records it in `hashes`.
fn load_hash(read: &dyn Read, hashes: &Hashes) -> Result<u64, StoreError> {
    let hash = get(read, HASH)?.unwrap_or(0);
    if let Some(at) = get::<Position>(read, APPLIED)? {
        hashes.push(StateHash { index: at.index, hash });
    }
    Ok(hash)
}

/// Encodes a membership in the store's format.
pub(super) fn encoded_members(members: &StoredMembership) -> Slice {
    encoded(&StoredMembers::of(members))
}

/// Decodes the output of [`encoded_members`].
pub(super) fn decoded_members(bytes: &[u8]) -> Result<StoredMembership, StoreError> {
    decoded(MEMBERS, bytes).map(StoredMembers::stored)
}

#[cfg(test)]
mod tests {
    use openraft::Membership;

    use super::*;
    use crate::store::memory::MemoryStore;

    #[test]
    fn while_voters_change_only_those_of_both_sets_are_certain() {
        let store = MemoryStore::new();
        assert_eq!(certain_voters(&store).unwrap(), BTreeSet::new());
        for (sets, certain) in [(vec![vec![1]], vec![1]), (vec![vec![1, 2], vec![2, 3]], vec![2])] {
            let sets: Vec<BTreeSet<u64>> =
                sets.into_iter().map(|set| set.into_iter().collect()).collect();
            let members = StoredMembership::new(None, Membership::new_with_defaults(sets, []));
            let batch = [(MEMBERS.into(), Some(encoded_members(&members)))].into();
            store.write(&batch).unwrap();
            let certain = certain.into_iter().map(MonitorId).collect();
            assert_eq!(certain_voters(&store).unwrap(), certain);
        }
    }
}
