//! Changes the duties of storage servers, for example to drain them.

use std::collections::BTreeSet;

use anyhow::{Context, bail};

use super::Admin;
use super::fleet::Fleet;
use super::forecast::{Forecast, Work};
use super::losses::without_parity;
use super::volumes::too_wide_without;
use okapifs_protocol::types::{Health, ServerChanges, ServerDuty, ServerState};
use okapifs_protocol::wire::admin::{
    Request, SERVER_MAINTENANCE, ServerStatus, Stoppage, listed, reason_key, without_majority,
};

#[derive(Default)]
pub struct Assigned {
    /// One sentence per server that describes the effect.
    pub sentences: Vec<String>,
    /// Side effects, such as the space that a drain leaves, unless `warning` is about that.
    pub notes: Vec<String>,
    pub warning: Option<String>,
}

/// Assigns a duty to the servers in `names`. `name` is the name that the user typed.
/// A drain and maintenance do not replace each other.
pub async fn assign(
    admin: &Admin,
    name: &str,
    names: &[String],
    duty: ServerDuty,
) -> anyhow::Result<Assigned> {
    let changes = only(duty);
    let Forecast { mut notes, mut warnings } = match duty {
        ServerDuty::Drain => Forecast::of(admin, Work::Servers(names, changes)).await,
        ServerDuty::Serve | ServerDuty::Maintenance => Forecast::default(),
    };
    let stoppage = refuse_if_needed(admin, name, names, changes).await?;
    let Fleet { status, reason_keys, .. } = Fleet::of(admin).await?;
    let servers = || status.servers.iter().filter(|it| names.contains(&it.name));
    let draining =
        |name: &str| servers().find(|it| it.name == name && it.duty == ServerDuty::Drain);
    let has_both_duties = |name: &str| may_stop(&reason_keys, name) && draining(name).is_some();
    // Repeating the drain would end the maintenance, and so would undoing a repeated maintenance.
    let mut sent = names.to_vec();
    sent.retain(|name| duty == ServerDuty::Serve || !has_both_duties(name));
    set_all(admin, &sent, changes).await?;
    let sentence = |name: &String| match duty {
        ServerDuty::Maintenance if !stoppage.needed_monitors.is_empty() => {
            format!("{name} is in maintenance; afterwards: okapifs server maintenance {name} --end")
        }
        ServerDuty::Drain if may_stop(&reason_keys, name) => format!(
            "{name} is being drained, and stays in maintenance; to end that: okapifs server maintenance {name} --end"
        ),
        ServerDuty::Maintenance if draining(name).is_some() => format!(
            "{name} may be stopped, and is still being drained; afterwards: okapifs server maintenance {name} --end"
        ),
        ServerDuty::Serve => format!("{name} accepts new data again"),
        ServerDuty::Drain => {
            format!("{name} is being drained: `okapifs status` shows the progress")
        }
        ServerDuty::Maintenance => {
            format!("{name} may be stopped; afterwards: okapifs server maintenance {name} --end")
        }
    };
    if duty == ServerDuty::Drain {
        warnings.extend(too_wide_without(admin, names).await?.map(|remedy| format!(
            "some data stays on {}, because the other machines are too few for its stripes: {remedy}", listed(names)
        )));
    }
    if duty == ServerDuty::Maintenance {
        let Stoppage { needed_monitors: needed, volumes_without_parity, .. } = &stoppage;
        warnings.extend((!needed.is_empty()).then(|| without_majority(needed)));
        notes.extend((!volumes_without_parity.is_empty()).then(|| without_parity(&stoppage)));
    }
    let warning = (!warnings.is_empty()).then(|| warnings.join("\n"));
    Ok(Assigned { sentences: names.iter().map(sentence).collect(), notes, warning })
}

/// Returns true if a draining server is also in maintenance. For other servers, use their duty.
pub fn may_stop(reason_keys: &BTreeSet<String>, name: &str) -> bool {
    reason_keys.contains(&reason_key(Health::Warn, SERVER_MAINTENANCE, name))
}

