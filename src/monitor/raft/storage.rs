//! openraft's log storage interface, implemented on our log.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{AnyError, LogId, LogState, OptionalSend, RaftLogReader, StorageIOError, Vote};
use tokio::sync::oneshot;

use super::log::{Done, Log, LogError, Record};
use super::types::{self, Entry, StorageError, TypeConfig};
use crate::env::task;

/// The maximum size of the entries in one message to a follower, in bytes. A single entry may
/// exceed it.
const MESSAGE_BYTES: usize = 1 << 20;

/// openraft's handle to the log. The second field is this member's ID.
#[derive(Clone)]
pub(super) struct LogStorage(pub(super) Arc<Log>, pub(super) u64);

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        let range = half_open(&range);
        let records = match self.0.cached(range.clone()) {
            Some(records) => records,
            None => {
                let log = self.0.clone();
                read_with(move || log.read(range)).await?
            }
        };
        records.into_iter().map(types::entry).collect()
    }

    /// Returns the entries for one message to a follower. openraft never purges entries that it is
    /// sending, but a deposed leader may purge while one of its replication tasks is still reading.
    /// That task then gets no entries, and never entries that follow a gap.
    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, StorageError> {
        let is_one_message = |records: &Vec<Record>| {
            records.first().is_some_and(|first| first.position.index == start)
                && records.iter().map(|record| record.body.len()).sum::<usize>() <= MESSAGE_BYTES
        };
        // A follower that keeps up needs only the newest entries, which are in memory.
        let records = match self.0.cached(start..end).filter(is_one_message) {
            Some(records) => records,
            None => {
                let log = self.0.clone();
                read_with(move || log.read_some(start..end, MESSAGE_BYTES)).await?
            }
        };
        records.into_iter().map(types::entry).collect()
    }
}

/// Runs a read on a thread that may wait for the disk.
async fn read_with(
    read: impl FnOnce() -> Result<Vec<Record>, LogError> + Send + 'static,
) -> Result<Vec<Record>, StorageError> {
    let failed = |error: AnyError| StorageIOError::read_logs(error);
    let records = task::blocking(read).await;
    let records = records.map_err(|panic| failed(AnyError::new(&panic)))?;
    Ok(records.map_err(|error| failed(AnyError::new(&error)))?)
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(first) => *first,
        Bound::Excluded(before) => before + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(last) => last + 1,
        Bound::Excluded(end) => *end,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

impl RaftLogStorage<TypeConfig> for LogStorage {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        Ok(LogState {
            last_purged_log_id: self.0.purged().map(types::log_id),
            last_log_id: self.0.last().map(types::log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError> {
        let vote = types::vote(vote);
        let saved = durable(|done| self.0.save_vote(vote, done)).await;
        Ok(saved.map_err(|error| StorageIOError::write_vote(AnyError::new(&error)))?)
    }

    /// Returns the saved vote, but hides that this member had won the election. Otherwise openraft
    /// would resume leading in the term of the previous process, whose last commands may still be
    /// in flight. Only one process leads in a term, so a new process must be elected again.
    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError> {
        let vote = self.0.vote().map(types::openraft_vote);
        let is_mine = |vote: &Vote<u64>| vote.leader_id.voted_for == Some(self.1);
        Ok(vote.map(|vote| Vote { committed: vote.committed && !is_mine(&vote), ..vote }))
    }

    async fn save_committed(&mut self, committed: Option<LogId<u64>>) -> Result<(), StorageError> {
        self.0.save_committed(committed.map(types::position));
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId<u64>>, StorageError> {
        Ok(self.0.committed().map(types::log_id))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: LogFlushed<TypeConfig>,
    ) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let records = entries.into_iter().map(types::record).collect();
        let done = Box::new(|result| callback.log_io_completed(result));
        self.0.append(records, done);
        Ok(())
    }

    async fn truncate(&mut self, from: LogId<u64>) -> Result<(), StorageError> {
        let truncated = durable(|done| self.0.truncate(from.index, done)).await;
        Ok(truncated.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)))?)
    }

    async fn purge(&mut self, upto: LogId<u64>) -> Result<(), StorageError> {
        let upto = types::position(upto);
        let purged = durable(|done| self.0.purge(upto, done)).await;
        Ok(purged.map_err(|error| StorageIOError::write_logs(AnyError::new(&error)))?)
    }
}

/// Submits a job to the log's writer thread, and waits until the job is durable.
async fn durable(ask: impl FnOnce(Done)) -> io::Result<()> {
    let (done, waiting) = oneshot::channel();
    ask(Box::new(|result| {
        // The receiver is gone if openraft has shut down in the meantime.
        drop(done.send(result));
    }));
    waiting.await.unwrap_or_else(|_| Err(io::Error::other("the Raft log is closed")))
}
