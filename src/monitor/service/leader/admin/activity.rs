//! Serves [`okapifs who` and `okapifs top --all`](okapifs_protocol::wire::activity).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout, timeout_at};

use crate::namespace::query::{self, activity};
use crate::service::group::restart::call_agent;
use crate::service::leader::Leadership;
use crate::service::origin::Origin;
use okapifs_protocol::types::{LockRequest, SessionId};
use okapifs_protocol::wire::activity::{
    Grouping, Inquiry, Mount, Process, ProcessState, REPORT_BYTES_MAX, Report, Request, Response,
    Scope, Source, Use, UseKind, WhoPage,
};
use okapifs_protocol::wire::metadata::{Notice, Refusal};
use okapifs_protocol::wire::registry::FIRST_MACHINE;
use okapifs_protocol::wire::{agent, encode};
use okapifs_runtime::random::{Random, SystemRandom};

/// A mount that has not answered after this time is shown as silent. It is not penalized.
const INQUIRY_TIMEOUT: Duration = Duration::from_secs(1);
/// The time that a silent mount's agent then gets to name its programs.
const AGENT_TIMEOUT: Duration = Duration::from_millis(400);

impl Leadership {
    pub(super) async fn serve_activity(&self, request: Request) -> Result<Response, Refusal> {
        match request {
            Request::Lookup { dir, name } => {
                Ok(Response::Entry(activity::entry(&*self.store, dir, &name)?))
            }
            Request::Who(scope) => Ok(Response::Who(Box::new(self.who(scope).await?))),
            Request::Top(by) => self.top(by).await,
        }
    }

    async fn who(&self, scope: Scope) -> Result<WhoPage, Refusal> {
        let holders = self.on_snapshot(move |read| activity::holders(read, scope)).await?;
        let mut mounts = match scope {
            Scope::From(_) => BTreeMap::new(),
            Scope::File { .. } | Scope::All => self.inquire(scope, &holders.locks).await?,
        };
        let silent = mounts.iter().filter(|(_, mount)| mount.usage.is_none());
        let asked =
            Vec::from_iter(silent.map(|(id, it)| self.ask_agent(*id, &it.machine, &holders.locks)));
        let named = BTreeMap::from_iter(join_all(asked).await.into_iter().flatten());
        let locks = holders.locks.iter().filter_map(|(session, lock)| {
            let state = named.get(session).and_then(|states| states.get(&lock.pid));
            let state = state.cloned().unwrap_or(ProcessState::Unknown);
            let process = (lock.pid != 0).then_some(Process { pid: lock.pid, state });
            let kind = UseKind::Lock { mode: lock.mode?, range: lock.range, count: 1 };
            Some((*session, Use { ino: lock.ino, process, kind }))
        });
        let stored = Vec::from_iter(locks.chain(holders.grants));
        let reported = mounts.values().flat_map(|mount| &mount.usage).flat_map(|usage| &usage.uses);
        let inos = stored.iter().map(|(_, row)| row).chain(reported).map(|row| row.ino).collect();
        let locations = self.on_snapshot(|read| activity::locations(read, inos)).await?;
        let first = self.first_machine_name()?;
        mounts.values_mut().for_each(|mount| rename(&mut mount.machine, &first));
        Ok(WhoPage { stored, mounts, locations, next: holders.next })
    }

    /// Asks all mounts about their programs.
    async fn inquire(
        &self,
        scope: Scope,
        locks: &[(SessionId, LockRequest)],
    ) -> Result<BTreeMap<SessionId, Mount>, Refusal> {
        let (id, machines) = (SystemRandom.u64(), self.mounts()?);
        let (sender, mut reports) = mpsc::channel(machines.len() + 1);
        self.inquiries.lock().retain(|_, sender| !sender.is_closed());
        self.inquiries.lock().insert(id, sender);
        let mut awaited = BTreeSet::new();
        for session in machines.keys() {
            let own = locks.iter().filter(|(holder, _)| holder == session);
            let pids = own.map(|(_, lock)| (lock.owner, lock.pid)).collect();
            if let Some(caller) = self.state.lock().callers.get(session) {
                caller.notify(encode(&Notice::Inquiry(Inquiry { id, scope, pids })));
                awaited.insert(*session);
            }
        }
        let (mut answers, deadline) = (BTreeMap::new(), Instant::now() + INQUIRY_TIMEOUT);
        while !awaited.is_empty()
            && let Ok(Some((session, usage))) = timeout_at(deadline, reports.recv()).await
        {
            awaited.remove(&session);
            answers.insert(session, usage);
        }
        let (state, now) = (self.state.lock(), self.clock.monotonic());
        let mount = |(session, machine): (SessionId, String)| {
            let seconds_left = state.sessions.time_left(session, now).as_secs();
            (session, Mount { machine, seconds_left, usage: answers.remove(&session) })
        };
        Ok(machines.into_iter().map(mount).collect())
    }

