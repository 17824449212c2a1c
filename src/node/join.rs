//! Redeems a join token, and writes the directory of the new node or client.
//!
//! Nothing is written until the cluster has accepted the machine. The file that marks a directory
//! as a server's or a client's is written last, so a directory that a crash left incomplete is
//! never started.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};

use super::{domains, new_monitor, new_server};
use crate::admin::{Admin, block_on, unexpected};
use crate::config::address::NodeAddress;
use crate::config::node_dir::{NodeDir, make_dir};
use crate::config::{AgentFile, ClientFile, ConfigFile, ServerFile};
use crate::crypto::{Invited, Issued, NewKey, Token};
use crate::env::system::credentials;
use crate::env::system::rpc::{ConnectError, Connection};
use crate::text::print;
use crate::types::TokenRole;
use crate::wire;
use crate::wire::metadata::{Refusal, Request, Response};
use crate::wire::trust::{Enrolled, Join, Joined, monitor_name, server_name};

/// The timeout for connecting to the monitor.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of attempts, a second apart, while the cluster is starting or has no leader.
const ATTEMPTS_MAX: usize = 10;

pub(crate) fn new_keys(role: TokenRole, monitor: bool) -> anyhow::Result<Vec<NewKey>> {
    let count = match role {
        TokenRole::Node => 3 + usize::from(monitor),
        TokenRole::Client => 1,
    };
    (0..count).map(|_| NewKey::generate().context("no key can be made")).collect()
}

/// Redeems the token.
pub(crate) async fn ask(
    monitor: &str,
    token: &Token,
    name: String,
    keys: &[NewKey],
) -> anyhow::Result<Joined> {
    let requests: Result<_, _> = keys.iter().map(NewKey::request).collect();
    let join = Join { secret: token.secret(), name, requests: requests? };
    let request = wire::encode(&Request::Join(join));
    let invited = Invited::by(token.authority);
    for attempt in 1.. {
        let connection = match Connection::open_invited(monitor, &invited, CONNECT_TIMEOUT).await {
            Ok(connection) => connection,
            Err(ConnectError::OtherCluster { address }) => bail!(
                "the token is for a different cluster than {address}: check the address, or create a token there"
            ),
            Err(error) if error.may_pass() && attempt < ATTEMPTS_MAX => {
                tokio::time::sleep(Duration::from_secs(1)).await;
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        let called = connection.call(request.clone(), Vec::new(), ANSWER_TIMEOUT).await;
        // A retry with the same keys gets the same reply, even if the first attempt used up the
        // token.
        if called.is_err() && attempt < ATTEMPTS_MAX {
            tokio::time::sleep(Duration::from_secs(1)).await;
            continue;
        }
        let (answer, _) = called.context("the monitor does not answer")?;
        match wire::decode(&answer).context("the monitor sent an invalid response")? {
            Response::Joined(joined) if is_complete(&joined, keys.len()) => return Ok(joined),
            Response::Refused(Refusal::NoLeader) if attempt < ATTEMPTS_MAX => {
                tokio::time::sleep(Duration::from_secs(1)).await;
            }
            Response::Refused(refusal) => return Err(refusal.into()),
            _ => break,
        }
    }
    Err(unexpected())
}

/// Returns true if all certificates were issued. A node's monitor certificate is optional.
fn is_complete(joined: &Joined, asked: usize) -> bool {
    let came = joined.certificates.len();
    came == asked || (asked == 4 && came == 3)
}

/// Adds a server for each disk after the first.
pub(crate) fn add_disks(
    dir: &NodeDir,
    disks: &[PathBuf],
    address: &NodeAddress,
) -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for (disk, number) in disks.iter().zip(2..) {
        let listen = address.server(number);
        match new_server::add(dir, Some(disk), Some(&listen)) {
            Ok(_) => print::line(format_args!("  server   {listen}, on {}", disk.display())),
            Err(error) => {
                let (root, disk) = (dir.root().display(), disk.display());
                failed.push(format!("{error:#}; next: okapifs server add {root} --disk {disk}"));
            }
        }
    }
    match failed.as_slice() {
        [] => Ok(()),
        _ => bail!(
            "this machine has joined, but some of its disks were not added: {}",
            failed.join("; ")
        ),
    }
}

/// Creates a node's directory with an agent, a server (on `disk`, if given), a client, and a
/// monitor if a certificate was issued for one.
pub(crate) fn write_node(
    dir: &NodeDir,
    joined: &Joined,
    keys: &[NewKey],
    address: &NodeAddress,
    disk: Option<&PathBuf>,
    spare: bool,
) -> anyhow::Result<()> {
    save(&dir.agent(), joined, 0, keys)?;
    let server = dir.of(&server_name(&joined.name));
    if let Some(disk) = disk {
        new_server::put_on_disk(&server, disk)?;
    }
    save(&server, joined, 1, keys)?;
    save(&dir.client(), joined, 2, keys)?;
    ClientFile { monitors: joined.monitors.clone() }.save(&dir.client())?;
    let domain = domain(dir, &joined.name);
    ServerFile::new(joined.cluster, address.server(1), domain, joined.monitors.clone())
        .save(&server)?;
    AgentFile { listen: address.agent(), spare, metrics: None, gui: true }.save(&dir.agent())?;
    if !has_monitor(joined) {
        return Ok(());
    }
    let enrolled = Enrolled {
        name: monitor_name(&joined.name),
        authority: joined.authority.clone(),
        certificate: joined.certificates[3].clone(),
        monitors: joined.monitors.clone(),
    };
    new_monitor::write(dir, &enrolled, &issued(joined, 3, keys), address.monitor())
}

fn has_monitor(joined: &Joined) -> bool {
    joined.certificates.len() > 3
}

fn issued(joined: &Joined, number: usize, keys: &[NewKey]) -> Issued {
    Issued { cert_pem: joined.certificates[number].clone(), key_pem: keys[number].key_pem() }
}

pub(crate) fn save(
    home: &Path,
    joined: &Joined,
    number: usize,
    keys: &[NewKey],
) -> anyhow::Result<()> {
    make_dir(&home.join("tls"), 0o700)?;
    let issued = issued(joined, number, keys);
    Ok(credentials::save(&home.join("tls"), &joined.authority, &issued)?)
}

/// Returns the failure domain of a new node: its name, with a number appended if another machine's
/// servers use that name.
fn domain(dir: &NodeDir, name: &str) -> String {
    let status = block_on(async { Admin::of_node(dir).await?.status().await });
    match status {
        Ok(status) => domains::free_domain(&status, name),
        Err(error) => {
            log::warn!("cannot check whether another machine is called {name}: {error:#}");
            name.to_owned()
        }
    }
}

pub(crate) fn say_what_runs(joined: &Joined, address: &NodeAddress) {
    let Joined { cluster, name, .. } = joined;
    print::line(format_args!("joined cluster {cluster} as {name}"));
    print::line(format_args!("  server   {}", address.server(1)));
    match has_monitor(joined) {
        true => print::line(format_args!("  monitor  {}", address.monitor())),
        false => print::line("  no monitor: `okapifs monitor add` adds one"),
    }
    print::line(format_args!("  agent    {}", address.agent()));
}