/// Ends a drain or maintenance. Servers that have the other of these duties keep it.
pub async fn end(admin: &Admin, names: &[String], ended: ServerDuty) -> anyhow::Result<Assigned> {
    let (mut serving, mut draining, mut sentences) = (Vec::new(), Vec::new(), Vec::new());
    let Fleet { status, reason_keys, .. } = Fleet::of(admin).await?;
    let servers = status.servers.into_iter();
    for ServerStatus { name, duty, state, .. } in servers.filter(|it| names.contains(&it.name)) {
        let may_stop = may_stop(&reason_keys, &name);
        sentences.push(match duty {
            ServerDuty::Drain if ended != duty => {
                draining.extend((state == ServerState::Up || may_stop).then(|| name.clone()));
                format!("{name} is still being drained; to cancel that: okapifs server drain {name} --undo")
            }
            ServerDuty::Drain if may_stop => bail!(
                "{name} is also in maintenance: end that first (okapifs server maintenance {name} --end)"
            ),
            ServerDuty::Maintenance if ended != duty => {
                format!("{name} stays in maintenance; to end that: okapifs server maintenance {name} --end")
            }
            _ => {
                serving.push(name.clone());
                format!("{name} accepts new data again")
            }
        });
    }
    set_all(admin, &serving, only(ServerDuty::Serve)).await?;
    // Repeating the drain ends the maintenance of these servers.
    set_all(admin, &draining, only(ServerDuty::Drain)).await?;
    Ok(Assigned { sentences, ..Assigned::default() })
}

fn only(duty: ServerDuty) -> ServerChanges {
    ServerChanges { duty: Some(duty), ..ServerChanges::default() }
}

/// Changes these servers, unless the cluster cannot spare them.
pub async fn change(
    admin: &Admin,
    name: &str,
    names: &[String],
    changes: ServerChanges,
) -> anyhow::Result<()> {
    refuse_if_needed(admin, name, names, changes).await?;
    set_all(admin, names, changes).await
}

/// The monitors also refuse to give up a server that is needed, but they see only one server per
/// request.
async fn refuse_if_needed(
    admin: &Admin,
    name: &str,
    names: &[String],
    changes: ServerChanges,
) -> anyhow::Result<Stoppage> {
    if !changes.takes_less() {
        return Ok(Stoppage::default());
    }
    let fleet = Fleet::of(admin).await?;
    let level = fleet.status.level;
    // Unlike maintenance, other changes last, and stop no machine.
    let ask = async |names: &[String]| match changes.duty {
        Some(ServerDuty::Maintenance) => admin.stoppage(level, names).await,
        _ => Ok(Stoppage { losses: admin.losses(names).await?, ..Stoppage::default() }),
    };
    let (now, without) = (ask(&[]).await?, ask(names).await?);
    match without.losses.objection_to(fleet.label(name), changes, &now.losses) {
        Some(why) => bail!("{why}{}", without.explain_cut_off()),
        None => Ok(without),
    }
}

/// Changes all of these servers or none.
async fn set_all(admin: &Admin, names: &[String], changes: ServerChanges) -> anyhow::Result<()> {
    let set = |name: &str, changes| Request::SetServer { name: name.to_owned(), changes };
    let mut before = if names.len() > 1 { admin.status().await?.servers } else { Vec::new() };
    for (done, name) in names.iter().enumerate() {
        let Err(refusal) = admin.have_done(&set(name, changes)).await else { continue };
        before.retain(|server| names[..done].contains(&server.name));
        for server in &before {
            let undo = ServerChanges {
                duty: changes.duty.and(Some(server.duty)),
                weight: changes.weight.and(Some(server.weight)),
                class: changes.class.and(Some(server.storage_class())),
            };
            admin.have_done(&set(&server.name, undo)).await.with_context(|| {
                format!("{refusal:#}; {} stays changed (see `okapifs server list`)", server.name)
            })?;
        }
        return Err(refusal);
    }
    Ok(())
}
