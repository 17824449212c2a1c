//! Changes the duties of storage servers, for example to drain them.

use std::collections::BTreeSet;

use anyhow::{Context, bail};

use super::Admin;
use super::forecast::{Forecast, Work};
use crate::types::{ServerChanges, ServerDuty, ServerState, Width};
use crate::wire::admin::{Request, ServerStatus, Status};

pub(crate) struct Assigned {
    /// One sentence per server that describes the effect.
    pub(crate) sentences: Vec<String>,
    /// The space that a drain leaves, unless `warning` is about that.
    pub(crate) notes: Vec<String>,
    pub(crate) warning: Option<String>,
}

/// Assigns a duty to the servers in `names`. `name` is the name that the user typed.
pub(crate) async fn assign(
    admin: &Admin,
    name: &str,
    names: &[String],
    duty: ServerDuty,
) -> anyhow::Result<Assigned> {
    let changes = ServerChanges { duty: Some(duty), ..ServerChanges::default() };
    let Forecast { notes, mut warnings } = match duty {
        ServerDuty::Drain => Forecast::of(admin, Work::Servers(names, changes)).await,
        ServerDuty::Serve | ServerDuty::Maintenance => Forecast::default(),
    };
    change(admin, name, names, changes).await?;
    let sentence = |name| match duty {
        ServerDuty::Serve => format!("{name} accepts new data again"),
        ServerDuty::Drain => {
            format!("{name} is being drained: `okapifs status` shows the progress")
        }
        ServerDuty::Maintenance => {
            format!("{name} may be stopped; afterwards: okapifs server maintenance {name} --end")
        }
    };
    if duty == ServerDuty::Drain {
        warnings.extend(why_draining_waits(&admin.status().await?, names));
    }
    let warning = (!warnings.is_empty()).then(|| warnings.join("\n"));
    Ok(Assigned { sentences: names.iter().map(sentence).collect(), notes, warning })
}

/// Changes all of these servers or none. The monitors also refuse to give up a server that is
/// needed, but they see only one server per request.
pub(crate) async fn change(
    admin: &Admin,
    name: &str,
    names: &[String],
    changes: ServerChanges,
) -> anyhow::Result<()> {
    if changes.takes_less() {
        let (now, without) = (admin.losses(&[]).await?, admin.losses(names).await?);
        if let Some(why) = without.objection_to(name, changes, &now) {
            bail!("{why}");
        }
    }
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

/// Returns a warning if the drain cannot finish, because fewer failure domains would remain than a
/// stripe has shards.
fn why_draining_waits(status: &Status, names: &[String]) -> Option<String> {
    let serves = |server: &&ServerStatus| {
        let takes_data = server.duty == ServerDuty::Serve && server.state == ServerState::Up;
        takes_data && server.storage_class().is_main() && !names.contains(&server.name)
    };
    let others = status.servers.iter().filter(serves).map(|server| server.domain.as_str());
    let others = others.collect::<BTreeSet<_>>().len();
    let width = Width { data: status.width.data, parity: status.width.parity };
    // Stripes on fast servers are no wider than the main servers allow.
    let are_fast = status.servers.iter().all(|it| it.is_fast() || !names.contains(&it.name));
    (others < width.total() && !are_fast).then(|| {
        format!(
            "a stripe of {width} is on {} machines, and without {} only {others} can take data: some of it stays there until one is added (`okapifs join`)",
            width.total(),
            names.join(" and ")
        )
    })
}
