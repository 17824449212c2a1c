//! `okapifs status`: reports the health and state of the cluster.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::anyhow;

use okapifs_config::find;
use okapifs_protocol::types::Health;
use okapifs_protocol::wire::admin::{Status, counted, listed};
use okapifs_protocol::wire::agent::{UnitState, UnitStatus};
use okapifs_text::print;
use okapifs_tools::admin::report::{Report, unit_state};
use okapifs_tools::admin::{self, Admin, summary, tables};

/// How long the monitors may take to answer `--check`.
const CHECK_TIMEOUT: Duration = Duration::from_secs(8);
/// The columns for monitors, servers and mounts that fit a terminal of the usual width.
const MONITORS: [&str; 6] = ["NAME", "ADDRESS", "ROLE", "STATE", "LAG", "PID"];
const SERVERS: [&str; 7] = ["NAME", "ADDRESS", "STATE", "DUTY", "USED", "CAPACITY", "PID"];
const CLIENTS: [&str; 3] = ["HOST", "AT", "PID"];

/// Show the cluster's health, monitors, servers, mounts and stripes.
///
/// The output gives the reasons for the health state. Exits with status 0 whenever the cluster
/// replies, even if it is unhealthy. Scripts should read `health` from the JSON output, or use
/// `--check`.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Select the cluster by a path inside one of its mounts.
    path: Option<PathBuf>,

    /// Print JSON (described in docs/reference/json.md).
    #[arg(long)]
    json: bool,

    /// Also show IDs, versions, failure domains and scrub results.
    #[arg(short, long)]
    long: bool,

    /// For monitoring systems: print one line and exit with status 0 (ok), 1 (warning), 2
    /// (critical) or 3 (unknown).
    #[arg(long, conflicts_with_all = ["json", "long"])]
    check: bool,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<ExitCode> {
    if arguments.check {
        let (code, line) = checked(ask_in_time(arguments, cluster));
        print::line(line);
        return Ok(ExitCode::from(code));
    }
    let cluster = find::cluster_at(arguments.path.as_deref(), cluster)?;
    let (spare, report) = admin::run(&cluster, async |admin| {
        let report = Report::of(admin, &cluster).await?;
        Ok((report.fleet.spare(admin, report.outlook.as_ref()).await, report))
    })?;
    if arguments.json {
        print::line(format_args!("{:#}", report.json()));
    } else {
        show(&report, &spare, arguments.long);
        let Report { mirrors, units, .. } = report;
        if !mirrors.is_empty() {
            print::line("");
            print::table(&admin::mirrors::table(&mirrors));
        }
        show_units(&units, arguments.long);
    }
    Ok(ExitCode::SUCCESS)
}

