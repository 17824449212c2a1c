//! Replaces monitors that are permanently lost.

use tokio::time::timeout;

use std::time::Duration;

use super::Leadership;
use super::state::standby::Seen;
use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use crate::namespace::records::MonitorState;
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::types::MonitorId;
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::metadata::{AgentHeartbeat, AgentHeartbeatReply, Refusal, Response};

/// How often the leader checks for lost monitors.
const TICK: Duration = Duration::from_secs(1);
/// A monitor that has not answered for this long counts as missing.
const MONITOR_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a request to replace a monitor waits for a willing node. Agents send a heartbeat every
/// five seconds, and this leader may be new.
const STANDBY_TIMEOUT: Duration = Duration::from_secs(6);

/// How long that node may then take to enroll the new monitor.
const ENROLL_TIMEOUT: Duration = Duration::from_secs(15);

impl Leadership {
    /// Handles an agent's heartbeat. The reply may order the agent to replace a monitor.
    pub(crate) fn agent_heartbeat(
        &self,
        agent: &Identity,
        heartbeat: AgentHeartbeat,
    ) -> Result<Response, Refusal> {
        let may = query::may_monitor(&*self.store, &agent.name)?;
        let (is_standby, now) = (heartbeat.is_standby && may, self.clock.monotonic());
        let replace = self.state.lock().replacements.heartbeat(&agent.name, is_standby, now);
        Ok(Response::AgentHeartbeatReply(AgentHeartbeatReply {
            monitors: self.monitors()?,
            replace,
        }))
    }

    /// Refuses an agent that was not told to make a monitor.
    pub(crate) fn check_ordered(
        &self,
        agent: &str,
        replaces: Option<MonitorId>,
    ) -> Result<(), Refusal> {
        let now = self.clock.monotonic();
        let is_ordered =
            replaces.is_some_and(|lost| self.state.lock().replacements.take(agent, lost, now));
        is_ordered.then_some(()).ok_or(Refusal::Forbidden)
    }

    /// Orders a standby node to replace the named monitor, and waits until the new one is enrolled.
    pub(crate) async fn replace_monitor(&self, name: &str) -> Result<admin::Response, Refusal> {
        let find = || {
            let mut monitors = query::monitors(&*self.store)?.into_iter();
            let member =
                monitors.find(|(_, one)| one.name == name && one.state == MonitorState::Member);
            Ok::<_, Refusal>(member.map(|(id, _)| id))
        };
        let Some(id) = find()? else { return Ok(admin::Response::Done) };
        let request =
            || Ok(self.state.lock().replacements.request(id, self.clock.monotonic()).then_some(()));
        let enroll = || Ok(find()?.is_none().then_some(()));
        let Ok(requested) = timeout(STANDBY_TIMEOUT, self.wait_until(request)).await else {
            return Ok(admin::Response::NotFound);
        };
        requested?;
        match timeout(ENROLL_TIMEOUT, self.wait_until(enroll)).await {
            Ok(enrolled) => enrolled.map(|()| admin::Response::Done),
            Err(_) => Ok(admin::Response::NotFound),
        }
    }

    async fn look_for_lost(&self) -> Result<(), Refusal> {
        let Some(after) = self.member.replace_after else { return Ok(()) };
        let monitors = query::monitors(&*self.store)?;
        let group = self.group();
        let seen = monitors.iter().map(|(id, record)| Seen {
            id: *id,
            state: record.state,
            answers: *id == self.member.id
                || group.heard.get(id).is_some_and(|heard| heard.silent < MONITOR_TIMEOUT),
            votes: group.voters.iter().any(|voters| voters.contains(id)),
        });
        let seen: Vec<Seen> = seen.collect();
        let goes = self.state.lock().replacements.tick(&seen, after, self.clock.monotonic());
        let goes = goes.and_then(|goes| monitors.into_iter().find(|(id, _)| *id == goes));
        let Some((_, record)) = goes else { return Ok(()) };
        log::warn!("{} is considered lost: another monitor takes its place", record.name);
        let action = Action::RemoveMonitor { name: record.name, once_replaced: true };
        match self.submit(action).await? {
            Outcome::Refused(why) => Err(Refusal::Malformed(why)),
            _ => Ok(()),
        }
    }
}

/// Looks for lost monitors, for as long as it is polled.
pub(crate) async fn run(leader: &Leadership) {
    loop {
        tokio::time::sleep(TICK).await;
        if let Err(why) = leader.look_for_lost().await {
            log::warn!("a missing monitor is not replaced yet: {why}");
        }
    }
}
