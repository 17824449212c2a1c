//! The online consistency check of metadata and shards.
//!
//! There are two passes, and the cluster stays in use during both. First the monitors check their
//! own records: references, link counts and extent maps. Then the command scans all stripes in
//! batches and queries each server for the shards that it should have. With `--data`, the server
//! also reads every block of those shards. Each suspected problem is checked again before it is
//! reported, so a stripe that is deleted during the scan causes no false alarm.
//!
//! An unreachable server affects millions of stripes in the same way. The first of them are listed,
//! and the rest are only counted, unless they are unreadable or have another problem too.

use std::collections::{BTreeMap, HashMap};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::Context;
use futures::future::join_all;
use indicatif::ProgressBar;

use super::extents::server_text;
use super::{Admin, payload, summary, unexpected};
use crate::config::find;
use crate::crypto::Role;
use crate::env::system::rpc::Connection;
use crate::text::print;
use crate::types::{
    Ino, PlacementMap, ServerId, ShardHash, ShardIndex, StripeId, StripeRecord, TICKET_LIFE,
};
use crate::wire::admin::{Request, Response, counted};
use crate::wire::shards::{self, ShardId, Verdict};
use crate::wire::{self};

/// The number of stripes per batch: the most that the leader returns ...
const PORTION_STRIPES: u32 = 1024;
/// ... and with `--data`, the most that a server reads in one call.
const DEEP_PORTION_STRIPES: u32 = 64;
/// How many stripes are listed whose only problem is an unreachable server.
const UNREACHABLE_LISTED_MAX: u64 = 100;
/// How long a server may take to verify a batch.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(120);
/// The timeout for connecting to a server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How often the command asks whether the scans have ended.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);

/// A running check.
pub(crate) struct Check {
    admin: Admin,
    placement: PlacementMap,
    /// The connection to each server. Unreachable servers have no entry.
    servers: HashMap<ServerId, Connection>,
    /// When the tickets were last sent to the servers.
    admitted: Option<Instant>,
    deep: bool,
    records: u64,
    stripes: u64,
    problems: u64,
    /// The number of listed stripes whose only problem is an unreachable server.
    unreachable_listed: u64,
    /// The number of shards on each unreachable server that were only counted.
    unlisted: BTreeMap<ServerId, u64>,
}

/// A shard that does not match its stripe's record.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Wrong {
    index: usize,
    server: ServerId,
    what: String,
    /// True if the disk returned different data than was written.
    is_damaged: bool,
    /// True if the server gave no verdict.
    is_unanswered: bool,
}

