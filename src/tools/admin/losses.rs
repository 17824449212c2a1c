//! Reports what the cluster would lack without some servers: to check that a machine can be
//! restarted without disruption, or to estimate the loss from a disaster such as a fire.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use super::fleet::Fleet;
use super::{Admin, machines};
use okapifs_protocol::types::space::reboot_grace;
use okapifs_protocol::types::{Ino, ServerDuty};
use okapifs_protocol::wire::admin::{
    Losses, MONITORS_FULL, NEXT_REASON, SERVERS_FULL, Stoppage, counted, listed, reason_kind,
    without_majority,
};
use okapifs_text::path::quoted;
use okapifs_text::print;

/// Says whether machines, servers or monitors can be stopped.
#[derive(Debug)]
pub struct Verdict {
    pub is_safe: bool,
    pub sentence: String,
    pub losses: Losses,
}

impl Verdict {
    pub async fn of(admin: &Admin, typed: &[String]) -> anyhow::Result<Self> {
        let fleet = Fleet::of(admin).await?;
        let members = &machines::to_stop(&fleet, typed)?;
        let stoppage = admin.stoppage(fleet.status.level, members).await?;
        let names = listed(&Vec::from_iter(typed.iter().map(|name| fleet.label(name))));
        let objections = objections(&fleet, members, &stoppage);
        let mut kinds = fleet.reason_keys.iter().filter_map(|key| reason_kind(key));
        let mut sentence = if !objections.is_empty() {
            format!("no: without {names}, {}", objections.join(NEXT_REASON))
        } else if kinds.any(|kind| [SERVERS_FULL, MONITORS_FULL].contains(&kind)) {
            format!(
                "yes: everything can be read without {names}; writes already lack space, see `okapifs status`"
            )
        } else {
            format!("yes: everything can be read and written without {names}")
        };
        if objections.is_empty() && !stoppage.volumes_without_parity.is_empty() {
            sentence += &format!(", except that {}", without_parity(&stoppage));
        }
        Ok(Self { is_safe: objections.is_empty(), sentence, losses: stoppage.losses })
    }
}

fn objections(fleet: &Fleet, members: &[String], stoppage: &Stoppage) -> Vec<String> {
    let others = || fleet.status.servers.iter().filter(|one| !members.contains(&one.name));
    if others().all(|one| one.is_lent()) {
        let why = "nothing could be read or written, because that is where all the data is. To stop the whole cluster, run `okapifs down DIR`";
        return vec![why.to_owned()];
    }
    let is_degraded =
        fleet.status.stripes.at_risk > 0 || others().any(|one| one.duty == ServerDuty::Maintenance);
    let needed = &stoppage.needed_monitors;
    let has_server = others().count() < fleet.status.servers.len();
    let advice = if has_server {
        "; stopping only the storage servers would not affect the monitors"
    } else {
        ""
    };
    let of_votes = (!needed.is_empty()).then(|| without_majority(needed) + advice);
    let of_data =
        stoppage.losses.objection(is_degraded).map(|why| why + &stoppage.explain_cut_off());
    of_data.into_iter().chain(of_votes).collect()
}

/// Names the volumes that have accepted to be unavailable during a stop.
pub(super) fn without_parity(stoppage: &Stoppage) -> String {
    let volumes = listed(&stoppage.volumes_without_parity);
    format!("files in {volumes} may be unavailable meanwhile, because they have no parity")
}

/// Returns the data that would be lost if these servers or machines failed.
pub async fn of_failure(admin: &Admin, typed: &[String]) -> anyhow::Result<Losses> {
    admin.losses(&machines::servers(&Fleet::of(admin).await?, typed)?).await
}

/// Prints the details of some losses, with examples of the affected files.
pub async fn explain(admin: &Admin, losses: &Losses) -> anyhow::Result<()> {
    if !losses.volumes_full.is_empty() {
        print::line(format_args!(
            "(writers first wait up to {} minutes for a server to return; then history is dropped, or they fail)",
            reboot_grace().as_secs() / 60
        ));
    }
    for name in &losses.unsure {
        print::line(format_args!(
            "({name} has yet to report its shards or to answer a ping, so it was not counted: try again later)"
        ));
    }
    list(admin, "could not be read, among others", &losses.files_unreadable).await?;
    if losses.at_risk > 0 {
        print::line(format_args!(
            "{} would have no redundancy until those servers are back or rebuilt",
            counted(losses.at_risk, "stripe")
        ));
        list(admin, "they hold these files, among others", &losses.files_at_risk).await?;
    }
    Ok(())
}

async fn list(admin: &Admin, heading: &str, inos: &[Ino]) -> anyhow::Result<()> {
    for (at, path) in admin.paths(inos.iter().copied()).await?.values().enumerate() {
        if at == 0 {
            print::line(format_args!("{heading}:"));
        }
        print::line(format_args!("  {}", quoted(OsStr::from_bytes(path).as_ref())));
    }
    Ok(())
}
