//! Reads and sets the quotas of users and groups, for the commands and the web UI.

use std::cmp::Reverse;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};
use serde_json::{Value, json};

use super::{Admin, payload};
use crate::owners;
use okapifs_config::{find, xattr};
use okapifs_protocol::types::level::OWNER_QUOTA_LEVEL;
use okapifs_protocol::types::{ClientPolicy, Ino, VolumeId};
use okapifs_protocol::wire::quotas::{
    Account, Amount, OWN_ATTRIBUTE, POLICY_ATTRIBUTE, Quota, QuotaChange, Request, Response, Row,
};
use okapifs_protocol::wire::{admin, decode};
use okapifs_text::print;

/// `okapifs status` names the accounts that have used this much of a limit.
const NEARLY_FULL_PERCENT: u64 = 90;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the accounts in the volume that contains `dir`, and in the volumes below `dir`. Their IDs
/// are the cluster's. `level` is the cluster's too.
pub async fn list(admin: &Admin, level: u32, dir: Ino) -> anyhow::Result<Vec<Row>> {
    let mut rows: Vec<Row> = Vec::new();
    if level < OWNER_QUOTA_LEVEL {
        return Ok(rows);
    }
    loop {
        let after = rows.last().map(|row| (row.volume, row.account));
        let page = payload!(ask(admin, Request::List { dir, after }).await?, Response::Rows)?;
        if page.is_empty() {
            return Ok(rows);
        }
        rows.extend(page);
    }
}

/// Changes the quota of an account with a cluster ID, and waits until the limits apply. `progress`
/// gets the percentage of the volume's files that are counted.
pub async fn set(
    admin: &Admin,
    (directory, account): (Ino, Account),
    change: QuotaChange,
    progress: impl Fn(u8),
) -> anyhow::Result<()> {
    ensure!(
        admin.status().await?.level >= OWNER_QUOTA_LEVEL,
        "quotas for users and groups need compatibility level 7: upgrade the machines that `okapifs status` names, and remove any `hold_level`"
    );
    admin.have_done(&admin::Request::Quotas(Request::Set { directory, account, change })).await?;
    loop {
        let answer = ask(admin, Request::Progress(VolumeId::of(directory))).await;
        let answer = answer.context("the quota is set, and applies once the files are counted")?;
        let Some(percent) = payload!(answer, Response::Counted)? else { return Ok(()) };
        progress(percent);
        tokio::time::sleep(PROGRESS_INTERVAL).await;
    }
}

async fn ask(admin: &Admin, request: Request) -> anyhow::Result<Response> {
    payload!(admin.ask(&admin::Request::Quotas(request)).await?, admin::Response::Quotas)
}

/// Returns the policy whose ID map the mount of this directory applies.
pub fn policy_at(dir: &Path) -> anyhow::Result<ClientPolicy> {
    Ok(decode(&attribute(dir, POLICY_ATTRIBUTE)?)?)
}

fn attribute(dir: &Path, name: &str) -> anyhow::Result<Vec<u8>> {
    xattr::get(dir, name)?.with_context(|| {
        format!("the mount of {} runs an older okapifs: run `okapifs upgrade`", dir.display())
    })
}

/// Returns the quotas at and below a directory, with the IDs that its mount shows. A user without
/// keys gets only their own and their groups'.
pub fn at(dir: &Path, chosen: Option<&str>) -> anyhow::Result<Vec<Row>> {
    let (ino, policy) = (find::directory_of(dir)?, policy_at(dir)?);
    let mut rows: Vec<Row> = match find::cluster_of(dir, chosen) {
        Err(_) if !rustix::process::geteuid().is_root() => decode(&attribute(dir, OWN_ATTRIBUTE)?)?,
        cluster => super::run(&cluster?, async |admin| {
            list(admin, admin.status().await?.level, ino).await
        })?,
    };
    // Most users have a group of their own, whose row would only repeat theirs.
    rows.retain(|row| matches!(row.account, Account::User(_)) || row.quota != Quota::default());
    rows.iter_mut().for_each(|row| row.account = row.account.to_local(&policy));
    rows.sort_by(|one, other| (&one.path, one.account).cmp(&(&other.path, other.account)));
    Ok(rows)
}

/// Returns the used percentage of the tighter limit, if the account has a limit and is counted.
pub fn percent(row: &Row) -> Option<u64> {
    let Amount { bytes, files } = row.used?;
    let of = |used: u64, most| Some(used.saturating_mul(100) / limit(most)?);
    of(bytes, row.limit.bytes).max(of(files, row.limit.files))
}

/// Keeps the accounts that have a limit, and sorts the fullest first.
pub fn fullest(mut rows: Vec<Row>) -> Vec<Row> {
    rows.retain(|row| percent(row).is_some());
    rows.sort_by_key(|row| Reverse(percent(row)));
    rows
}

pub(super) async fn nearly_full(admin: &Admin, level: u32) -> anyhow::Result<Vec<Row>> {
    let mut rows = fullest(list(admin, level, Ino::ROOT).await?);
    rows.retain(|row| percent(row) >= Some(NEARLY_FULL_PERCENT));
    Ok(rows)
}

/// Converts a figure of [`Row::limit`].
pub fn limit(most: u64) -> Option<u64> {
    (most != u64::MAX).then_some(most)
}

/// Returns the JSON form that docs/reference/json.md describes, without `name`.
pub(super) fn json(row: &Row) -> Value {
    let (kind, id) = match row.account {
        Account::EachUser => ("each-user", None),
        Account::User(id) => ("user", Some(id)),
        Account::Group(id) => ("group", Some(id)),
    };
    json!({
        "volume": row.path,
        "kind": kind,
        "id": id,
        "used_bytes": row.used.map(|used| used.bytes),
        "used_files": row.used.map(|used| used.files),
        "quota_bytes": limit(row.limit.bytes),
        "quota_files": limit(row.limit.files),
    })
}

/// Like [`json`], with the name, for a row from [`at`].
pub fn named_json(row: &Row) -> Value {
    let mut json = json(row);
    json["name"] = json!(owners::name(row.account));
    json
}

pub fn table(rows: &[Row]) -> Vec<Vec<String>> {
    let heading = ["VOLUME", "QUOTA OF", "USED", "QUOTA", "FILES", "MAX FILES", "FULL"];
    let line = |row: &Row| {
        let or =
            |cell: Option<String>, otherwise: &str| cell.unwrap_or_else(|| otherwise.to_owned());
        vec![
            row.path.clone(),
            owners::described(row.account),
            or(row.used.map(|used| print::bytes(used.bytes)), "-"),
            or(limit(row.limit.bytes).map(print::bytes), "none"),
            or(row.used.map(|used| used.files.to_string()), "-"),
            or(limit(row.limit.files).map(|most| most.to_string()), "none"),
            or(percent(row).map(|percent| format!("{percent} %")), "-"),
        ]
    };
    std::iter::once(heading.map(str::to_owned).to_vec()).chain(rows.iter().map(line)).collect()
}

/// Returns the advice of `okapifs status` about these nearly full accounts, if there are any.
pub fn advice(rows: &[Row]) -> Option<String> {
    const NAMED_MAX: usize = 5;
    let named = |row: &Row| Some(format!("{} in {} ({} %)", row.account, row.path, percent(row)?));
    let mut names = Vec::from_iter(rows.iter().take(NAMED_MAX).filter_map(named));
    names.extend((rows.len() > NAMED_MAX).then(|| format!("{} more", rows.len() - NAMED_MAX)));
    (!names.is_empty()).then(|| {
        format!("nearly full quotas: {}; `okapifs quota` lists all", admin::listed(&names))
    })
}
