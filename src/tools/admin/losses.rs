//! Reports which data would be lost without a given set of servers.
//!
//! The same query serves two purposes: to check that a machine can be restarted without disruption,
//! and to estimate the loss from a disaster such as a fire.

use super::fleet::Fleet;
use super::{Admin, machines, payload};
use okapifs_config::find;
use okapifs_protocol::types::space::reboot_grace;
use okapifs_protocol::types::{Ino, ServerDuty};
use okapifs_protocol::wire::admin::{
    Losses, MONITORS_FULL, NEXT_REASON, Request, Response, SERVERS_FULL, counted, listed,
    reason_kind, without_majority,
};
use okapifs_text::print;

/// The data that would be lost, with the paths of the example files.
pub struct LossReport {
    pub losses: Losses,
    unreadable: Vec<String>,
    at_risk: Vec<String>,
    /// The monitors on these servers' machines, if the majority depends on them.
    monitors_beside: Vec<String>,
    /// Whether no other server is left, except lent ones.
    is_everything: bool,
    /// Whether stripes are at risk, or other servers are in maintenance.
    is_degraded: bool,
    /// Whether some writes lack space already.
    is_full: bool,
}

async fn paths(admin: &Admin, inos: &[Ino]) -> anyhow::Result<Vec<String>> {
    if inos.is_empty() {
        return Ok(Vec::new());
    }
    let paths = payload!(admin.ask(&Request::Paths(inos.to_vec())).await?, Response::Paths)?;
    let named = paths.into_iter().flatten();
    Ok(named.map(|path| String::from_utf8_lossy(&path).into_owned()).collect())
}

impl LossReport {
    pub async fn of(admin: &Admin, names: &[String]) -> anyhow::Result<Self> {
        let fleet = Fleet::of(admin).await?;
        let servers = &machines::servers(&fleet, names)?;
        let others = || fleet.status.servers.iter().filter(|one| !servers.contains(&one.name));
        let is_everything = others().all(|one| one.is_lent());
        let is_degraded = fleet.status.stripes.at_risk > 0
            || others().any(|one| one.duty == ServerDuty::Maintenance);
        let mut kinds = fleet.reason_keys.iter().filter_map(|key| reason_kind(key));
        let is_full = kinds.any(|kind| [SERVERS_FULL, MONITORS_FULL].contains(&kind));
        let losses = admin.losses(servers).await?;
        let unreadable = paths(admin, &losses.files_unreadable).await?;
        let at_risk = paths(admin, &losses.files_at_risk).await?;
        let monitors_beside = admin.outlook(servers).await?.monitors_beside;
        Ok(Self {
            losses,
            unreadable,
            at_risk,
            monitors_beside,
            is_everything,
            is_degraded,
            is_full,
        })
    }

    /// Returns whether the servers can be stopped safely, and a sentence that says so.
    pub fn verdict(&self, servers: &[String]) -> (bool, String) {
        let names = listed(servers);
        if self.is_everything {
            let why = "nothing could be read or written, because that is where all the data is. To stop the whole cluster, run `okapifs down DIR`";
            return (false, format!("no: without {names}, {why}"));
        }
        let reasons = [self.losses.objection_given(self.is_degraded), self.machines_objection()];
        match reasons.into_iter().flatten().collect::<Vec<_>>().as_slice() {
            [] if self.is_full => (
                true,
                format!(
                    "yes: everything can be read without {names}; writes already lack space, see `okapifs status`"
                ),
            ),
            [] => (true, format!("yes: everything can be read and written without {names}")),
            reasons => (false, format!("no: without {names}, {}", reasons.join(NEXT_REASON))),
        }
    }

    /// Objects if the monitors would lose their majority. The user is probably about to restart a
    /// machine, which stops more than its servers.
    fn machines_objection(&self) -> Option<String> {
        let needed = &self.monitors_beside;
        (!needed.is_empty())
            .then(|| format!("{}; or stop only the server", without_majority(needed)))
    }

    pub fn explain(&self) {
        if !self.losses.volumes_full.is_empty() {
            print::line(format_args!(
                "(writers first wait up to {} minutes for a server to return; then history is dropped, or they fail)",
                reboot_grace().as_secs() / 60
            ));
        }
        for name in &self.losses.unsure {
            print::line(format_args!(
                "({name} has yet to report its shards or to answer a ping, so it was not counted: try again later)"
            ));
        }
        list("could not be read, among others", &self.unreadable);
        if self.losses.at_risk > 0 {
            print::line(format_args!(
                "{} would have no redundancy until those servers are back or rebuilt",
                counted(self.losses.at_risk, "stripe")
            ));
            list("they hold these files, among others", &self.at_risk);
        }
    }
}

fn list(what: &str, paths: &[String]) {
    if !paths.is_empty() {
        print::line(format_args!("{what}:"));
        paths.iter().for_each(|path| print::line(format_args!("  {path}")));
    }
}

pub fn ask(servers: &[String], cluster: Option<&str>) -> anyhow::Result<LossReport> {
    let cluster = find::cluster(cluster)?;
    super::run(&cluster, async |admin| LossReport::of(admin, servers).await)
}
