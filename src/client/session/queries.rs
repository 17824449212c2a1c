//! Sends queries, and the other requests that need no slot, to the monitors.
//!
//! A query passes through these stages, and its reply returns through them:
//!
//! 1. The metadata cache may answer it ([`Session::query_cached`]).
//! 2. Inode numbers in snapshots are translated, and the deferred operations that could affect the
//!    reply are saved ([`Session::query_all`]).
//! 3. Names are encrypted, and user IDs in the reply are translated ([`Session::ask_all`]).
//! 4. The query is sent, and sent again if the session is replaced ([`Session::ask_as_stored`]).

use super::{Session, unexpected, unpack};
use crate::leases::Asking;
use okapifs_protocol::types::level::GLIMPSE_LEVEL;
use okapifs_protocol::types::{Attr, Errno, Ino};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::leases::Leased;
use okapifs_protocol::wire::locks::{Awaited, LockWait};
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::queries::{Answer, Query, SnapshotEntry};

/// The replies to queries, their leases, and the directories that the monitors mark as common.
pub(super) type Answered = (Vec<Result<Answer, Errno>>, Leased, Vec<Ino>);

/// How a query deals with another mount that is streaming into one of its files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Writers {
    /// That mount saves the file and returns its grant.
    Recall,
    /// That mount only reports the size and the times, which no lease covers. This is for files that
    /// are not open here, because the reported bytes may never become durable.
    Glimpse,
}

impl Session {
    /// Returns an inode's attributes if they are cached.
    pub fn cached_attr(&self, ino: Ino) -> Option<Attr> {
        if ino.is_past() {
            return self.past.attr(ino);
        }
        self.leases.attr(ino, &self.shared_term()?)
    }

    /// Returns the cached reply to a query, if there is one.
    pub(crate) fn cached(&self, query: &Query) -> Option<Result<Answer, Errno>> {
        if let Query::Attr { ino } = query
            && let Some(attr) = self.past.attr(*ino)
        {
            return Some(Ok(Answer::Attr(attr)));
        }
        self.leases.answer(query, &self.shared_term()?)
    }

    /// Answers a query from the cache if possible, and otherwise asks the monitors.
    pub(crate) async fn query_cached(&self, query: Query) -> Result<Answer, Errno> {
        self.query_cached_with(Writers::Recall, query).await
    }

    pub(crate) async fn query_cached_with(
        &self,
        writers: Writers,
        query: Query,
    ) -> Result<Answer, Errno> {
        self.wait_out_lapse(&query).await;
        match self.cached(&query) {
            Some(answer) => answer,
            None => self.query_with(writers, query).await,
        }
    }

    pub async fn query(&self, query: Query) -> Result<Answer, Errno> {
        self.query_with(Writers::Recall, query).await
    }

    pub(crate) async fn query_with(&self, writers: Writers, query: Query) -> Result<Answer, Errno> {
        self.query_all(writers, vec![query]).await.pop().unwrap_or(Err(Errno::Io))
    }

    /// Sends several queries in one request, and returns their replies in order.
    pub(crate) async fn query_all(
        &self,
        writers: Writers,
        mut queries: Vec<Query>,
    ) -> Vec<Result<Answer, Errno>> {
        let shown: Vec<_> = queries.iter_mut().map(|query| self.past.ask(query)).collect();
        // Begin the fill first. A deferred operation is then either saved before the query, or
        // prevents the reply from being cached.
        let asking = self.leases.ask();
        self.deferred
            .save(|deferred| {
                queries.iter().map(|query| deferred.last_before(query)).fold(0, Ord::max)
            })
            .await;
        let mut answers = self.ask_all(writers, queries, asking).await;
        for (answer, shown) in answers.iter_mut().zip(shown) {
            if let (Ok(answer), Some(shown)) = (answer, shown) {
                self.past.answer(shown, answer);
            }
        }
        answers
    }

