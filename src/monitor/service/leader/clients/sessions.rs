//! Opens, attaches, renews and closes client sessions.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::recall::Fence;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::{query, records};
use crate::raft::Proof;
use crate::service::leader::state::credits::Room;
use crate::service::leader::state::evicted;
use crate::service::leader::state::sessions::{Renewal, Wanted};
use crate::service::leader::{Leadership, State};
use crate::service::origin::Origin;
use crate::store::StoreError;
use okapifs_protocol::types::level::PARKING_LEVEL;
use okapifs_protocol::types::limits::NAME_MAX;
use okapifs_protocol::types::timing::GRANT_TERM;
use okapifs_protocol::types::{Ino, LeaseStamp, SessionId, Slot, SlotSeq, VolumeId};
use okapifs_protocol::wire::claims::Hold;
use okapifs_protocol::wire::leases::GiveBack;
use okapifs_protocol::wire::metadata::{
    Attach, ClientInfo, MountTroubles, PINS_MAX, Refusal, Renew, Renewed, Response, SessionEntry,
    SessionOpened, TakeOver,
};
use okapifs_runtime::{sometimes, task};

/// The maximum length in bytes of a path or name in a client's description of itself.
const CLIENT_TEXT_MAX: usize = 8 << 10;
/// How many closed files may share a log entry. Freeing one can change thousands of records.
const UNPINS_MAX: usize = 16;

impl Leadership {
    pub(crate) async fn open_session(
        &self,
        caller: &Origin,
        client: ClientInfo,
        nonce: u128,
        hold: Option<Hold>,
    ) -> Result<Response, Refusal> {
        check_client(&client)?;
        match client.is_mount() {
            true => log::info!("{} mounts the filesystem at {}", client.host, client.mountpoint),
            false => log::debug!("the janitor of {} begins to work", client.host),
        }
        let owner = caller.identity().name.clone();
        let action = match hold {
            Some(hold) if hold.node.len() > NAME_MAX => {
                return Err(Refusal::Malformed("the node's name is too long".to_owned()));
            }
            Some(hold) => Action::OpenHolding { owner, client, nonce, hold },
            None => Action::OpenSession { owner, client, nonce },
        };
        match self.submit(action).await? {
            Outcome::Session(session) => {
                self.state.lock().sessions.opened(session, self.clock.monotonic());
                self.attached(caller, session)
            }
            Outcome::Refused(why) => Err(Refusal::Malformed(why)),
            Outcome::NoSession => Err(Refusal::Revoked),
            Outcome::Held(_) => Err(Refusal::Fenced),
            other => Err(Refusal::Malformed(format!(
                "unexpected response to a session request: {other:?}"
            ))),
        }
    }

    /// `answers` is the stamp of the refusal that the attachment answers, if any.
    pub(crate) async fn attach(
        &self,
        caller: &Origin,
        attach: Attach,
        answers: Option<LeaseStamp>,
    ) -> Result<Response, Refusal> {
        let Attach { session, pins, more } = attach;
        if pins.len() > PINS_MAX {
            return Err(Refusal::Malformed(format!("more than {PINS_MAX} pins at a time")));
        }
        self.check_open(caller, session).await?;
        {
            let mut state = self.state.lock();
            if more {
                state.sessions.postpone_eviction(session, self.clock.monotonic());
            }
            let detached = state.sessions.detached().get(&session).copied();
            if let Some(stamp) = detached.filter(|stamp| Some(*stamp) != answers) {
                return Err(Refusal::Detached(stamp));
            }
            for (ino, generation) in pins {
                state.pins.restore(session, ino, generation);
            }
            if !more && state.sessions.reported(session) {
                sometimes!("a detached session attaches");
                state.reattached.push(session);
                self.orphaned.notify_one();
            }
        }
        // The session may have ended since the check above. The client learns that when it retries.
        if !self.state.lock().sessions.is_live(session) {
            return Err(Refusal::NoLeader);
        }
        if more { Ok(Response::Done) } else { self.attached(caller, session) }
    }

    /// Checks that the session is attached to the caller's connection, so that no client can act as
    /// another.
    pub(crate) async fn check_attached(
        &self,
        caller: &Origin,
        session: SessionId,
    ) -> Result<(), Refusal> {
        {
            let mut state = self.state.lock();
            if state.callers.get(&session).is_some_and(|at| at.id() == caller.id()) {
                let before = state.last_called.insert(session, caller.id());
                if before.is_some_and(|at| at != caller.id()) {
                    state.leases.forget(session);
                    drop(state);
                    self.changed.wake_all();
                }
                return Ok(());
            }
        }
        self.check_open(caller, session).await?;
        Err(Refusal::NotAttached)
    }

