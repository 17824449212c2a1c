//! The online consistency check of metadata and shards.
//!
//! There are three passes, and the cluster stays in use during them. First the monitors check their
//! own records: references, link counts and extent maps. Next each server compares the files on its
//! disk with its index. Then the command scans all stripes in batches and queries each server for
//! the shards that it should have. With `--data`, the server also reads every block of those
//! shards. Each suspected problem is checked again before it is reported, so a stripe that is
//! deleted during the scan causes no false alarm.
//!
//! A shard that could not be checked is not known to be lost, and the verdicts keep the two apart.
//! An unreachable server affects millions of stripes in the same way. The first of them are listed,
//! and the rest are only counted, unless they are unreadable or have another problem too.

mod faults;
pub mod lost;
mod servers;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use indicatif::ProgressBar;
use serde_json::{Value, json};

use self::faults::{Fault, Readability, Wrong, healed, readability, still_wrong, wrong_shards};
use self::servers::Servers;
use super::{Admin, summary, unexpected};
use okapifs_config::find;
use okapifs_protocol::types::{Ino, ServerId, StripeId, StripeRecord};
use okapifs_protocol::wire::admin::{Request, Response, counted};
use okapifs_protocol::wire::holders::Holders;
use okapifs_protocol::wire::shards::{NAME_PARTS, Verdict};
use okapifs_text::path::quoted;
use okapifs_text::print;

/// The number of stripes per batch: the most that the leader returns ...
const PORTION_STRIPES: u32 = 1024;
/// ... and with `--data`, the most that a server reads in one call.
const DEEP_PORTION_STRIPES: u32 = 64;
/// How many stripes are listed whose only problem is an unreachable server.
const UNREACHABLE_LISTED_MAX: u64 = 100;
/// How often the command asks whether the scans have ended.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The most problems that the JSON lists.
const JSON_PROBLEMS_MAX: usize = 1000;