    /// Sends queries without waiting for deferred operations. `asking` caches the replies.
    async fn ask_all(
        &self,
        writers: Writers,
        queries: Vec<Query>,
        asking: Asking<'_>,
    ) -> Vec<Result<Answer, Errno>> {
        let asked = async {
            let (answers, leased, common) = self.ask_encrypted(writers, &queries).await?;
            let answers = self.id_map().answers(answers);
            asking.answered(&queries, &answers, (&leased, &common));
            Ok(answers)
        };
        asked.await.unwrap_or_else(|errno| vec![Err(errno); queries.len()])
    }

    /// Sends one query that contains no names, and does not cache the reply.
    pub(crate) async fn ask_aside(&self, query: Query) -> Result<Answer, Errno> {
        self.ask_as_stored(Writers::Recall, vec![query]).await?.0.pop().unwrap_or(Err(Errno::Io))
    }

    /// Sends queries unchanged.
    pub(super) async fn ask_as_stored(
        &self,
        writers: Writers,
        queries: Vec<Query>,
    ) -> Result<Answered, Errno> {
        let count = queries.len();
        let mut session = self.id();
        let mut request = match writers == Writers::Glimpse && self.has_level(GLIMPSE_LEVEL) {
            true => Request::Glimpse { session, queries },
            false => Request::Query { session, queries },
        };
        loop {
            match self.monitors.call(&request).await.in_full() {
                Response::CommonAnswers(answers, leased, common) if answers.len() == count => {
                    return Ok((answers, leased, common));
                }
                // Each attempt to reopen takes seconds, and only one runs at a time.
                Response::Refused(Refusal::SessionClosed) if self.is_revoked() => {
                    self.when(|contact| !contact.is_forgetting()).await;
                    return Err(if self.is_fenced() { Errno::Io } else { Errno::Stale });
                }
                Response::Refused(Refusal::SessionClosed) => {
                    self.reopen(session).await;
                    if self.id() == session {
                        // No new session could be opened.
                        return Err(Errno::Stale);
                    }
                    session = self.id();
                    if let Request::Query { session: asker, .. }
                    | Request::Glimpse { session: asker, .. } = &mut request
                    {
                        *asker = session;
                    }
                }
                other => return Err(unexpected(&other)),
            }
        }
    }

    /// Sends a request whose expected reply is `Done`.
    pub async fn tell(&self, request: &Request) {
        match self.monitors.call(request).await {
            Response::Done | Response::Refused(Refusal::SessionClosed) => {}
            other => drop(unexpected(&other)),
        }
    }

    /// Sends an administrative query, as the command line does.
    pub(crate) async fn ask_about_cluster(
        &self,
        question: admin::Request,
    ) -> Result<admin::Response, Errno> {
        match self.monitors.call(&Request::Admin(question)).await {
            Response::Admin(answer) => Ok(answer),
            Response::Refused(Refusal::Forbidden) => Err(Errno::AccessDenied),
            other => Err(unexpected(&other)),
        }
    }

    /// Reports the locks that programs are waiting for, and returns a reply for each. Returns
    /// `None` if the session has ended.
    pub(crate) async fn await_locks(&self, waits: Vec<LockWait>) -> Option<Vec<Awaited>> {
        let (session, count) = (self.id(), waits.len());
        match self.monitors.call(&Request::AwaitLocks { session, waits }).await {
            Response::LocksAwaited(answers) if answers.len() == count => Some(answers),
            Response::Refused(Refusal::SessionClosed) => {
                self.reopen(session).await;
                None
            }
            other => Some(vec![Awaited::Refused(unexpected(&other)); count]),
        }
    }

    /// Returns the snapshots of the volume that contains an inode, oldest first.
    pub(crate) async fn snapshots(&self, ino: Ino) -> Result<Vec<SnapshotEntry>, Errno> {
        unpack!(Answer::Snapshots, self.query(Query::Snapshots { ino }).await)
    }
}