    /// Checks that the session is open and belongs to the caller. A client gives up everything it
    /// holds when told that its session is gone, so only a confirmed leader may say that.
    async fn check_open(&self, caller: &Origin, session: SessionId) -> Result<(), Refusal> {
        if self.open(session)?.is_none() {
            self.confirm_leadership().await?;
        }
        let record = self.open(session)?.ok_or(Refusal::SessionClosed)?;
        self.check_owner(caller, &record.owner, format_args!("session {session}"))
    }

    /// The session, if it is open.
    fn open(&self, session: SessionId) -> Result<Option<records::Session>, Refusal> {
        let record = query::session(&*self.store, session)?;
        Ok(record.filter(|record| record.closing.is_none()))
    }

    fn attached(&self, caller: &Origin, session: SessionId) -> Result<Response, Refusal> {
        let monitors = self.monitors()?;
        let policy = self.policy_of(&caller.identity().name)?;
        let restriction = self.restriction(Some(session), &policy)?;
        let tickets = self.tickets_of(caller.identity(), session)?;
        let opened = {
            let mut state = self.state.lock();
            state.check_not_condemned(session)?;
            // The session may have ended since it was checked.
            if !state.sessions.attached(session, self.clock.monotonic()) {
                return Err(Refusal::NoLeader);
            }
            state.restrict(session, restriction);
            // A repeated request to open the session does not end its detachment.
            if !state.sessions.detached().contains_key(&session) {
                state.callers.insert(session, caller.clone());
            }
            SessionOpened {
                session,
                cluster: self.member.cluster,
                monitors,
                lease_ms: u64::try_from(GRANT_TERM.as_millis()).expect("twelve seconds"),
                placement: state.servers.placement(),
                credits: state.room(self.clock.monotonic()).credits,
                policy,
                tickets,
            }
        };
        self.changed.wake_all();
        Ok(Response::Session(opened))
    }

    pub(crate) async fn renew(&self, caller: &Origin, renew: &Renew) -> Result<Renewed, Refusal> {
        self.check_attached(caller, renew.session).await?;
        // Only a leader that still has its majority may prolong a lease.
        self.confirm(Proof::Leading).await?;
        let is_excused = self.cannot_commit(renew.session)?;
        let (placement, Room { credits, root, .. }, renewal) = {
            let mut state = self.state.lock();
            state.check_not_condemned(renew.session)?;
            if state.sessions.detached().contains_key(&renew.session) {
                return Err(Refusal::NotAttached);
            }
            let now = self.clock.monotonic();
            let renewal = state.sessions.renewed(renew.session, now, is_excused);
            let stale = renew.placement_version != state.servers.version();
            (stale.then(|| state.servers.placement()), state.room(now), renewal)
        };
        if renewal == Renewal::Gone {
            return Err(Refusal::SessionClosed);
        }
        let space = query::space_of(&*self.store, Ino::ROOT, |_| root)?.map_err(|errno| {
            Refusal::from(StoreError(format!("cannot read the usage of the root volume: {errno}")))
        })?;
        // A new placement map may contain a server for which the client has no tickets yet.
        let wanted = renew.tickets || placement.is_some();
        let tickets = wanted.then(|| self.tickets_of(caller.identity(), renew.session));
        let (prolonged, tickets) = (renewal == Renewal::Prolonged, tickets.transpose()?);
        Ok(Renewed { placement, credits, space, prolonged, tickets })
    }