    /// Asks the agent of a silent mount's machine which programs hold that session's locks.
    async fn ask_agent(
        &self,
        session: SessionId,
        machine: &str,
        locks: &[(SessionId, LockRequest)],
    ) -> Option<(SessionId, BTreeMap<u32, ProcessState>)> {
        let own = locks.iter().filter(|(holder, _)| *holder == session);
        let pids = BTreeMap::from_iter(own.map(|(_, lock)| (lock.pid, lock.ino)));
        let address = self.state.lock().agents.address(machine).filter(|_| !pids.is_empty())?;
        let (credentials, request) =
            (&self.member.issuer.credentials, agent::Request::Holders(pids));
        match timeout(AGENT_TIMEOUT, call_agent(&address, credentials, &request)).await {
            Ok(Ok(agent::Response::Holders(states))) => Some((session, states)),
            failed => {
                log::debug!("the agent of {machine} has not named its programs: {failed:?}");
                None
            }
        }
    }

    async fn top(&self, by: Grouping) -> Result<Response, Refusal> {
        if self.state.lock().loads.note_viewer(self.clock.monotonic()) {
            let (mounts, state) = (self.mounts()?, self.state.lock());
            let attached = mounts.keys().filter_map(|session| state.callers.get(session));
            attached.for_each(|caller| caller.notify(encode(&Notice::Count)));
        }
        let first = self.first_machine_name()?;
        let mut rows = self.state.lock().loads.rows(by);
        for row in &mut rows {
            if let Source::Program { machine, .. } | Source::Machine(machine) = &mut row.source {
                rename(machine, &first);
            }
        }
        let inos = rows.iter().filter_map(|row| row.file).collect();
        Ok(Response::Top(rows, self.on_snapshot(|read| activity::locations(read, inos)).await?))
    }

    /// Returns the name that `machine list` shows for the first machine.
    pub(crate) fn first_machine_name(&self) -> Result<String, Refusal> {
        let members = self.members("")?;
        let first = members.machines().into_iter().find(|machine| machine.id == FIRST_MACHINE);
        Ok(first.map_or(FIRST_MACHINE, |machine| machine.name).to_owned())
    }

    /// Returns the name in each mount's certificate, because a session's host name is unchecked.
    fn mounts(&self) -> Result<BTreeMap<SessionId, String>, Refusal> {
        let sessions = query::sessions(&*self.store)?.into_iter();
        Ok(sessions.filter(|(_, it)| it.client.is_mount()).map(|(id, it)| (id, it.owner)).collect())
    }

    pub(crate) fn take_report(
        &self,
        caller: &Origin,
        session: SessionId,
        report: Report,
    ) -> Result<(), Refusal> {
        if encode(&report).len() > REPORT_BYTES_MAX {
            return Err(Refusal::Malformed("the report is too long".to_owned()));
        }
        if self.state.lock().callers.get(&session).map(Origin::id) != Some(caller.id()) {
            return Err(Refusal::NotAttached);
        }
        match report {
            Report::Usage { inquiry, usage } => {
                let waiting = self.inquiries.lock().get(&inquiry).cloned();
                if waiting.is_none_or(|sender| sender.try_send((session, usage)).is_err()) {
                    log::debug!("session {session} has answered an inquiry too late");
                }
            }
            Report::Load(report) => {
                let (machine, now) = (&caller.identity().name, self.clock.monotonic());
                self.state.lock().loads.add(session, machine, report, now);
            }
        }
        Ok(())
    }
}

/// Replaces the ID of the first machine, which users never chose, with its name.
pub(crate) fn rename(machine: &mut String, first: &str) {
    if machine == FIRST_MACHINE {
        first.clone_into(machine);
    }
}