/// Prints a line of the report.
type Say = fn(fmt::Arguments<'_>);

/// A running check.
pub struct Check {
    admin: Admin,
    servers: Servers,
    deep: bool,
    say: Say,
    records: u64,
    stripes: u64,
    problems: u64,
    /// The first problems, as JSON.
    listed: Vec<Value>,
    /// The number of problems that are only shards without a verdict.
    unchecked: u64,
    /// The number of listed stripes whose only problem is an unreachable server.
    unreachable_listed: u64,
    /// The number of shards on each unreachable server that were only counted.
    unlisted: BTreeMap<ServerId, u64>,
    /// The stripes that are lost, or will be unless a server returns.
    unreadable: Vec<StripeId>,
}

/// Waits until no server is scanning its disk. Until then, a server cannot tell a missing shard
/// from one that it has yet to find.
async fn wait_for_scans(admin: &Admin) -> anyhow::Result<()> {
    let (line, mut has_waited) = (print::Status::default(), false);
    while let Some(scan) = summary::scans(&admin.status().await?).next() {
        if !std::mem::replace(&mut has_waited, true) {
            print::note("the check begins when all servers have scanned their disks");
        }
        line.show(scan);
        tokio::time::sleep(SCAN_INTERVAL).await;
    }
    Ok(())
}

impl Check {
    pub async fn begin(cluster: &find::Cluster, deep: bool) -> anyhow::Result<Self> {
        let admin = Admin::connect(cluster).await?;
        wait_for_scans(&admin).await?;
        let mut servers = Servers::of(&admin, cluster.credentials.clone(), deep).await?;
        servers.connect_all(&admin).await?;
        Ok(Self {
            admin,
            servers,
            deep,
            say: |text| print::line(text),
            records: 0,
            stripes: 0,
            problems: 0,
            listed: Vec::new(),
            unchecked: 0,
            unreachable_listed: 0,
            unlisted: BTreeMap::new(),
            unreadable: Vec::new(),
        })
    }

    /// Keeps standard output free for the JSON.
    pub fn report_on_stderr(&mut self) {
        self.say = |text| print::note(text);
    }

    /// Checks the monitors' own records.
    pub async fn records(&mut self) -> anyhow::Result<()> {
        let (mut cursor, mut status) = (Some(Vec::new()), print::Status::default());
        while let Some(at) = cursor {
            let answer = self.admin.ask(&Request::Check { cursor: at }).await?;
            let Response::Checked { records, problems, cursor: next } = answer else {
                return Err(unexpected());
            };
            self.records += records;
            if !problems.is_empty() {
                // This clears the progress line, which the problems would overwrite.
                status = print::Status::default();
            }
            for problem in problems {
                self.problem(&problem, json!({}));
            }
            status.show(format_args!("checked {}", counted(self.records, "record")));
            cursor = next;
        }
        Ok(())
    }

    /// Makes the servers notice removed files. One that is unreachable does that when it returns.
    pub async fn disks(&mut self) -> anyhow::Result<()> {
        let bar = print::progress(NAME_PARTS.into(), "listing the servers' disks");
        self.servers.compare_names(&self.admin, || bar.inc(1)).await?;
        bar.finish_and_clear();
        Ok(())
    }

    /// Checks the shards of all stripes.
    pub async fn stripes(&mut self) -> anyhow::Result<()> {
        let total = self.admin.status().await?.stripes.total;
        let bar = print::progress(total, "stripes");
        let limit = if self.deep { DEEP_PORTION_STRIPES } else { PORTION_STRIPES };
        let mut after = StripeId(0);
        loop {
            let (portion, end) = self.portion(after, limit).await?;
            if let Some((last, _)) = portion.last() {
                after = last.id;
            }
            self.stripes += portion.len() as u64;
            self.check_portion(&portion, &bar).await?;
            bar.inc(portion.len() as u64);
            if end {
                bar.finish_and_clear();
                self.tell_unlisted();
                self.tell_failed_listings();
                return Ok(());
            }
        }
    }

    /// Prints how to give up the unreadable stripes, if there are any. Returns their
    /// [holders](lost::holders).
    pub async fn advise(&self) -> anyhow::Result<Holders> {
        if self.unreadable.is_empty() {
            return Ok(Holders::default());
        }
        let holders = lost::holders(&self.admin, &self.unreadable).await?;
        lost::advise(&self.admin, self.unreadable.len(), &holders, self.say).await?;
        Ok(holders)
    }

    async fn portion(
        &self,
        after: StripeId,
        limit: u32,
    ) -> anyhow::Result<(Vec<(StripeRecord, Vec<Ino>)>, bool)> {
        match self.admin.ask(&Request::Stripes { after, limit }).await? {
            Response::Stripes { stripes, end } => Ok((stripes, end)),
            _ => Err(unexpected()),
        }
    }

    async fn check_portion(
        &mut self,
        portion: &[(StripeRecord, Vec<Ino>)],
        bar: &ProgressBar,
    ) -> anyhow::Result<()> {
        let verdicts =
            self.servers.verdicts(&self.admin, portion.iter().map(|(stripe, _)| stripe)).await?;
        if verdicts.values().any(|verdict| *verdict == Verdict::Unknown) {
            // A server may have restarted. Its shards are checked again below.
            wait_for_scans(&self.admin).await?;
        }
        let mut suspects = Vec::new();
        for (stripe, files) in portion {
            let seen = wrong_shards(stripe, &verdicts);
            if !seen.is_empty() && !self.count_if_unlisted(stripe, &seen) {
                suspects.push((stripe, files, seen));
            }
        }
        let stripes = Vec::from_iter(suspects.iter().map(|(stripe, ..)| *stripe));
        let mut confirmed = self.look_again(&stripes, portion.len() as u32).await?;
        let mut faulty = Vec::new();
        for (stripe, files, seen) in suspects {
            let (stripe, wrong) =
                confirmed.remove(&stripe.id).unwrap_or_else(|| (stripe.clone(), healed(seen)));
            if !wrong.is_empty() && !self.count_if_unlisted(&stripe, &wrong) {
                self.unreachable_listed += u64::from(only_lacks_servers(&stripe, &wrong));
                faulty.push((stripe, files, wrong));
            }
        }
        let files = BTreeSet::from_iter(faulty.iter().flat_map(|(_, files, _)| *files).copied());
        let paths = self.admin.paths(files).await?;
        let name = |ino: &Ino| match paths.get(ino) {
            Some(path) => quoted(&Path::new("/").join(OsStr::from_bytes(path))),
            None => format!("inode {ino} (deleted)"),
        };
        for (stripe, files, wrong) in faulty {
            let names = Vec::from_iter(files.iter().map(name));
            bar.suspend(|| self.tell(&stripe, &wrong, (files, &names.join(", "))));
        }
        Ok(())
    }

    /// Only counts these shards and returns true, if enough stripes like this one were listed.
    fn count_if_unlisted(&mut self, stripe: &StripeRecord, wrong: &[Wrong]) -> bool {
        let is_unlisted =
            self.unreachable_listed >= UNREACHABLE_LISTED_MAX && only_lacks_servers(stripe, wrong);
        if is_unlisted {
            wrong.iter().for_each(|one| *self.unlisted.entry(one.server).or_default() += 1);
        }
        is_unlisted
    }

    /// Checks some stripes of a portion again, and omits the shards that have since been deleted,
    /// moved or repaired. `limit` is the size of the portion.
    async fn look_again(
        &mut self,
        stripes: &[&StripeRecord],
        limit: u32,
    ) -> anyhow::Result<BTreeMap<StripeId, (StripeRecord, Vec<Wrong>)>> {
        // A shard is at fault only if the records had it there both before and after its verdict.
        let verdicts = self.servers.verdicts(&self.admin, stripes.iter().copied()).await?;
        let earlier = BTreeMap::from_iter(stripes.iter().map(|stripe| (stripe.id, *stripe)));
        let (mut confirmed, mut next) = (BTreeMap::new(), earlier.keys().next());
        while let Some(id) = next {
            let (portion, end) = self.portion(StripeId(id.0 - 1), limit).await?;
            let last = portion.last().filter(|_| !end);
            next = last
                .and_then(|(last, _)| earlier.range(StripeId(last.id.0 + 1)..).next())
                .map(|(id, _)| id);
            confirmed.extend(portion.into_iter().filter_map(|(now, _)| {
                let wrong = still_wrong(earlier.get(&now.id)?, &now, &verdicts);
                (!wrong.is_empty()).then_some((now.id, (now, wrong)))
            }));
        }
        Ok(confirmed)
    }

    fn tell(&mut self, stripe: &StripeRecord, wrong: &[Wrong], (files, names): (&[Ino], &str)) {
        for one in wrong {
            let server = self.servers.name(one.server);
            let text = format!(
                "stripe {}, shard {} on {server}: {}; files: {names}",
                stripe.id, one.index, one.fault
            );
            let server = self.servers.short_name(one.server);
            let place = json!({ "stripe": stripe.id, "shard": one.index, "server": server, "files": files });
            self.problem(&text, place);
            self.unchecked += u64::from(one.fault.is_unchecked());
        }
        let (id, spare) = (stripe.id, stripe.width.parity);
        match readability(wrong, spare) {
            Readability::Readable => return,
            Readability::Unknown => (self.say)(format_args!(
                "  stripe {id} depends on shards that were not checked: bring their servers back, and check again. It is lost only if they are"
            )),
            Readability::Lost { bad } => (self.say)(format_args!(
                "  stripe {id} CANNOT BE READ as a whole: it has {} at the same block and can spare {spare}",
                counted(bad as u64, "bad shard")
            )),
        }
        self.unreadable.push(id);
    }

    fn tell_unlisted(&mut self) {
        for (server, shards) in &self.unlisted {
            self.problems += shards;
            self.unchecked += shards;
            (self.say)(format_args!(
                "{} on {} could not be checked, because the server does not answer: follow the advice of `okapifs status`, and check again. Parity covers them",
                counted(*shards, "more shard"),
                self.servers.name(*server)
            ));
        }
    }

    fn tell_failed_listings(&mut self) {
        for server in self.servers.failed_to_list.clone() {
            let name = self.servers.name(server);
            let text = format!("{name} cannot list its shards: see the server's log");
            self.problem(&text, json!({ "server": self.servers.short_name(server) }));
        }
    }

    /// Reports a problem. `object` has the JSON fields that say where it is.
    fn problem(&mut self, text: &str, mut object: Value) {
        self.problems += 1;
        (self.say)(format_args!("{text}"));
        if self.listed.len() < JSON_PROBLEMS_MAX {
            object["text"] = text.into();
            self.listed.push(object);
        }
    }

    /// Returns the result in the JSON format that `docs/reference/json.md` describes.
    pub fn json(&self, holders: &Holders) -> Value {
        json!({
            "ok": self.problems == 0,
            "records": self.records,
            "stripes": self.stripes,
            "problems": self.listed,
            "omitted": self.problems - self.listed.len() as u64,
            "unchecked_shards": self.unchecked,
            "unreadable": self.unreadable.len(),
            "files_unreadable": holders.files,
        })
    }

    pub fn conclude(&self) -> ExitCode {
        let unchecked = counted(self.unchecked, "shard");
        let what = match (self.deep, self.unchecked) {
            (true, 0) => "every block read".to_owned(),
            (true, _) => format!("{unchecked} not checked"),
            (false, 0) => "blocks not read, see --data".to_owned(),
            (false, _) => format!("{unchecked} not checked; blocks not read, see --data"),
        };
        (self.say)(format_args!(
            "checked {} and {} ({what}): {}",
            counted(self.records, "record"),
            counted(self.stripes, "stripe"),
            match self.problems {
                0 => "all is right".to_owned(),
                1 => "1 problem".to_owned(),
                many => format!("{many} problems"),
            }
        ));
        match self.problems {
            0 => ExitCode::SUCCESS,
            _ => ExitCode::FAILURE,
        }
    }
}

/// Returns true if all bad shards are on unreachable servers, and parity makes up for them.
fn only_lacks_servers(stripe: &StripeRecord, wrong: &[Wrong]) -> bool {
    wrong.len() <= usize::from(stripe.width.parity)
        && wrong.iter().all(|one| one.fault == Fault::NoAnswer)
}
