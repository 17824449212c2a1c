//! Brings members back that still have their keys: the servers on a reinstalled machine's disks,
//! and a whole machine that cannot follow a recovery by itself.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use super::disks::{self, DiskServer, Readmitted};
use super::{join, new_server, stop};
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{ClientFile, ConfigFile, MonitorFile, ServerFile, find};
use okapifs_mount::lender::LentDir;
use okapifs_protocol::crypto::{Credentials, Role, Token};
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::trust::{MemberKind, Readmit};
use okapifs_text::print;
use okapifs_tools::admin::{block_on, unexpected};

/// Asks for a member's new certificate. Returns `None` if it is not, or no longer, a member of the
/// cluster at `monitor`.
fn ask(monitor: &str, token: &Token, member: &Credentials) -> anyhow::Result<Option<Readmitted>> {
    let identity = member.identity();
    let kind = match identity.role {
        Role::Agent => MemberKind::Agent,
        Role::Server => MemberKind::Server,
        Role::Client => MemberKind::Client,
        Role::Monitor => return Ok(None),
    };
    let (secret, name, request) = (token.secret(), identity.name.clone(), member.request()?);
    let request =
        Request::Readmit(Readmit { secret, cluster: identity.cluster, kind, name, request });
    match block_on(join::call(monitor, token, &request))? {
        Response::Readmitted(enrolled, notice) => Ok(Some(Readmitted { enrolled, notice })),
        Response::Refused(Refusal::NotOwner | Refusal::Revoked) => Ok(None),
        Response::Refused(refusal) => Err(refusal.into()),
        _ => Err(unexpected()),
    }
}

/// The disks of a joining machine.
#[derive(Default)]
pub struct Disks {
    /// The servers of this cluster that were found on them.
    pub returning: Vec<(DiskServer, Readmitted)>,
    /// The disks without such a server.
    pub fresh: Vec<PathBuf>,
    /// The directories of this cluster's servers that cannot return. No new server gets their
    /// names.
    pub former: Vec<PathBuf>,
}

/// Asks the cluster about the servers on these disks. Nothing is written, and the token stays
/// valid.
pub fn sort_disks(monitor: &str, token: &Token, given: &[PathBuf]) -> anyhow::Result<Disks> {
    let mut sorted = Disks::default();
    for disk in given {
        let before = sorted.returning.len();
        let found = if disk.is_dir() { disks::servers_on(disk)? } else { Vec::new() };
        // A server that is running belongs to another node on this machine.
        for server in found.into_iter().filter(|server| !server.is_running()) {
            match ask(monitor, token, &server.credentials)
                .with_context(|| server.home.display().to_string())?
            {
                Some(readmitted) => sorted.returning.push((server, readmitted)),
                None if server.credentials.authority() == token.authority => {
                    print::note(format_args!(
                        "{} is left alone, because that server was removed",
                        server.home.display()
                    ));
                    sorted.former.push(server.home);
                }
                None => print::note(format_args!(
                    "{} is left alone, because it is no server of this cluster",
                    server.home.display()
                )),
            }
        }
        sorted.fresh.extend((sorted.returning.len() == before).then(|| disk.clone()));
    }
    disks::refuse_copies(sorted.returning.iter().map(|(server, _)| server))?;
    Ok(sorted)
}

/// Readmits a node or client of the token's cluster that trusts another authority, or that follows
/// another recovery. Returns the machine's name in that case.
pub fn machine(dir: &NodeDir, monitor: &str, token: &Token) -> anyhow::Result<Option<String>> {
    let client = if dir.has_agent() { dir.client() } else { dir.root().to_owned() };
    if !client.join(ClientFile::NAME).exists() {
        return Ok(None);
    }
    let own = find::credentials(&client)?;
    let is_trusted = own.authority() == token.authority;
    if is_trusted && own.recovery().is_none() {
        return Ok(None);
    }
    let readmitted = ask(monitor, token, &own)?;
    let Some(readmitted) = readmitted.filter(|new| !is_trusted || new.notice != own.recovery())
    else {
        return Ok(None);
    };
    let monitors = &readmitted.enrolled.monitors;
    if dir.has_agent() {
        let _lock = dir.lock()?;
        stop::node(dir)?;
        retire_monitors(dir)?;
        for name in new_server::there(dir)? {
            server(&dir.of(&name), monitor, token)?;
        }
        let Some(agent) = ask(monitor, token, &find::credentials(&dir.agent())?)? else {
            bail!(
                "this machine was removed from the cluster: move {} away, and join again",
                dir.root().display()
            );
        };
        agent.save(&dir.agent())?;
    }
    let lent = LentDir::of(&client);
    if lent.file()?.is_some() {
        server(lent.path(), monitor, token)?;
    }
    ClientFile { monitors: monitors.clone() }.save(&client)?;
    // The client comes last, so the command can be repeated if it is interrupted.
    readmitted.save(&client)?;
    Ok(Some(readmitted.enrolled.name))
}

fn server(home: &Path, monitor: &str, token: &Token) -> anyhow::Result<()> {
    let Some(readmitted) = ask(monitor, token, &find::credentials(home)?)? else {
        let home = home.display();
        print::note(format_args!(
            "the server in {home} was removed from the cluster: remove {home}"
        ));
        return Ok(());
    };
    readmitted.save(home)?;
    ServerFile::update(home, |file| file.monitors = readmitted.enrolled.monitors)
}

/// Keeps the node's monitors from starting again. Their directories stay.
pub(super) fn retire_monitors(dir: &NodeDir) -> anyhow::Result<()> {
    for name in dir.live_monitors()? {
        let home = dir.of(&name);
        // A monitor without a readable configuration cannot start anyway.
        if MonitorFile::load(&home).is_ok() {
            MonitorFile::update(&home, |file| file.removed = true)?;
        }
    }
    Ok(())
}
