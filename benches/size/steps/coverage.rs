//! Checks that every subcommand is measured or exempt, so that a new one cannot be overlooked.

use std::fs;

use anyhow::ensure;

use crate::cluster::Cluster;

/// The subcommands that other steps than `commands` measure.
const IN_OTHER_STEPS: &[&str] = &[
    "agent",
    "down",
    "gui",
    "monitor add",
    "monitor remove",
    "monitor run",
    "mount",
    "recover",
    "rescue",
    "server drain",
    "server run",
    "up",
    "upgrade",
];

/// The subcommands that are not measured, with the reason.
const EXEMPT: &[(&[&str], &str)] = &[
    (&["init", "setup"], "they run before there is any data"),
    (&["join", "lend", "server add"], "they enroll a member that has no data yet"),
    (&["token revoke", "client set", "client revoke"], "they change one member's record"),
    (&["monitor replace"], "it combines `monitor add` and `monitor remove`"),
    (&["server remove", "machine remove"], "they need a complete drain, which `drain` samples"),
    (&["volume unprotect"], "it needs a protected volume, whose snapshots cannot be deleted"),
    (&["plugin", "csi node", "csi controller"], "they serve container volumes"),
    (&["notify"], "it passes the result of `status` to a program of the user"),
    (&["parked list", "parked write", "parked discard"], "they read only local files"),
    (&["suspend"], "it would pause all mounts of the machine"),
    (&["bench"], "it uses only files that it creates"),
];

/// Fails if a visible subcommand is in none of the lists, and begins none of these command lines.
pub(super) fn check_commands(cluster: &Cluster, lines: &[&str]) -> anyhow::Result<()> {
    let exempt = EXEMPT.iter().flat_map(|(names, _)| *names);
    let known = lines.iter().chain(IN_OTHER_STEPS).chain(exempt);
    // A manual page is named after its subcommand, as in `okapifs-server-drain.1`.
    let known = Vec::from_iter(known.map(|line| format!("okapifs-{}-", line.replace(' ', "-"))));
    cluster.run("okapifs man man")?;
    let mut missing = Vec::new();
    for page in fs::read_dir(cluster.dir.join("man"))? {
        let name = page?.path().file_stem().unwrap_or_default().to_string_lossy().into_owned();
        if !known.iter().any(|line| line.starts_with(&format!("{name}-"))) {
            missing.push(name);
        }
    }
    ensure!(missing.is_empty(), "{missing:?} are not measured: add them to commands.rs or EXEMPT");
    Ok(())
}

/// Fails if the web UI has a route for GET requests that none of these queries uses.
pub(super) fn check_routes(queries: &[&str]) -> anyhow::Result<()> {
    let routes = include_str!("../../../src/gui/serve.rs").split(".route(\"/").skip(1);
    let routes = routes.filter_map(|rest| rest.split_once("\", "));
    let mut missing = Vec::from_iter(routes.filter(|(_, handler)| handler.starts_with("get(")));
    ensure!(!missing.is_empty(), "src/gui/serve.rs has no routes any more: adapt coverage.rs");
    missing
        .retain(|(route, _)| !queries.iter().any(|query| query.split('?').next() == Some(route)));
    let missing = Vec::from_iter(missing.iter().map(|(route, _)| route));
    ensure!(missing.is_empty(), "the routes {missing:?} are not measured: add them to web.rs");
    Ok(())
}
