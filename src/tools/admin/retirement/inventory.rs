//! Lists everything that a machine holds. The question, the steps and the report of a removal each
//! take the whole [`Inventory`] apart, so none of them can overlook a new field.

use std::collections::BTreeSet;

use crate::admin::fleet::Fleet;
use crate::admin::{Admin, tokens};
use okapifs_protocol::types::TokenHash;
use okapifs_protocol::wire::admin::{MonitorStatus, counted, listed};
use okapifs_protocol::wire::machines::Liveness;
use okapifs_protocol::wire::mirrors::Mirror;
use okapifs_protocol::wire::trust::{ClientEntry, server_name};

pub(super) struct Inventory {
    pub(super) liveness: Liveness,
    /// `None` for members that run outside any node.
    pub(super) client: Option<ClientEntry>,
    pub(super) has_agent: bool,
    pub(super) mounts: Vec<String>,
    pub(super) monitors: Vec<MonitorStatus>,
    /// Including lent ones.
    pub(super) servers: Vec<String>,
    /// Servers that have a certificate, but have never run.
    pub(super) unstarted: BTreeSet<String>,
    /// Members that stay, because they may be on another machine.
    pub(super) doubtful: Vec<String>,
    /// The tokens that it has created or used, and that are not used up.
    pub(super) tokens: Vec<TokenHash>,
    pub(super) mirrors: Vec<Mirror>,
}

impl Inventory {
    pub(super) async fn of(admin: &Admin, id: &str) -> anyhow::Result<Self> {
        let client = admin.clients().await?.into_iter().find(|client| client.name == id);
        let (mut tokens, mut mirrors) = (tokens::all(admin).await?, admin.mirrors().await?);
        let fleet = Fleet::of(admin).await?;
        let machine = fleet.machine(id).unwrap_or_default();
        let entry = machine.entry.cloned().unwrap_or_default();
        tokens.retain(|token| token.used.is_none() && entry.facts.tokens.contains(&token.hash));
        mirrors.retain(|mirror| entry.mirrors.contains(&mirror.id));

        // A node that joins with old disks never uses the certificate of its first server.
        let mut unstarted = entry.facts.members;
        unstarted.extend(client.as_ref().map(|_| server_name(id)));
        let others = Vec::from_iter(fleet.machines().into_iter().filter(|other| other.id != id));
        unstarted.retain(|name| {
            !name.starts_with("monitor-")
                && fleet.status.servers.iter().all(|server| server.name != *name)
                && others.iter().filter_map(|it| it.facts()).all(|it| !it.members.contains(name))
        });
        let is_certain = |name: &str| !machine.doubtful.contains(name);
        let monitors = machine.monitors.iter().copied().filter(|one| is_certain(&one.name));
        Ok(Self {
            liveness: machine.liveness(),
            client,
            has_agent: entry.is_node,
            mounts: machine
                .mounts
                .iter()
                .map(|it| format!("{}:{}", it.host, it.mountpoint))
                .collect(),
            monitors: monitors.cloned().collect(),
            servers: machine
                .disks()
                .map(|it| it.name.clone())
                .filter(|it| is_certain(it))
                .collect(),
            unstarted,
            doubtful: machine.doubtful.iter().map(|name| (*name).to_owned()).collect(),
            tokens: tokens.into_iter().map(|token| token.hash).collect(),
            mirrors,
        })
    }

    /// Names everything that a removal ends.
    pub(super) fn items(&self, is_stolen: bool) -> Vec<String> {
        let Self {
            liveness: _,
            client,
            has_agent,
            mounts,
            monitors,
            servers,
            unstarted: _,
            doubtful: _,
            tokens,
            mirrors,
        } = self;
        let mut items = Vec::from_iter(monitors.iter().map(|one| one.name.clone()));
        items.extend_from_slice(servers);
        items.extend(has_agent.then(|| "its agent".to_owned()));
        let client = client.iter().filter(|client| is_stolen || !client.revoked);
        items.extend(client.map(|client| format!("the client {}", client.name)));
        items.extend(mounts.iter().map(|mount| format!("the mount {}", mount.escape_debug())));
        let unscheduled = mirrors.iter().filter(|it| it.every_s == 0);
        items.extend(unscheduled.map(|it| format!("the record of its mirror {}", it.destination)));
        if is_stolen && !tokens.is_empty() {
            items.push(counted(tokens.len() as u64, "token"));
        }
        items
    }
}

/// Says how to remove the members that a removal has kept.
pub(super) fn kept(doubtful: &[String]) -> Option<String> {
    (!doubtful.is_empty()).then(|| {
        format!(
            "The monitors cannot tell whether it has {}. If it does, name each in `okapifs server drain` and `okapifs server remove`, or in `okapifs monitor remove`.",
            listed(doubtful)
        )
    })
}
