//! Collects everything that `okapifs status` shows. Notifications get the same JSON.

use serde_json::{Value, json};

use super::agent_link::AgentLink;
use super::client::unless_forbidden;
use super::fleet::Fleet;
use super::unequal::Unequal;
use super::volumes::stored_width;
use super::{Admin, mirrors, payload, quotas};
use okapifs_config::find;
use okapifs_config::node_dir::NodeDir;
use okapifs_protocol::types::{VolumeId, Width};
use okapifs_protocol::wire::admin::{
    Outlook, Request, Response, SERVER_FULL, SERVER_NEARLY_FULL, SERVERS_FULL, reason_kind,
};
use okapifs_protocol::wire::agent::{UnitState, UnitStatus};
use okapifs_protocol::wire::mirrors::Mirror;
use okapifs_protocol::wire::quotas::Row;
use okapifs_text::print;

/// The most snapshots that the report names.
const SNAPSHOTS_MAX: usize = 3;

pub struct Report {
    pub fleet: Fleet,
    /// `None` for a client that is restricted to a subtree.
    pub outlook: Option<Outlook>,
    pub mirrors: Vec<Mirror>,
    pub unequal: Vec<Unequal>,
    pub units: Vec<UnitStatus>,
    /// See [`Volume::narrowed`](super::volumes::Volume::narrowed), for the root volume.
    pub narrowed: Option<Width>,
    /// The oldest named snapshots, each with its volume, if a server is short of space.
    pub snapshots: Vec<String>,
    /// The users and groups whose quotas are nearly full, the fullest first.
    pub quotas: Vec<Row>,
}

impl Report {
    pub async fn of(admin: &Admin, cluster: &find::Cluster) -> anyhow::Result<Self> {
        let fleet = Fleet::of(admin).await?;
        let own = Width { data: fleet.status.width.data, parity: fleet.status.width.parity };
        let stored = stored_width(&admin.placement().await?, VolumeId::ROOT, &[]);
        let mut kinds = fleet.reason_keys.iter().filter_map(|key| reason_kind(key));
        let is_short =
            kinds.any(|kind| [SERVERS_FULL, SERVER_FULL, SERVER_NEARLY_FULL].contains(&kind));
        Ok(Self {
            narrowed: stored.filter(|stored| *stored != own),
            snapshots: if is_short {
                unless_forbidden(named_snapshots(admin).await)?
            } else {
                Vec::new()
            },
            unequal: Unequal::all(admin, &fleet.status).await?,
            quotas: unless_forbidden(quotas::nearly_full(admin, fleet.status.level).await)?,
            fleet,
            outlook: unless_forbidden(admin.outlook(&[]).await.map(Some))?,
            mirrors: admin.mirrors().await?,
            units: units(cluster).await,
        })
    }

    /// Returns the JSON form that docs/reference/json.md describes.
    pub fn json(&self) -> Value {
        let mut json = json!(self.fleet.status);
        json["units"] = self.units.iter().map(unit_json).collect();
        json["outlook"] = json!(self.outlook);
        json["mirrors"] = self.mirrors.iter().map(mirrors::json).collect();
        json["unequal"] = json!(self.unequal);
        json["quotas"] = self.quotas.iter().map(quotas::json).collect();
        json
    }
}

async fn named_snapshots(admin: &Admin) -> anyhow::Result<Vec<String>> {
    let mut all = payload!(admin.ask(&Request::Snapshots).await?, Response::Snapshots)?;
    // The names of automatic snapshots are times.
    all.retain(|it| !it.name.starts_with(|first: char| first.is_ascii_digit()));
    all.sort_by_key(|it| it.time);
    let others = all.split_off(all.len().min(SNAPSHOTS_MAX)).len();
    let named = all.iter().map(|it| format!("{} of {}", it.name, it.volume));
    Ok(named.chain((others > 0).then(|| format!("{others} more"))).collect())
}

/// Returns the units of this machine's agent, if the cluster was selected by the agent's directory
/// or by one of its mounts. The list is empty if there is no agent.
async fn units(cluster: &find::Cluster) -> Vec<UnitStatus> {
    let Some(root) = cluster.config_dir.parent() else { return Vec::new() };
    let asked = async {
        match AgentLink::connect(&NodeDir::new(root)?).await? {
            Some(agent) => agent.status().await,
            None => Ok(Vec::new()),
        }
    };
    asked.await.unwrap_or_else(|error| {
        print::note(format_args!("{error:#}"));
        Vec::new()
    })
}

fn unit_json(unit: &UnitStatus) -> Value {
    json!({
        "name": unit.name,
        "state": unit_state(unit.state),
        "start": unit.start,
        "pid": unit.pid,
        "failures": unit.failures,
        "trouble": unit.trouble,
    })
}

pub fn unit_state(state: UnitState) -> &'static str {
    match state {
        UnitState::Due => "due",
        UnitState::Starting => "starting",
        UnitState::Up => "up",
        UnitState::Killed => "killed",
        UnitState::Ended => "ended",
        UnitState::Retired => "removed",
    }
}