/// Waits until no server is scanning its disk. Until then, a server cannot tell a missing shard from
/// one that it has yet to find.
async fn wait_for_scans(admin: &Admin) -> anyhow::Result<()> {
    let (line, mut has_waited) = (print::Status::new(), false);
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
    pub(crate) async fn begin(cluster: &find::Cluster, deep: bool) -> anyhow::Result<Self> {
        let admin = Admin::connect(cluster).await?;
        wait_for_scans(&admin).await?;
        let placement = admin.placement().await?;
        let opening = placement.servers.iter().map(|server| async {
            let opened = Connection::open(
                &server.address,
                &cluster.credentials,
                Role::Server,
                admin.incarnation(),
                CONNECT_TIMEOUT,
            );
            (server.id, opened.await)
        });
        let mut servers = HashMap::new();
        for (id, opened) in join_all(opening).await {
            match opened {
                Ok((connection, _)) => {
                    servers.insert(id, connection);
                }
                Err(error) => print::note(format_args!(
                    "{} cannot be reached: {error}",
                    server_text(&placement, id)
                )),
            }
        }
        Ok(Self {
            admin,
            placement,
            servers,
            admitted: None,
            deep,
            records: 0,
            stripes: 0,
            problems: 0,
            unreachable_listed: 0,
            unlisted: BTreeMap::new(),
        })
    }

    /// Sends the servers the tickets that let this command read, and renews them before they
    /// expire.
    async fn be_admitted(&mut self) -> anyhow::Result<()> {
        if self.admitted.is_some_and(|at| at.elapsed() < TICKET_LIFE / 3) {
            return Ok(());
        }
        let tickets = self.admin.tickets().await?;
        let showing = self.servers.iter().map(|(server, connection)| {
            let theirs = tickets.iter().filter(|signed| signed.ticket.server == *server);
            let admit = shards::Request::Admit(theirs.copied().collect());
            async move { (*server, ask(connection, &admit, CONNECT_TIMEOUT).await) }
        });
        for (server, answer) in join_all(showing).await {
            if let Err(error) = answer {
                log::warn!("server {server} refused read access: {error:#}");
            }
        }
        self.admitted = Some(Instant::now());
        Ok(())
    }

    /// Checks the monitors' own records.
    pub(crate) async fn records(&mut self) -> anyhow::Result<()> {
        let (mut cursor, mut status) = (Some(Vec::new()), print::Status::new());
        while let Some(at) = cursor {
            let answer = self.admin.ask(&Request::Check { cursor: at }).await?;
            let Response::Checked { records, problems, cursor: next } = answer else {
                return Err(unexpected());
            };
            self.records += records;
            if !problems.is_empty() {
                // This clears the progress line, which the problems would overwrite.
                status = print::Status::new();
            }
            for problem in problems {
                self.problem(problem);
            }
            status.show(format_args!("checked {}", counted(self.records, "record")));
            cursor = next;
        }
        Ok(())
    }

    /// Checks the shards of all stripes.
    pub(crate) async fn stripes(&mut self) -> anyhow::Result<()> {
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
            self.be_admitted().await?;
            self.check_portion(&portion, &bar).await?;
            bar.inc(portion.len() as u64);
            if end {
                bar.finish_and_clear();
                self.tell_unlisted();
                return Ok(());
            }
        }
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
        let verdicts = self.verdicts(portion.iter().map(|(stripe, _)| stripe)).await?;
        for (stripe, files) in portion {
            let seen = wrong_shards(stripe, &verdicts);
            if seen.is_empty() {
                continue;
            }
            if self.unreachable_listed >= UNREACHABLE_LISTED_MAX
                && self.only_lacks_servers(stripe, &seen)
            {
                seen.iter().for_each(|one| *self.unlisted.entry(one.server).or_default() += 1);
                continue;
            }
            let silent =
                Vec::from_iter(seen.iter().filter(|one| one.is_unanswered).map(|one| one.server));
            let (stripe, wrong) = match self.look_again(stripe.id).await? {
                Some(still) => still,
                None => (stripe.clone(), healed(seen)),
            };
            if wrong.is_empty() {
                continue;
            }
            // A server that hangs would otherwise cost a timeout for each of its stripes.
            let failed_before = |one: &&Wrong| silent.contains(&one.server);
            for one in wrong.iter().filter(|one| one.is_unanswered).filter(failed_before) {
                self.servers.remove(&one.server);
            }
            self.unreachable_listed += u64::from(self.only_lacks_servers(&stripe, &wrong));
            let names = self.names(files).await?;
            bar.suspend(|| self.tell(&stripe, &wrong, &names));
        }
        Ok(())
    }

    /// Returns true if all bad shards are on unreachable servers, and parity makes up for them.
    fn only_lacks_servers(&self, stripe: &StripeRecord, wrong: &[Wrong]) -> bool {
        let is_unreachable =
            |one: &Wrong| one.is_unanswered && !self.servers.contains_key(&one.server);
        wrong.len() <= usize::from(stripe.width.parity) && wrong.iter().all(is_unreachable)
    }

    /// Checks a stripe again. Returns `None` if it has since been deleted or repaired.
    async fn look_again(&self, id: StripeId) -> anyhow::Result<Option<(StripeRecord, Vec<Wrong>)>> {
        let (portion, _) = self.portion(StripeId(id.0 - 1), 1).await?;
        let Some((stripe, _)) = portion.into_iter().find(|(stripe, _)| stripe.id == id) else {
            return Ok(None);
        };
        let verdicts = self.verdicts([&stripe].into_iter()).await?;
        let wrong = wrong_shards(&stripe, &verdicts);
        Ok((!wrong.is_empty()).then_some((stripe, wrong)))
    }

    /// Queries all servers in parallel for their shards of these stripes. The shards of a server
    /// that does not reply get no verdict.
    async fn verdicts<'a>(
        &self,
        stripes: impl Iterator<Item = &'a StripeRecord>,
    ) -> anyhow::Result<HashMap<(ServerId, ShardId), Verdict>> {
        let mut wanted: BTreeMap<ServerId, Vec<ShardId>> = BTreeMap::new();
        for stripe in stripes {
            for (index, place) in (0u8..).zip(&stripe.shards) {
                wanted
                    .entry(place.server)
                    .or_default()
                    .push(ShardId { stripe: stripe.id, index: ShardIndex(index) });
            }
        }
        let asking = wanted.into_iter().map(|(server, shards)| async move {
            let verdicts = match self.servers.get(&server) {
                Some(connection) => verify(connection, &shards, self.deep).await,
                None => Ok(Vec::new()),
            };
            (server, shards, verdicts)
        });
        let mut all = HashMap::new();
        for (server, shards, verdicts) in join_all(asking).await {
            match verdicts {
                Ok(verdicts) => {
                    let named = shards.into_iter().map(|shard| (server, shard));
                    all.extend(named.zip(verdicts));
                }
                Err(error) => log::warn!("server {server} does not answer: {error:#}"),
            }
        }
        Ok(all)
    }

    async fn names(&self, files: &[Ino]) -> anyhow::Result<String> {
        let paths =
            payload!(self.admin.ask(&Request::Paths(files.to_vec())).await?, Response::Paths)?;
        let name = |(ino, path): (&Ino, Option<Vec<u8>>)| match path {
            Some(path) => format!("/{}", String::from_utf8_lossy(&path).trim_start_matches('/')),
            None => format!("inode {ino} (deleted)"),
        };
        let names: Vec<String> = files.iter().zip(paths).map(name).collect();
        Ok(names.join(", "))
    }

    fn tell(&mut self, stripe: &StripeRecord, wrong: &[Wrong], names: &str) {
        for one in wrong {
            let server = server_text(&self.placement, one.server);
            self.problem(format!(
                "stripe {}, shard {} on {server}: {}; files: {names}",
                stripe.id, one.index, one.what
            ));
        }
        let lost = wrong.len();
        let spare = usize::from(stripe.width.parity);
        if lost > spare {
            print::line(format_args!(
                "  stripe {} CANNOT BE READ as a whole: it has {} and can spare {spare}",
                stripe.id,
                counted(lost as u64, "bad shard")
            ));
        }
    }

    fn tell_unlisted(&mut self) {
        for (server, shards) in &self.unlisted {
            self.problems += shards;
            print::line(format_args!(
                "{} on {} could not be checked, because the server does not answer: start it, and check again. Their stripes are readable",
                counted(*shards, "more shard"),
                server_text(&self.placement, *server)
            ));
        }
    }

    fn problem(&mut self, text: String) {
        self.problems += 1;
        print::line(text);
    }

    pub(crate) fn conclude(&self) -> ExitCode {
        let what = match self.deep {
            true => "every block read",
            false => "blocks not read, see --data",
        };
        print::line(format_args!(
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

/// Returns a server's verdicts, in the order of `shards`.
async fn verify(
    connection: &Connection,
    shards: &[ShardId],
    deep: bool,
) -> anyhow::Result<Vec<Verdict>> {
    let request = shards::Request::Verify { shards: shards.to_vec(), deep };
    payload!(ask(connection, &request, VERIFY_TIMEOUT).await?, shards::Response::Verdicts)
}

async fn ask(
    connection: &Connection,
    request: &shards::Request,
    timeout: Duration,
) -> anyhow::Result<shards::Response> {
    let (answer, _) = connection.call(wire::encode(request), Vec::new(), timeout).await?;
    match wire::decode(&answer).context("the server sent an invalid response")? {
        shards::Response::Refused(refusal) => Err(refusal.into()),
        answer => Ok(answer),
    }
}

/// Returns the shards whose verdicts do not match the stripe's record.
fn wrong_shards(
    stripe: &StripeRecord,
    verdicts: &HashMap<(ServerId, ShardId), Verdict>,
) -> Vec<Wrong> {
    let places = stripe.shards.iter().enumerate();
    places
        .filter_map(|(index, place)| {
            let shard = ShardId { stripe: stripe.id, index: ShardIndex(u8::try_from(index).ok()?) };
            let verdict = verdicts.get(&(place.server, shard));
            let what = wrong(verdict, place.hash)?;
            let is_damaged = matches!(verdict, Some(Verdict::Damaged { .. }));
            let is_unanswered = verdict.is_none();
            Some(Wrong { index, server: place.server, what, is_damaged, is_unanswered })
        })
        .collect()
}

/// Selects the problems that are worth reporting although the second check no longer found them.
/// Damage counts even after its repair, because it points to a failing disk.
fn healed(seen: Vec<Wrong>) -> Vec<Wrong> {
    let damaged = seen.into_iter().filter(|wrong| wrong.is_damaged);
    damaged
        .map(|wrong| Wrong { what: format!("{}, since repaired", wrong.what), ..wrong })
        .collect()
}

fn wrong(verdict: Option<&Verdict>, expected: ShardHash) -> Option<String> {
    match verdict {
        Some(Verdict::Present { hash }) if *hash == expected => None,
        Some(Verdict::Present { .. }) => Some("the stored content differs".to_owned()),
        Some(Verdict::Missing) => Some("missing".to_owned()),
        Some(Verdict::Unknown) => Some("not readable now: see the server's log".to_owned()),
        Some(Verdict::Damaged { blocks }) if blocks.is_empty() => Some("damaged header".to_owned()),
        Some(Verdict::Damaged { blocks }) => Some(format!("damaged blocks {blocks:?}")),
        None => Some("the server does not answer".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{Codec, ShardPlace, Width};

    #[test]
    fn what_is_missing_damaged_or_other_is_found() {
        let hash = ShardHash([7; 16]);
        let place = |server| ShardPlace { server: ServerId(server), hash };
        let stripe = StripeRecord {
            id: StripeId(9),
            width: Width { data: 2, parity: 2 },
            codec: Codec::ReedSolomon,
            length: 1,
            shards: (1..=4).map(place).collect(),
        };
        let verdict = |index: u8, verdict| {
            let shard = ShardId { stripe: StripeId(9), index: ShardIndex(index) };
            ((ServerId(u64::from(index) + 1), shard), verdict)
        };
        let verdicts = HashMap::from([
            verdict(0, Verdict::Present { hash }),
            verdict(1, Verdict::Present { hash: ShardHash([8; 16]) }),
            verdict(2, Verdict::Damaged { blocks: vec![3] }),
        ]);
        let wrong = wrong_shards(&stripe, &verdicts);
        let told: Vec<(usize, &str)> = wrong.iter().map(|one| (one.index, &*one.what)).collect();
        assert_eq!(
            told,
            [
                (1, "the stored content differs"),
                (2, "damaged blocks [3]"),
                (3, "the server does not answer"),
            ]
        );
    }
}
