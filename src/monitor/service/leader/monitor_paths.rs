//! Tests the paths that are used only once the leader is gone: between the voters, and from the
//! servers to the followers.
//!
//! Followers do not talk to each other until the leader is gone. Without these pings, a firewall
//! between them would show only then, when no election can succeed.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;

use super::Leadership;
use super::admin::health::{Snapshot, stopped_and_remaining};
use super::state::BrokenPaths;
use crate::service::group::ping::{PING_TIMEOUT, ping_monitor};
use okapifs_protocol::types::{MonitorRole, ServerId, ServerState};
use okapifs_protocol::wire::admin::MonitorStatus;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::peers::{Echo, Request, Response};

const INTERVAL: Duration = Duration::from_secs(10);
/// The status reports a path that has failed in this many rounds in a row.
const MISSES_MAX: u32 = 3;

impl Leadership {
    /// Keeps the state's list of broken paths up to date until the leadership is over.
    pub(super) async fn watch_monitor_paths(&self) {
        let mut misses = BTreeMap::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            let mut broken = self.ping_monitors().await.unwrap_or_else(|error| {
                log::warn!("the monitors do not ping each other this time: {error}");
                BrokenPaths::new()
            });
            misses =
                broken.keys().map(|path| (*path, misses.get(path).unwrap_or(&0) + 1)).collect();
            broken.retain(|path, _| misses[path] >= MISSES_MAX);
            self.state.lock().broken_monitor_paths = broken;
        }
    }

    /// Tests all paths between the voters that are not down.
    pub(super) async fn ping_monitors(&self) -> Result<BrokenPaths, Refusal> {
        let mut voters = self.monitor_status("")?;
        voters.retain(|it| it.role != MonitorRole::Learner && it.state != ServerState::Down);
        let pairs = voters.iter().flat_map(|from| voters.iter().map(move |to| (from, to)));
        let pings = pairs.filter(|(from, to)| from.id != to.id).map(async |(from, to)| match self
            .ping_between(from, to)
            .await?
        {
            Echo::Unanswered(why) | Echo::OtherTime(why) => Some(((from.id, to.id), why)),
            Echo::Answered | Echo::BadDisk => None,
        });
        Ok(join_all(Vec::from_iter(pings)).await.into_iter().flatten().collect())
    }

    /// Returns the servers that are up, and would reach no monitor without these members. A server
    /// keeps a connection to every monitor that it can reach.
    pub(super) async fn cut_off_without(
        &self,
        snapshot: &Snapshot,
        members: &[String],
    ) -> Vec<ServerId> {
        let (stopped, remaining) = stopped_and_remaining(snapshot, members);
        if stopped.is_empty() || remaining.iter().any(|it| it.id == self.member.id) {
            return Vec::new();
        }
        let (links, request) = (&self.member.links, &Request::ConnectedServers);
        let asked = remaining.iter().map(|it| links.call(&it.address, request, PING_TIMEOUT));
        let lists = Vec::from_iter(join_all(Vec::from_iter(asked)).await.into_iter().filter_map(
            |answer| match answer {
                Ok(Response::ConnectedServers(names)) => Some(names),
                // The pings between the monitors have found that one.
                _ => None,
            },
        ));
        let is_cut_off = |name| !lists.is_empty() && lists.iter().all(|all| !all.contains(name));
        let servers = snapshot.servers.iter().map(|server| &server.status);
        let relied_on = servers.filter(|it| it.state == ServerState::Up && !it.is_lent());
        relied_on.filter(|it| is_cut_off(&it.name)).map(|it| it.id).collect()
    }

    async fn ping_between(&self, from: &MonitorStatus, to: &MonitorStatus) -> Option<Echo> {
        if from.id == self.member.id {
            return Some(ping_monitor(&self.member.credentials, &to.name, &to.address).await);
        }
        let request =
            Request::PingMonitor { monitor: to.name.clone(), address: to.address.clone() };
        self.ping_from(&from.address, &request).await
    }
}