/// Queries the status with a short timeout. Monitoring systems give up after ten seconds, and would
/// then miss the reason.
fn ask_in_time(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<Status> {
    let cluster = find::cluster_at(arguments.path.as_deref(), cluster)?;
    admin::block_on(async {
        let asked = async { Admin::connect(&cluster).await?.status().await };
        let late =
            |_| Err(anyhow!("the monitors do not answer, or have no leader: run `okapifs status`"));
        tokio::time::timeout(CHECK_TIMEOUT, asked).await.unwrap_or_else(late)
    })
}

/// The exit code and the line of `--check`.
fn checked(status: anyhow::Result<Status>) -> (u8, String) {
    let status = match status {
        Ok(status) => status,
        Err(error) => return (3, format!("OKAPIFS UNKNOWN: {error:#}").replace('\n', " ")),
    };
    let (code, word) = match status.health {
        Health::Ok => (0, "OK"),
        Health::Warn => (1, "WARNING"),
        Health::Error => (2, "CRITICAL"),
    };
    let why = match status.reasons.as_slice() {
        [] => format!("servers: {}, stripes: {}", status.servers.len(), status.stripes.total),
        [why] => why.clone(),
        [why, more @ ..] => format!("{why} (and {} more, see okapifs status)", more.len()),
    };
    (code, format!("OKAPIFS {word}: {why}").replace('\n', " "))
}

/// Prints the units that have problems, or all units with `--long`.
fn show_units(units: &[UnitStatus], long: bool) {
    let is_odd = |unit: &&UnitStatus| long || unit.state != UnitState::Up || unit.failures > 0;
    let units: Vec<&UnitStatus> = units.iter().filter(is_odd).collect();
    if units.is_empty() {
        return;
    }
    let mut rows = vec![tables::row(["UNIT OF THIS NODE", "STATE", "START", "PID", "TROUBLE"])];
    rows.extend(units.iter().map(|unit| {
        let (state, trouble) = (unit_state(unit.state).to_owned(), trouble(unit));
        vec![unit.name.clone(), state, unit.start.to_string(), tables::pid(unit.pid), trouble]
    }));
    print::line("");
    print::table(&rows);
}

fn trouble(UnitStatus { state, failures, trouble, .. }: &UnitStatus) -> String {
    match (failures, state) {
        (0, _) => trouble.clone(),
        // The advice in the last failure's reason no longer applies.
        (_, UnitState::Up) => {
            format!("it runs again; failures in 10 minutes: {failures}; earlier: {trouble}")
        }
        _ => format!("failures in 10 minutes: {failures}; {trouble}"),
    }
}

fn show(
    Report { fleet, outlook, unequal, narrowed, snapshots, quotas, .. }: &Report,
    spare: &str,
    long: bool,
) {
    let (status, outlook) = (&fleet.status, outlook.as_ref());
    let health = match status.health {
        Health::Ok => "ok",
        Health::Warn => "warn",
        Health::Error => "ERROR",
    };
    print::line(format_args!(
        "cluster {}  health {health}  level {}",
        status.cluster, status.level
    ));
    for reason in &status.reasons {
        print::line(format_args!("  {reason}"));
    }
    if status.reasons.iter().any(|reason| reason.contains(" MOUNT/")) {
        print::line("  (replace MOUNT with a mountpoint of the whole filesystem)");
    }
    if let Some(rise) = summary::rise(status) {
        print::line(format_args!("  {rise}"));
    }
    let stripes = &status.stripes;
    print::line(format_args!(
        "stripes {}+{}{}: {} in all, {} at risk, {} missing",
        status.width.data,
        status.width.parity,
        narrowed.map(|stored| format!(", stored as {stored}")).unwrap_or_default(),
        stripes.total,
        stripes.at_risk,
        counted(stripes.missing_shards, "shard")
    ));
    print::line(spare);
    fleet.notes.iter().for_each(print::line);
    if let Some(history) = outlook.and_then(summary::history) {
        print::line(history);
    }
    if !snapshots.is_empty() {
        print::line(format_args!(
            "named snapshots keep old files until you delete them: {}",
            listed(snapshots)
        ));
    }
    unequal.iter().for_each(|advice| print::line(&advice.text));
    admin::quotas::advice(quotas).into_iter().for_each(print::line);
    summary::work(status, outlook).iter().for_each(print::line);
    print::line("");
    print::table(&chosen(tables::monitors(status), &MONITORS, long));
    print::line("");
    print::table(&chosen(tables::servers(status), &SERVERS, long));
    if let Some(shared) = summary::shared_host(&fleet.serving()) {
        print::line(format_args!("({shared})"));
    }
    if !status.clients.is_empty() {
        print::line("");
        print::table(&chosen(tables::clients(status), &CLIENTS, long));
    }
}

/// Keeps only these columns, unless `long` is set. The first heading still names the table's
/// subject, as it does in the full table.
fn chosen(rows: Vec<Vec<String>>, columns: &[&str], long: bool) -> Vec<Vec<String>> {
    let Some(heading) = rows.first().filter(|_| !long) else { return rows };
    let places = columns.iter().filter_map(|column| heading.iter().position(|name| name == column));
    let places: Vec<usize> = places.collect();
    let choose = |row: &Vec<String>| places.iter().map(|place| row[*place].clone()).collect();
    let mut chosen: Vec<Vec<String>> = rows.iter().map(choose).collect();
    chosen[0][0].clone_from(&heading[0]);
    chosen
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::ServerState;

    fn status(health: Health, reasons: &[&str]) -> Status {
        let json = serde_json::json!({
            "cluster": "0123456789abcdef0123456789abcdef",
            "health": health,
            "reasons": reasons,
            "width": { "data": 2, "parity": 1 },
            "level": 3,
            "rise": null,
            "monitors": [],
            "servers": [{
                "id": 1_234_567, "name": "server-storage12-3", "address": "192.168.100.112:40002",
                "domain": "storage12", "state": "up", "duty": "drain", "weight": 100, "class": null,
                "shards_left": 123_456, "pid": 1_234_567, "dir": "/var/lib/okapifs/server-storage12-3",
                "used_bytes": 1_u64 << 40, "capacity_bytes": 10_u64 << 40, "trouble": null, "deletes": true,
                "scrub": { "ended": null, "damaged": 0, "damaged_lately": 0, "damaged_days": 0 },
                "program": { "release": "0.5.0", "level": 7 }
            }],
            "clients": [],
            "stripes": { "total": 20, "at_risk": 0, "missing_shards": 0, "unreadable": 0 },
            "rebuild": null,
            "balance": null
        });
        serde_json::from_value(json).expect("a status")
    }

    #[test]
    fn monitoring_systems_get_a_code_and_a_line() {
        let check = |health, reasons: &[&str]| checked(Ok(status(health, reasons)));
        let ok = "OKAPIFS OK: servers: 1, stripes: 20".to_owned();
        assert_eq!(check(Health::Ok, &[]), (0, ok));
        assert_eq!(check(Health::Warn, &["a"]), (1, "OKAPIFS WARNING: a".to_owned()));
        let both = "OKAPIFS CRITICAL: a (and 1 more, see okapifs status)".to_owned();
        assert_eq!(check(Health::Error, &["a", "b"]), (2, both));
        assert_eq!(checked(Err(anyhow!("no\nway"))), (3, "OKAPIFS UNKNOWN: no way".to_owned()));
    }

    #[test]
    fn a_server_that_is_down_shows_no_old_pid_and_does_not_look_empty() {
        let mut status = status(Health::Warn, &[]);
        (status.servers[0].state, status.servers[0].used_bytes) = (ServerState::Down, 0);
        assert_eq!(chosen(tables::servers(&status), &["USED", "PID"], false)[1], ["-", "-"]);
    }

    #[test]
    fn the_default_server_columns_fit_a_terminal() {
        let all = tables::servers(&status(Health::Ok, &[]));
        let rows = chosen(all.clone(), &SERVERS, false);
        let widths = (0..SERVERS.len()).map(|at| rows.iter().map(|row| row[at].len()).max());
        let width: usize = widths.flatten().map(|width| width + 2).sum();
        assert!(rows[0][0] == "SERVER" && rows[0][1..] == SERVERS[1..] && width <= 112, "{width}");
        assert_eq!(chosen(all.clone(), &SERVERS, true), all);
    }
}
