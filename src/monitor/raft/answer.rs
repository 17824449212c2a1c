//! Handles Raft messages from the other members.

use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, VoteRequest};

use super::{Raft, types};
use okapifs_protocol::types::{MonitorId, Position};
use okapifs_protocol::wire::peers::{Answer, Appended, Ask, Entry};

impl Raft {
    /// Handles a request from another member. The caller has verified the sender's identity, and
    /// that the request is addressed to this member.
    pub(crate) async fn answer(&self, from: MonitorId, ask: Ask) -> Answer {
        if let Some(why) = self.inner.leadership.borrow().stopped.clone() {
            return Answer::Unable(why);
        }
        self.try_answer(from, ask).await.unwrap_or_else(Answer::Unable)
    }

    async fn try_answer(&self, from: MonitorId, ask: Ask) -> Result<Answer, String> {
        match ask {
            Ask::Append { vote, previous, entries, committed } => {
                check_gapless(previous, &entries)?;
                if self.would_replace_applied(previous, &entries) {
                    return Ok(Answer::Appended(Appended::Ahead));
                }
                self.record_support(vote.term);
                let entries = entries.into_iter().map(types::received_entry);
                let request = AppendEntriesRequest {
                    vote: types::openraft_vote(vote),
                    prev_log_id: previous.map(types::log_id),
                    entries: entries.collect::<Result<_, _>>().map_err(|e| e.to_string())?,
                    leader_commit: committed.map(types::log_id),
                };
                self.append(request).await.map(Answer::Appended)
            }
            Ask::Vote { vote, last } => {
                let last = last.map(types::log_id);
                let request = VoteRequest::new(types::openraft_vote(vote), last);
                let voted = self.inner.core.vote(request).await.map_err(|e| e.to_string())?;
                Ok(Answer::Voted {
                    vote: types::vote(&voted.vote),
                    granted: voted.vote_granted,
                    last: voted.last_log_id.map(types::position),
                })
            }
            Ask::Poll { last } => {
                Ok(Answer::Polled(self.inner.heartbeats.would_vote(from.0, last)))
            }
            Ask::Heartbeat(heartbeat) => Ok(self.inner.heartbeats.on_heartbeat(&heartbeat)),
            Ask::Chunk(chunk) => Ok(self.inner.receiver.take(&self.inner.core, chunk).await),
            Ask::LastSupport { term } => {
                let ago = self.since_support_before(term).ok_or("it is in an earlier term")?;
                Ok(Answer::LastSupport { ago_ms: ago.as_millis().try_into().unwrap_or(u64::MAX) })
            }
        }
    }

    /// Returns true if these would replace entries that are applied here. Only a leader that was restored from an
    /// old copy sends such entries, and this log may be all that is left of the changes since.
    fn would_replace_applied(&self, previous: Option<Position>, entries: &[Entry]) -> bool {
        let applied = self.inner.metrics.borrow_watched().last_applied.map(types::position);
        let mut sent = previous.into_iter().chain(entries.iter().map(|entry| entry.position));
        applied.is_some_and(|applied| {
            sent.any(|at| at.index <= applied.index && at.term > applied.term)
        })
    }

    async fn append(
        &self,
        request: AppendEntriesRequest<types::TypeConfig>,
    ) -> Result<Appended, String> {
        let sent = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        match self.inner.core.append_entries(request).await {
            Ok(Ok(upto)) if upto == sent => Ok(Appended::Done),
            Ok(Ok(_)) => Err("only a part was taken".into()),
            Ok(Err(AppendError::Conflict { .. })) => Ok(Appended::Conflict),
            Ok(Err(AppendError::HigherVote(vote))) => Ok(Appended::Newer(types::vote(&vote))),
            Err(error) => Err(error.to_string()),
        }
    }
}

/// Checks that the entries are consecutive, which openraft assumes without checking.
fn check_gapless(previous: Option<Position>, entries: &[Entry]) -> Result<(), String> {
    let first = previous.map_or(0, |previous| previous.index + 1);
    let gap = (first..).zip(entries).find(|(next, entry)| entry.position.index != *next);
    match gap {
        None => Ok(()),
        Some((next, entry)) => {
            Err(format!("entry {next} is missing before {}", entry.position.index))
        }
    }
}
