//! Restricts a client's sessions to the operations that its policy allows.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::namespace::{query, records};
use crate::service::leader::clients::recall::GRANT_SCAN_INTERVAL;
use crate::service::leader::state::policy::{
    Restriction, Writers, finishes_with_grant, serves_grant,
};
use crate::service::leader::{Leadership, State};
use crate::store::StoreError;
use okapifs_protocol::types::{ClientPolicy, Errno, Ino, SessionId};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::mutations::Op;
use okapifs_protocol::wire::queries::Query;

/// How long a client's mounts may take to save their changes.
pub(crate) const SAVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The guard that [`Leadership::stop_writers`] returns.
pub(crate) struct StoppedWriters<'a> {
    leader: &'a Leadership,
    writers: Writers,
    /// Whether the client's mounts have returned all their grants in time.
    pub(crate) have_saved: bool,
}

impl Drop for StoppedWriters<'_> {
    fn drop(&mut self) {
        let listed = &mut self.leader.state.lock().becoming_read_only;
        listed.extract_if(.., |other| *other == self.writers).next();
    }
}

impl Leadership {
    pub(crate) fn policy_of(&self, client: &str) -> Result<ClientPolicy, Refusal> {
        query::client_policy(&*self.store, client).map_err(Refusal::from)
    }

    /// Returns the restriction that a policy puts on a session, or else on a new mount.
    pub(crate) fn restriction(
        &self,
        session: Option<SessionId>,
        policy: &ClientPolicy,
    ) -> Result<Option<Arc<Restriction>>, Refusal> {
        Ok(Restriction::of(session, policy, &*self.store)?.map(Arc::new))
    }

    /// Returns the error for an operation that the session may not perform, or `None` if it may.
    pub(crate) fn forbidden(&self, session: SessionId, op: &Op) -> Result<Option<Errno>, Refusal> {
        let is_read_only = self.is_read_only.load(Ordering::Relaxed)
            || self.is_stopped(session)? && !finishes_with_grant(session, op, &*self.store)?;
        // Without the grant, a write fails at once and not only when it is committed.
        if is_read_only && (op.properties().changes || matches!(op, Op::Acquire { .. })) {
            return Ok(Some(Errno::ReadOnly));
        }
        let restriction = self.state.lock().restricted.get(&session).cloned();
        let Some(restriction) = restriction else { return Ok(None) };
        restriction.forbids(session, op, &*self.store).map_err(Refusal::from)
    }

    /// Returns true if [`Self::refuse_new_writes`] applies to the session.
    fn is_stopped(&self, session: SessionId) -> Result<bool, Refusal> {
        let stopped = self.state.lock().becoming_read_only.clone();
        let is_among = |record: records::Session| {
            stopped.iter().any(|writers| match writers {
                Writers::OfClient(client) => *client == record.owner,
                Writers::Sessions(sessions) => sessions.contains(&session),
            })
        };
        Ok(!stopped.is_empty() && query::session(&*self.store, session)?.is_some_and(is_among))
    }

    /// These mounts get no new grants while the result lives.
    pub(crate) fn refuse_new_writes(&self, writers: Writers) -> StoppedWriters<'_> {
        self.state.lock().becoming_read_only.push(writers.clone());
        StoppedWriters { leader: self, writers, have_saved: false }
    }

    /// Waits until these stopped sessions have returned all their grants, or have ended.
    pub(crate) async fn recall_from(&self, sessions: &[SessionId]) -> Result<(), Refusal> {
        self.wait_for_proposed().await?;
        self.recall_where(|holder, _| Ok(sessions.contains(&holder))).await
    }

    /// Returns the error for a query that the session may not make, or `None` if it may.
    pub(crate) fn hidden(
        &self,
        session: SessionId,
        query: &Query,
    ) -> Result<Option<Errno>, Refusal> {
        let restriction = self.state.lock().restricted.get(&session).cloned();
        let Some(restriction) = restriction else { return Ok(None) };
        match restriction.hides(query, &*self.store)? {
            Some(_) if serves_grant(session, query, &*self.store)? => Ok(None),
            refusal => Ok(refusal),
        }
    }

    /// Returns true if neither a new nor a running mount of the client may make this query.
    pub(crate) fn is_hidden_from(&self, client: &str, query: &Query) -> Result<bool, Refusal> {
        let policy = self.policy_of(client)?;
        let running = self.sessions_of_client(client)?.into_iter().map(|(id, _)| Some(id));
        for session in running.chain([None]) {
            match self.restriction(session, &policy)? {
                Some(restriction) if restriction.hides(query, &*self.store)?.is_some() => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Lets a client's mounts save their buffered changes before it loses the right to write. They
    /// get no new grants while the result lives.
    pub(crate) async fn stop_writers(&self, client: &str) -> Result<StoppedWriters<'_>, Refusal> {
        let mut stopped = self.refuse_new_writes(Writers::OfClient(client.to_owned()));
        let sessions =
            Vec::from_iter(self.sessions_of_client(client)?.into_iter().map(|(id, _)| id));
        let recall = self.recall_from(&sessions);
        if let Ok(recalled) = tokio::time::timeout(SAVE_TIMEOUT, recall).await {
            recalled?;
            // An eviction ends grants too, but saves nothing.
            let evicted = query::evicted_mounts(&*self.store)?;
            stopped.have_saved = !evicted.iter().any(|(id, _)| sessions.contains(id));
        }
        Ok(stopped)
    }

    /// Returns true if the session is restricted to a subtree that lacks one of these inodes.
    pub(crate) fn is_outside_subtree(
        &self,
        session: SessionId,
        inos: &[Ino],
    ) -> Result<bool, StoreError> {
        let restriction = self.state.lock().restricted.get(&session).cloned();
        restriction.map_or(Ok(false), |it| Ok(it.keeps_out(inos, &*self.store)?.is_some()))
    }

    /// Recalls the grants of inodes that have left their holder's subtree. Never returns.
    pub(crate) async fn recall_outside_subtrees(&self) {
        let is_outside = |holder: SessionId, ino: Ino| self.is_outside_subtree(holder, &[ino]);
        loop {
            tokio::time::sleep(GRANT_SCAN_INTERVAL).await;
            let is_any = self.state.lock().restricted.values().any(|it| it.has_subtree());
            if is_any && let Err(error) = self.recall_where(is_outside).await {
                log::warn!("grants outside their holders' subtrees were not recalled yet: {error}");
            }
        }
    }

    /// Applies a client's changed policy to its sessions. They must attach again, which is how
    /// their mounts learn of the new policy.
    pub(crate) fn restrict_sessions_of(&self, client: &str) -> Result<(), Refusal> {
        let policy = self.policy_of(client)?;
        for (session, _) in self.sessions_of_client(client)? {
            let restriction = self.restriction(Some(session), &policy)?;
            let mut state = self.state.lock();
            state.restrict(session, restriction);
            state.callers.remove(&session);
        }
        Ok(())
    }

    pub(crate) fn sessions_of_client(
        &self,
        client: &str,
    ) -> Result<Vec<(SessionId, records::Session)>, Refusal> {
        let mut sessions = query::sessions(&*self.store)?;
        sessions.retain(|(_, record)| record.owner == client);
        Ok(sessions)
    }
}

impl State {
    /// Sets or clears a session's restriction.
    pub(crate) fn restrict(&mut self, session: SessionId, restriction: Option<Arc<Restriction>>) {
        match restriction {
            Some(restriction) => self.restricted.insert(session, restriction),
            None => self.restricted.remove(&session),
        };
    }
}
