//! Answers a client's metadata queries.
//!
//! Like a change, a query waits until no other session has an exclusive grant on the inodes that it
//! asks about. It then reads this monitor's applied state, which is the latest because the monitor
//! has just confirmed its leadership. The reply carries shared leases on the inodes that it
//! describes, except those that are being changed, and files on which another session has taken the
//! exclusive grant again by then.

use std::collections::HashSet;
use std::sync::Arc;

use super::glimpse::Glimpsed;
use super::turn::Turn;
use crate::namespace::{grants, query};
use crate::service::leader::{Leadership, State};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Errno, FileKind, Ino, LeaseStamp, SessionId};
use okapifs_protocol::wire::leases::{Aftermath, Leased, names_told_by, told_of};
use okapifs_protocol::wire::metadata::{Refusal, Response};
use okapifs_protocol::wire::queries::{Answer, Query, Space};

/// Bytes that the maps and listings in one response may take together.
const ANSWERS_BYTES: usize = 1 << 20;

/// A query's answer, the inodes in it that the client must not cache, and the shared directories
/// whose entries it reveals.
type Told = (Result<Answer, Errno>, Vec<Ino>, Vec<Ino>);

impl Leadership {
    pub(crate) async fn ask_all(
        self: &Arc<Self>,
        session: SessionId,
        queries: &[Query],
        glimpsed: &Glimpsed,
    ) -> Result<Response, Refusal> {
        self.confirm_leadership().await?;
        let mut answers = Vec::with_capacity(queries.len());
        let (mut except, mut common) = (Vec::new(), Vec::new());
        let budget = ANSWERS_BYTES / queries.len().max(1);
        if queries.len() > 1 {
            // Recall the grants together, so that the queries do not wait for them one by one.
            let touched = glimpsed.without(self.touched_by_all(session, queries)?);
            let grants = grants::grants_of(&*self.store, &touched)?;
            self.wait_for_holders(session, || grants::still_held(&*self.store, &grants)).await?;
        }
        for query in queries {
            if let Some(errno) = self.hidden(session, query)? {
                answers.push(Err(errno));
                continue;
            }
            let touched = || grants::touched_by_query(&*self.store, query);
            let turn = match *query {
                Query::Map { ino, .. }
                    if grants::holder(&*self.store, ino)?.is_some_and(|it| it != session) =>
                {
                    Some(Turn::of_reader(self, session, ino))
                }
                _ => None,
            };
            match query {
                Query::Lookup { .. }
                | Query::Attr { .. }
                | Query::GetXattr { .. }
                | Query::Open { .. } => {
                    let touched = || Ok(glimpsed.without(touched()?));
                    self.wait_for_present_holders(session, touched).await?;
                }
                // A map must not show a part of a later holder's writes.
                _ => self.wait_for_holders(session, touched).await?,
            }
            let (answer, unleased, shared) = self.ask(session, query, budget, glimpsed).await?;
            if let Some(turn) = turn {
                turn.linger();
            }
            answers.push(answer);
            except.extend(unleased);
            common.extend(shared);
        }
        let state = self.state.lock();
        if !state.callers.contains_key(&session) {
            // A volume may have begun to encrypt names while the queries were waiting.
            return Err(Refusal::NotAttached);
        }
        Ok(Response::answers(answers, Leased { stamp: state.leases.now(), except }, common))
    }

    /// Returns the inodes that the queries touch, as far as the session may make them.
    pub(super) fn touched_by_all(
        &self,
        session: SessionId,
        queries: &[Query],
    ) -> Result<Vec<Ino>, Refusal> {
        let mut touched = Vec::new();
        for query in queries {
            if self.hidden(session, query)?.is_none() {
                touched.extend(grants::touched_by_query(&*self.store, query)?);
            }
        }
        Ok(touched)
    }

    /// Answers one query. A map or a listing may take up to `budget` bytes.
    async fn ask(
        &self,
        session: SessionId,
        query: &Query,
        budget: usize,
        glimpsed: &Glimpsed,
    ) -> Result<Told, Refusal> {
        match query {
            Query::Space { ino } => {
                Ok((self.space(*ino)?.map(Answer::Space), Vec::new(), Vec::new()))
            }
            Query::Freeing { ino } => {
                Ok((Ok(Answer::Freeing(self.is_freeing(session, *ino)?)), Vec::new(), Vec::new()))
            }
            Query::Key { volume, birth } => {
                Ok((self.lend_key(*volume, *birth).await?.map(Answer::Key), Vec::new(), Vec::new()))
            }
            Query::Changes { dir, cursor } => {
                let page = self.changes(session, *dir, *cursor).await?;
                Ok((page.map(Answer::Changes), Vec::new(), Vec::new()))
            }
            Query::Survey(step) => {
                let subtree = self.state.lock().restricted.get(&session).and_then(|it| it.root());
                let step = step.clone();
                let page = self.on_snapshot(move |read| query::survey_within(read, &step, subtree));
                let page = page.await?.map(Answer::Survey);
                if page.is_ok() {
                    self.state.lock().snapshot_reads.note(query, self.clock.monotonic());
                }
                Ok((page, Vec::new(), Vec::new()))
            }
            Query::Open { ino, generation } => {
                // Pin the inode before reading it, so that it cannot be freed in between.
                self.wait_past(|in_the_way| {
                    *in_the_way = Some(*ino);
                    Ok(self.state.lock().pins.pin(session, *ino, *generation).ok())
                })
                .await?;
                let mut told = self.read(session, query, budget, glimpsed)?;
                // Without a name or this session's `O` record, another session's close frees the file.
                if matches!(&told.0, Ok(Answer::Map(slice)) if slice.attr.nlink == 0)
                    && !query::is_orphan(&*self.store, session, *ino)?
                {
                    told = (Err(Errno::Stale), Vec::new(), Vec::new());
                }
                if told.0.is_err() {
                    self.state.lock().pins.unpin(session, *ino, *generation);
                }
                Ok(told)
            }
            Query::Lock { session: asker, request } => {
                // If the locks are delegated after this, the stored ones were true during the call.
                self.recall_locks(session, request.ino).await?;
                self.check_locks(*asker, request).await?;
                self.read(session, query, budget, glimpsed)
            }
            Query::FirstName { .. } => {
                let mut told = self.read(session, query, budget, glimpsed)?;
                // The client may reach the file only through another link.
                if let Ok(Answer::FirstName(Some(name))) = &told.0
                    && self.hidden(session, &Query::FirstName { ino: name.dir })?.is_some()
                {
                    told.0 = Ok(Answer::FirstName(None));
                }
                Ok(told)
            }
            _ => self.read(session, query, budget, glimpsed),
        }
    }