    /// Returns true if the session cannot commit a recalled file, because too few servers are up
    /// or have space for the file's volume, or because the volume's key is unavailable.
    fn cannot_commit(&self, session: SessionId) -> Result<bool, Refusal> {
        let recalled = self.state.lock().sessions.recalled_of(session);
        if recalled.is_empty() {
            return Ok(false);
        }
        let waiting: Vec<VolumeId> = {
            let (servers, now) = (&self.state.lock().servers, self.clock.monotonic());
            servers.volumes_waiting(&[]).chain(servers.volumes_awaiting_space(now)).collect()
        };
        let is_locked = self.lacks_master_key();
        if waiting.is_empty() && !is_locked {
            return Ok(false);
        }
        for ino in recalled {
            let Some(volume) = query::volume_of(&*self.store, ino)? else { continue };
            if waiting.contains(&volume)
                || (is_locked && query::encryption(&*self.store, volume)?.is_some())
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) async fn close_own_session(
        &self,
        caller: &Origin,
        session: SessionId,
    ) -> Result<Response, Refusal> {
        self.check_attached(caller, session).await?;
        let closing = self.open(session)?.map(|record| (session, record));
        self.close_session(session, false).await?;
        // A mount that ends in good order has replayed the changes of its earlier sessions.
        for old in query::evicted_mounts(&*self.store)? {
            if closing.as_ref().is_some_and(|new| evicted::replaces(new, &old)) {
                self.submit(Action::ForgetSession { session: old.0 }).await?;
            }
        }
        Ok(Response::Done)
    }

    pub(crate) async fn take_over(
        &self,
        caller: &Origin,
        take_over: TakeOver,
    ) -> Result<Response, Refusal> {
        let session = take_over.session;
        check_client(&take_over.client)?;
        self.check_attached(caller, session).await?;
        if take_over.kept_grants.len() > PINS_MAX {
            return Err(Refusal::Malformed(format!("more than {PINS_MAX} grants to keep")));
        }
        {
            // A repetition must not drop the pins of files that were created since.
            let mut state = self.state.lock();
            if self.open(session)?.is_some_and(|record| record.nonce < take_over.nonce) {
                state.pins.drop_older(session, take_over.pins_from);
                state.reattached.push(session);
                self.orphaned.notify_one();
            }
        }
        loop {
            match self.submit(Action::TakeOver(take_over.clone())).await? {
                Outcome::Partly => {}
                Outcome::NoSession => return Err(Refusal::SessionClosed),
                Outcome::Refused(why) => return Err(Refusal::Malformed(why)),
                _ => break,
            }
        }
        log::info!("a new process of {} continues session {session}", take_over.client);
        self.state.lock().sessions.progressed(session, self.clock.monotonic());
        self.forget_lock_waits(session);
        self.changed.wake_all();
        Ok(Response::Done)
    }

    /// Lets a mount continue an earlier one, whose parked journal it is about to replay.
    pub(crate) async fn succeed(
        &self,
        caller: &Origin,
        session: SessionId,
        earlier: SessionId,
    ) -> Result<Response, Refusal> {
        self.check_attached(caller, session).await?;
        if query::level(&*self.store)? < PARKING_LEVEL {
            return Err(Refusal::Malformed("the cluster's upgrade is not finished".to_owned()));
        }
        if let Some(record) = query::session(&*self.store, earlier)? {
            self.evict_dead(caller, earlier, &record.client.node).await?;
        }
        match self.submit(Action::Succeed { session, earlier }).await? {
            Outcome::NoSession => Err(Refusal::SessionClosed),
            _ => Ok(Response::Done),
        }
    }

    pub(crate) async fn note_troubles(
        &self,
        caller: &Origin,
        session: SessionId,
        troubles: MountTroubles,
    ) -> Result<Response, Refusal> {
        self.check_attached(caller, session).await?;
        if troubles.parked_in.len() > CLIENT_TEXT_MAX {
            return Err(Refusal::Malformed("the directory's name is too long".to_owned()));
        }
        self.state.lock().sessions.note_troubles(session, troubles);
        Ok(Response::Done)
    }

    /// Detaches the sessions whose shared leases have lapsed while a change waits for them. Returns
    /// the time until the next one may lapse.
    pub(crate) fn detach_lapsed(&self) -> Option<Duration> {
        let (now, mut state) = (self.clock.monotonic(), self.state.lock());
        let stamp = state.leases.now();
        for session in state.sessions.detach_lapsed(now, stamp) {
            sometimes!("a session is detached");
            log::warn!("session {session} is silent, so changes no longer wait for its cache");
            state.leases.forget(session);
            state.callers.remove(&session);
            self.changed.wake_all();
        }
        state.sessions.next_lapse().map(|lapse| lapse.saturating_sub(now))
    }

    /// Ends a session: whatever it held is free afterwards.
    pub(crate) async fn close_session(
        &self,
        session: SessionId,
        evicted: bool,
    ) -> Result<(), Refusal> {
        self.state.lock().sessions.condemn(session);
        loop {
            match self.submit(Action::CloseSession { session, evicted }).await {
                Ok(Outcome::Partly) => {}
                Ok(_) => break,
                Err(refusal) => {
                    self.state.lock().sessions.pardon(session);
                    return Err(refusal);
                }
            }
        }
        {
            let mut state = self.state.lock();
            state.sessions.closed(session);
            state.pins.closed(session);
            state.leases.forget(session);
            state.callers.remove(&session);
            state.last_called.remove(&session);
            state.restricted.remove(&session);
        }
        self.forget_lock_waits(session);
        self.changed.wake_all();
        self.orphaned.notify_one();
        Ok(())
    }

    /// Returns the stored replies of an evicted session of the same process.
    pub(crate) async fn old_replies(
        &self,
        session: SessionId,
        evicted: SessionId,
        operations: &[(Slot, SlotSeq)],
    ) -> Result<Response, Refusal> {
        self.confirm_leadership().await?;
        let record = query::session(&*self.store, session)?;
        let asker = record.ok_or(Refusal::SessionClosed)?;
        if self.open(evicted)?.is_some() {
            return Err(Refusal::Malformed(format!("session {evicted} was not evicted")));
        }
        query::old_replies(&*self.store, evicted, &asker, operations)?
            .map(Response::OldReplies)
            .ok_or(Refusal::Forbidden)
    }

    pub(crate) async fn sessions_of_node(
        &self,
        caller: &Origin,
        node: &str,
    ) -> Result<Response, Refusal> {
        self.confirm_leadership().await?;
        let mut sessions = self.sessions_of_client(&caller.identity().name)?;
        sessions.retain(|(_, record)| record.client.node == node);
        let entry = |(session, record): (SessionId, records::Session)| SessionEntry {
            session,
            client: record.client,
        };
        Ok(Response::Sessions(sessions.into_iter().map(entry).collect()))
    }

    pub(crate) async fn evict_dead(
        &self,
        caller: &Origin,
        session: SessionId,
        node: &str,
    ) -> Result<Response, Refusal> {
        self.confirm_leadership().await?;
        let Some(record) = query::session(&*self.store, session)? else {
            return Ok(Response::Done);
        };
        self.check_owner(caller, &record.owner, format_args!("session {session}"))?;
        let client = record.client;
        if client.node != node {
            return Err(Refusal::Forbidden);
        }
        self.refuse_live_session(caller, session).await?;
        log::warn!("the process of {client} is dead: its session is closed");
        self.note_eviction(session, "its process died");
        self.close_session(session, true).await?;
        Ok(Response::Done)
    }

    /// Handles a client's report that it no longer caches these inodes.
    pub(crate) fn given_back(&self, back: GiveBack) -> Result<Response, Refusal> {
        let GiveBack { session, leases, pins } = back;
        if leases.len().max(pins.len()) > PINS_MAX {
            return Err(Refusal::Malformed(format!("more than {PINS_MAX} leases at a time")));
        }
        {
            let mut state = self.state.lock();
            // Add the pins under the same lock: a change that waits for the lease reads them next.
            for (ino, generation) in pins {
                state.pins.restore(session, ino, generation);
            }
            for &(ino, heard) in &leases {
                state.leases.given_back(session, ino, heard);
                if state.sessions.gave_back(session, ino, Wanted::Lease) {
                    state.sessions.progressed(session, self.clock.monotonic());
                }
            }
        }
        leases.iter().for_each(|(ino, _)| self.changed.wake(*ino));
        Ok(Response::Done)
    }

    /// Unpins the inodes that a client has closed, and frees any that lost their last name
    /// meanwhile.
    pub(crate) async fn unpin(
        self: &Arc<Self>,
        session: SessionId,
        pins: Vec<(Ino, u64)>,
    ) -> Result<Response, Refusal> {
        let now = self.clock.monotonic();
        let mut closed = Vec::new();
        for (ino, generation) in pins {
            if self.state.lock().pins.close(session, ino, generation, now) {
                closed.push((session, ino));
            }
        }
        self.let_go(closed).await?;
        Ok(Response::Done)
    }

    /// Releases the nameless inodes that these sessions keep but have closed. Call this both after
    /// a close and after a removal: a file may be closed while the command that removes its last
    /// name is in flight, and that command still lists it as open.
    pub(crate) async fn let_go(
        self: &Arc<Self>,
        kept: Vec<(SessionId, Ino)>,
    ) -> Result<(), Refusal> {
        let mut kept = kept.into_iter().peekable();
        while kept.peek().is_some() {
            let mut unpins = Vec::new();
            while unpins.len() < UNPINS_MAX
                && let Some((session, ino)) = kept.next()
            {
                if query::is_orphan(&*self.store, session, ino)?
                    && let Some(fence) = Fence::unless_open(self, session, ino)
                {
                    let unpinned = self.submit(Action::Unpin { session, ino });
                    // The task keeps the fence until the outcome, even if the client disconnects.
                    unpins.push(task::spawn(unpinned.inspect(|_| drop(fence))));
                }
            }
            for unpinned in unpins {
                unpinned.await.unwrap_or(Err(Refusal::NoLeader))?;
                self.orphaned.notify_one();
            }
        }
        Ok(())
    }
}

/// Limits the size of a client's description, because one response must have space for all
/// sessions.
fn check_client(client: &ClientInfo) -> Result<(), Refusal> {
    let ClientInfo { node, boot, run_lock, host, mountpoint, pid: _, program } = client;
    let long = [node, boot, run_lock, host, mountpoint, &program.release]
        .map(String::len)
        .into_iter()
        .max();
    if long > Some(CLIENT_TEXT_MAX) {
        return Err(Refusal::Malformed(
            "the client's description of itself is too long".to_owned(),
        ));
    }
    Ok(())
}

impl State {
    /// Makes the client retry while its session is being closed. It is told that the session is
    /// closed only once that is true.
    fn check_not_condemned(&self, session: SessionId) -> Result<(), Refusal> {
        let is_condemned = self.sessions.is_condemned(session);
        (!is_condemned).then_some(()).ok_or(Refusal::NoLeader)
    }
}
