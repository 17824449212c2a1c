//! openraft's log storage interface, implemented on our log.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft::{EntryPayload, LogState, OptionalSend, RaftLogReader};
use tokio::sync::oneshot;

use super::flushes::Flushes;
use super::log::{Done, Log, LogError, Record, Vote};
use super::types::{self, CoreVote, Entry, LogId, TypeConfig};
use okapifs_runtime::task;

/// The maximum size of the entries in one message to a follower, in bytes. A single entry may
/// exceed it.
const MESSAGE_BYTES: usize = 1 << 20;

/// openraft's handle to the log.
#[derive(Clone)]
pub(super) struct LogStorage {
    pub(super) log: Arc<Log>,
    pub(super) flushes: Flushes,
    /// This member's ID.
    pub(super) me: u64,
}

impl RaftLogReader<TypeConfig> for LogStorage {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let range = half_open(&range);
        let records = match self.log.cached(range.clone()) {
            Some(records) => records,
            None => {
                let log = self.log.clone();
                read_with(move || log.read(range)).await?
            }
        };
        records.into_iter().map(types::entry).collect()
    }

    /// Returns the saved vote, but hides that this member had won the election. A new process must
    /// never lead in the term of the previous one. That process may have sent entries that its own
    /// log has lost, and the new one would put different entries at the same positions.
    async fn read_vote(&mut self) -> io::Result<Option<CoreVote>> {
        let demote =
            |vote: Vote| Vote { committed: vote.committed && vote.leader != self.me, ..vote };
        Ok(self.log.vote().map(demote).map(types::openraft_vote))
    }

    /// Returns the entries for one message to a follower.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let is_one_message = |records: &Vec<Record>| {
            records.first().is_some_and(|first| first.position.index == start)
                && records.iter().map(|record| record.body.len()).sum::<usize>() <= MESSAGE_BYTES
        };
        // A follower that keeps up needs only the newest entries, which are in memory.
        let records = match self.log.cached(start..end).filter(is_one_message) {
            Some(records) => records,
            None => {
                let log = self.log.clone();
                read_with(move || log.read_some(start..end, MESSAGE_BYTES)).await?
            }
        };
        records.into_iter().map(types::entry).collect()
    }
}

/// Runs a read on a thread that may wait for the disk.
async fn read_with(
    read: impl FnOnce() -> Result<Vec<Record>, LogError> + Send + 'static,
) -> io::Result<Vec<Record>> {
    task::blocking(read).await.map_err(io::Error::other)?.map_err(io::Error::other)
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

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        Ok(LogState {
            last_purged_log_id: self.log.purged().map(types::log_id),
            last_log_id: self.log.last().map(types::log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &CoreVote) -> io::Result<()> {
        let vote = types::vote(vote);
        self.flushes.vote.time(durable(|done| self.log.save_vote(vote, done))).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.log.save_committed(committed.map(types::position));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.log.committed().map(types::log_id))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = Vec::from_iter(entries);
        let first = entries.first().map_or(0, |entry| entry.log_id.index);
        let changes_members =
            entries.iter().any(|entry| matches!(entry.payload, EntryPayload::Membership(_)));
        let done = self.flushes.begin(first, Box::new(|result| callback.io_completed(result)));
        self.log.append(entries.into_iter().map(types::record).collect(), done);
        if changes_members {
            // A leader must not lose an entry that has taken other members' votes. They would
            // refuse its shorter log.
            self.flushes.wait_for(first).await?;
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let first = last.map_or(0, |last| last.index + 1);
        durable(|done| self.log.truncate(first, done)).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let upto = types::position(upto);
        durable(|done| self.log.purge(upto, done)).await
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
