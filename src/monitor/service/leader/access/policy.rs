//! Restricts a client's sessions to the operations that its policy allows.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::monitor::namespace::{query, records};
use crate::monitor::service::leader::state::policy::{Restriction, changes};
use crate::monitor::service::leader::{Leadership, State};
use crate::types::{ClientPolicy, Errno, SessionId};
use crate::wire::metadata::Refusal;
use crate::wire::mutations::Op;
use crate::wire::queries::Query;

impl Leadership {
    /// What that client may do.
    pub(crate) fn policy_of(&self, client: &str) -> Result<ClientPolicy, Refusal> {
        query::client_policy(&*self.store, client).map_err(Refusal::from)
    }

    /// What the sessions of that client are kept to.
    pub(crate) fn restriction(
        &self,
        policy: &ClientPolicy,
    ) -> Result<Option<Arc<Restriction>>, Refusal> {
        Ok(Restriction::of(policy, &*self.store)?.map(Arc::new))
    }

    /// Why an operation of that session is refused.
    pub(crate) fn forbidden(&self, session: SessionId, op: &Op) -> Result<Option<Errno>, Refusal> {
        // Without the grant, a write fails at once and not only when it is committed.
        if self.is_read_only.load(Ordering::Relaxed)
            && (changes(op) || matches!(op, Op::Acquire { .. }))
        {
            return Ok(Some(Errno::ReadOnly));
        }
        let restriction = self.state.lock().restricted.get(&session).cloned();
        let Some(restriction) = restriction else { return Ok(None) };
        restriction.forbids(op, &*self.store).map_err(Refusal::from)
    }

    /// Why a question of that session is refused.
    pub(crate) fn hidden(
        &self,
        session: SessionId,
        query: &Query,
    ) -> Result<Option<Errno>, Refusal> {
        let restriction = self.state.lock().restricted.get(&session).cloned();
        let Some(restriction) = restriction else { return Ok(None) };
        restriction.hides(query, &*self.store).map_err(Refusal::from)
    }

    /// The policy of a client has changed: its sessions are kept to the new one, and have to attach themselves again,
    /// by which its mounts hear of it.
    pub(crate) fn restrict_sessions_of(&self, client: &str) -> Result<(), Refusal> {
        let restriction = self.restriction(&self.policy_of(client)?)?;
        let sessions = self.sessions_of_client(client)?;
        let mut state = self.state.lock();
        for (session, _) in sessions {
            state.restrict(session, restriction.clone());
            state.callers.remove(&session);
        }
        Ok(())
    }

    /// The sessions that belong to that client.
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
    /// Keeps a session to that.
    pub(crate) fn restrict(&mut self, session: SessionId, restriction: Option<Arc<Restriction>>) {
        match restriction {
            Some(restriction) => self.restricted.insert(session, restriction),
            None => self.restricted.remove(&session),
        };
    }
}