    /// Answers from one state: a commit may replace the stripes of a map while it is being read.
    fn read(
        &self,
        session: SessionId,
        query: &Query,
        budget: usize,
        glimpsed: &Glimpsed,
    ) -> Result<Told, Refusal> {
        let since = self.state.lock().leases.now();
        let state = self.store.snapshot();
        let mut answer = query::answer_within(&*state, query, budget)?;
        let held = held_by_others(&*state, session, &told_of(query, &answer))?;
        if let (Query::ReadDir { .. }, Ok(Answer::Entries { entries, .. })) = (query, &mut answer) {
            // While a program keeps creating files, some entry may always be held. So omit those
            // entries' attributes instead of waiting.
            for entry in entries.iter_mut().filter(|entry| held.contains(&entry.ino)) {
                entry.attr = None;
            }
        }
        if let (Query::Lookup { .. } | Query::Attr { .. }, Ok(Answer::Attr(attr))) =
            (query, &mut answer)
        {
            glimpsed.update(&*state, attr)?;
        }
        if answer.is_ok() {
            self.state.lock().snapshot_reads.note(query, self.clock.monotonic());
        }
        let told = told_of(query, &answer);
        let touched = || grants::touched_by_query(&*self.store, query);
        let unleased = self.lease(session, told, &held, touched, since)?;
        let common = self.common(session, names_told_by(query, &answer));
        Ok((answer, unleased, common))
    }

    /// Returns the current attributes of these inodes, for the session whose changes were just
    /// applied.
    pub(crate) fn tell_after(
        &self,
        session: SessionId,
        mut left: Vec<Ino>,
    ) -> Result<(Aftermath, Vec<Ino>), Refusal> {
        left.sort_unstable();
        left.dedup();
        let mut attrs = Vec::with_capacity(left.len());
        let since = self.state.lock().leases.now();
        let state = self.store.snapshot();
        for ino in &left {
            let answer = query::answer(&*state, &Query::Attr { ino: *ino })?;
            if let Ok(Answer::Attr(attr)) = answer {
                attrs.push(attr);
            }
        }
        let told: Vec<_> = attrs.iter().map(|attr| attr.ino).collect();
        let held = held_by_others(&*state, session, &told)?;
        let touched = || grants::guarded(&*self.store, left);
        let except = self.lease(session, told, &held, touched, since)?;
        let directories = attrs.iter().filter(|attr| attr.kind == FileKind::Directory);
        let common = self.common(session, directories.map(|attr| attr.ino).collect());
        let stamp = self.state.lock().leases.now();
        Ok((Aftermath { attrs, leased: Leased { stamp, except } }, common))
    }

    /// Returns the directories on which other sessions have leases too. Call this after granting
    /// the session's own leases, so that one of two concurrent sessions learns of the other.
    fn common(&self, session: SessionId, mut directories: Vec<Ino>) -> Vec<Ino> {
        let state = self.state.lock();
        directories.retain(|ino| state.leases.is_common(session, *ino));
        directories
    }

    /// Grants leases on the inodes in `told`, which were read at `since` or later, except those
    /// that other sessions `held` then. Returns the inodes that got no lease. No lease counts if
    /// another session now holds an inode that the call has `touched`: see
    /// [`delegations`](super::delegations).
    fn lease(
        &self,
        session: SessionId,
        told: Vec<Ino>,
        held: &HashSet<Ino>,
        touched: impl FnOnce() -> Result<Vec<Ino>, StoreError>,
        since: LeaseStamp,
    ) -> Result<Vec<Ino>, Refusal> {
        let unleased = {
            let mut guard = self.state.lock();
            let State { callers, leases, .. } = &mut *guard;
            // A lease granted to a session that is gone would never be removed.
            let is_attached = callers.contains_key(&session);
            let refused = |ino: &Ino| {
                !is_attached || held.contains(ino) || !leases.grant(session, *ino, since)
            };
            told.iter().copied().filter(refused).collect()
        };
        let is_free = grants::held_by_others(&*self.store, session, &touched()?)?.is_empty();
        Ok(if is_free { unleased } else { told })
    }

    /// Returns the space usage of an inode's volume, according to the servers' latest reports.
    pub(crate) fn space(&self, ino: Ino) -> Result<Result<Space, Errno>, Refusal> {
        let state = self.state.lock();
        query::space_of(&*self.store, ino, |volume| state.servers.fullness(volume))
            .map_err(Refusal::from)
    }
}

fn held_by_others(
    state: &dyn Read,
    session: SessionId,
    inos: &[Ino],
) -> Result<HashSet<Ino>, StoreError> {
    Ok(grants::held_by_others(state, session, inos)?.into_iter().map(|(ino, _)| ino).collect())
}
