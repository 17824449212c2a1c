//! How the cluster is, in sentences: `okapifs status` and the pages for a browser say the same ones.

use std::collections::BTreeSet;

use crate::cli::text::{print, when};
use crate::env::clock::local;
use crate::wire::admin::{BalanceStatus, Outlook, RebuildStatus, Status, counted, listed};
use crate::wire::lending::Away;

/// What can be lost now, in a line. Without an outlook the counts of stripes have to do.
pub(crate) fn spare(status: &Status, outlook: Option<&Outlook>) -> String {
    let domains: BTreeSet<&str> =
        status.servers.iter().map(|server| server.domain.as_str()).collect();
    let (all, what) = match domains.len() {
        all if all == status.servers.len() => (all, "server"),
        all => (all, "machine"),
    };
    let known = if status.stripes.at_risk == 0 { status.width.parity } else { 0 };
    let spare = outlook.map_or(known, |outlook| outlook.domains_to_spare);
    match (outlook.map_or(&[][..], |outlook| &outlook.unsure), spare) {
        ([], 0) => format!("no {what} may be lost now, or data would be gone with it"),
        ([], spare) => format!("any {spare} of {all} {what}s may be lost"),
        (unsure, _) => format!("what may be lost is not known yet: {} to report", have(unsure)),
    }
}

fn have(names: &[String]) -> String {
    format!("{} {} yet", listed(names), if names.len() == 1 { "has" } else { "have" })
}

/// How far back files can be had as they were, and what that takes.
pub(crate) fn history(outlook: &Outlook) -> Option<String> {
    let since = outlook.volumes.iter().filter_map(|volume| volume.history_since).min()?;
    let kept = outlook.volumes.iter().map(|volume| volume.kept_bytes).sum();
    let since = local(when::after_epoch(since));
    Some(format!("history back to {since}, {} of old files", print::bytes(kept)))
}

/// Who keeps the level from rising.
pub(crate) fn rise(status: &Status) -> Option<String> {
    let rise = status.rise.as_ref()?;
    Some(format!("level {} waits for an upgrade of: {}", rise.to, rise.waits_for.join(", ")))
}

/// What goes on by itself, a line each.
pub(crate) fn work(status: &Status, outlook: Option<&Outlook>) -> Vec<String> {
    let mut lines: Vec<String> =
        outlook.iter().flat_map(|outlook| &outlook.away).map(away).collect();
    if !lines.is_empty() && status.stripes.unreadable > 0 {
        let stripes = counted(status.stripes.unreadable, "stripe");
        lines.push(format!("{stripes} cannot be read until more of them are back"));
    }
    if !lines.is_empty()
        && outlook.is_some_and(|all| all.volumes.iter().any(|one| !one.takes_writes))
    {
        lines.push("writes to their volumes wait until more of them are back".to_owned());
    }
    lines.extend(status.rebuild.iter().map(rebuilding).chain(status.balance.iter().map(balancing)));
    lines
}

/// For how long a lent server has been away, and is waited for.
pub(crate) fn away(Away { name, since, until }: &Away) -> String {
    let so_long = when::after_epoch(*since).elapsed().unwrap_or_default().as_secs();
    let until =
        until.map(|until| format!("; rebuilt elsewhere from {}", local(when::after_epoch(until))));
    format!("{name} has been away for {}{}", print::seconds(so_long), until.unwrap_or_default())
}

/// How far rebuilding is, in a line.
fn rebuilding(rebuild: &RebuildStatus) -> String {
    let RebuildStatus { shards_left, shards_done, bytes_per_second, seconds_left, .. } = rebuild;
    let pace = pace(*bytes_per_second, *seconds_left);
    format!("rebuilding: {shards_left} shards to go, {shards_done} done, {pace}")
}

/// How far evening out is, in a line.
fn balancing(balance: &BalanceStatus) -> String {
    let (left, done) = (print::bytes(balance.bytes_left), print::bytes(balance.bytes_done));
    let pace = pace(balance.bytes_per_second, balance.seconds_left);
    format!("moving data to emptier servers: {left} to go, {done} done, {pace}")
}

fn pace(bytes_per_second: u64, seconds_left: Option<u64>) -> String {
    let rest = seconds_left.map(|left| format!(", {} left", print::seconds(left)));
    format!("{}/s{}", print::bytes(bytes_per_second), rest.unwrap_or_default())
}

/// That servers of different domains run on this very machine, so that one power cut takes both.
pub(crate) fn shared_host(status: &Status) -> Option<&'static str> {
    let mut local: Vec<&str> = status
        .servers
        .iter()
        .filter(|server| server.pid.is_some())
        .map(|server| server.domain.as_str())
        .collect();
    local.sort_unstable();
    local.dedup();
    (local.len() > 1)
        .then_some("some of these failure domains are on one machine, and fail with it")
}
