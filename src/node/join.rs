//! Redeems a join token, and writes the directory of the new node or client.
//!
//! Nothing is written until the cluster has accepted the machine. The file that marks a directory
//! as a server's or a client's is written last, so a directory that a crash left incomplete is
//! never started.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};

use super::new_server::Kind;
use super::rejoin::Disks;
use super::{fast_server, moved_disks, new_monitor, new_server};
use okapifs_config::address::NodeAddress;
use okapifs_config::node_dir::{NodeDir, make_private_dir};
use okapifs_config::{AgentFile, ClientFile, ConfigFile, ServerFile};
use okapifs_protocol::crypto::{Invited, Issued, NewKey, Token};
use okapifs_protocol::types::TokenRole;
use okapifs_protocol::wire;
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::trust::{Enrolled, Join, Joined, monitor_name, server_name};
use okapifs_runtime::net::credentials;
use okapifs_runtime::net::rpc::{ConnectError, Connection};
use okapifs_text::print;
use okapifs_tools::admin::fleet::Fleet;
use okapifs_tools::admin::{Admin, block_on, unexpected};

/// The timeout for connecting to the monitor.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum number of attempts, a second apart, while the cluster is starting or has no leader.
const ATTEMPTS_MAX: usize = 10;

pub fn new_keys(role: TokenRole, monitor: bool) -> anyhow::Result<Vec<NewKey>> {
    let count = match role {
        TokenRole::Node => 3 + usize::from(monitor),
        TokenRole::Client => 1,
    };
    (0..count).map(|_| NewKey::generate().context("no key can be made")).collect()
}

/// Redeems the token.
pub async fn ask(
    monitor: &str,
    token: &Token,
    name: String,
    keys: &[NewKey],
) -> anyhow::Result<Joined> {
    let requests: Result<_, _> = keys.iter().map(NewKey::request).collect();
    let join = Join { secret: token.secret(), name, requests: requests? };
    match call(monitor, token, &Request::Join(join)).await? {
        Response::Joined(joined) if is_complete(&joined, keys.len()) => Ok(joined),
        Response::Refused(refusal) => Err(refusal.into()),
        _ => Err(unexpected()),
    }
}

/// Sends a request as a guest that knows the cluster by its token.
pub(super) async fn call(
    monitor: &str,
    token: &Token,
    request: &Request,
) -> anyhow::Result<Response> {
    let request = wire::encode(request);
    let mut attempts = 1..ATTEMPTS_MAX;
    loop {
        let is_last = attempts.next().is_none();
        let connection = connect(monitor, token).await?;
        // A retry with the same keys gets the same reply, even if the first attempt used up the
        // token.
        match connection.call(request.clone(), Vec::new(), ANSWER_TIMEOUT).await {
            Ok((answer, _)) => {
                match wire::decode(&answer).context("the monitor sent an invalid response")? {
                    Response::Refused(Refusal::NoLeader) if !is_last => {}
                    response => return Ok(response),
                }
            }
            Err(error) if is_last => return Err(error).context("the monitor does not answer"),
            Err(_) => {}
        }
        connection.close();
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Connects to a monitor of the token's cluster as a guest. This does not use the token up.
pub async fn connect(monitor: &str, token: &Token) -> anyhow::Result<Connection> {
    let invited = Invited::by(token.authority);
    let mut attempts = 1..ATTEMPTS_MAX;
    loop {
        let is_last = attempts.next().is_none();
        match Connection::open_invited(monitor, &invited, CONNECT_TIMEOUT).await {
            Ok(connection) => return Ok(connection),
            Err(ConnectError::OtherCluster { address }) => bail!(
                "the token is for a different cluster than {address}: check the address, or create a token there"
            ),
            Err(error) if is_last || !error.may_pass() => return Err(error.into()),
            Err(_) => {}
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}

/// Adds a fast server in the node directory.
pub fn add_fast(dir: &NodeDir, listen: &str) -> anyhow::Result<()> {
    let (name, _) = new_server::add(dir, None, Some(listen), Kind::Fast).with_context(|| {
        format!(
            "this machine has joined, but has no fast server; next: okapifs server add --fast {}",
            dir.root().display()
        )
    })?;
    print::line(format_args!("  server   {listen}, fast"));
    fast_server::warn_of_boot_disk(dir, &name);
    Ok(())
}

/// Returns true if all certificates were issued. A node's monitor certificate is optional.
fn is_complete(joined: &Joined, asked: usize) -> bool {
    let came = joined.certificates.len();
    came == asked || (asked == 4 && came == 3)
}

/// Adds a server for each of these disks. The first gets the address of server number `first`.
pub fn add_disks(
    dir: &NodeDir,
    disks: &[PathBuf],
    (address, first): (&NodeAddress, u32),
) -> anyhow::Result<()> {
    let mut failed = Vec::new();
    for (disk, number) in disks.iter().zip(first..) {
        let listen = address.server(number);
        match new_server::add(dir, Some(disk), Some(&listen), Kind::Main) {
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

/// Creates a node's directory with an agent, a client, and a monitor if a certificate was issued
/// for one. It gets the returning servers, or else a new one, on the first disk if there is one.
pub fn write_node(
    dir: &NodeDir,
    joined: &Joined,
    keys: &[NewKey],
    address: &NodeAddress,
    disks: &Disks,
    spare: bool,
) -> anyhow::Result<()> {
    save(&dir.agent(), joined, 0, keys)?;
    save(&dir.client(), joined, 2, keys)?;
    ClientFile { monitors: joined.monitors.clone() }.save(&dir.client())?;
    // The token is used up, so the node must be completed even if the monitors stop answering.
    if let Err(error) = choose_domain_of_returning(dir, disks) {
        print::note(format_args!(
            "{error:#}. Check in `okapifs server list` that this machine has its own failure domain"
        ));
    }
    for ((server, readmitted), number) in disks.returning.iter().zip(1..) {
        readmitted.save(&server.home)?;
        let record =
            async { moved_disks::record_machine(&Admin::of_node(dir).await?, server).await };
        if let Err(error) = block_on(record) {
            print::note(format_args!(
                "{error:#}. Do not remove the old machine of {} until `okapifs machine list` shows that server here",
                server.name()
            ));
        }
        server.attach(dir, address.server(number), joined.monitors.clone())?;
    }
    if disks.returning.is_empty() {
        let server = dir.of(&server_name(&joined.name));
        if let Some(disk) = disks.fresh.first() {
            new_server::put_on_disk(&server, disk)?;
        }
        save(&server, joined, 1, keys)?;
        let domain = domain(dir, &joined.name);
        ServerFile::new(joined.cluster, address.server(1), domain, joined.monitors.clone())
            .save(&server)?;
    }
    AgentFile { spare, ..AgentFile::new(address.agent()) }.save(&dir.agent())?;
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

/// Sets the failure domain of the first returning server. The others join it when they are attached.
fn choose_domain_of_returning(dir: &NodeDir, disks: &Disks) -> anyhow::Result<()> {
    let Some((first, _)) = disks.returning.first() else { return Ok(()) };
    let fleet = block_on(async { Fleet::of(&Admin::of_node(dir).await?).await })?;
    let moving = Vec::from_iter(disks.returning.iter().map(|(server, _)| server.name()));
    let domain = moved_disks::domain_after_move(&fleet, first, &moving)?;
    ServerFile::update(&first.home, |file| file.domain = domain)
}

fn has_monitor(joined: &Joined) -> bool {
    joined.certificates.len() > 3
}

fn issued(joined: &Joined, number: usize, keys: &[NewKey]) -> Issued {
    Issued { cert_pem: joined.certificates[number].clone(), key_pem: keys[number].key_pem() }
}

pub fn save(home: &Path, joined: &Joined, number: usize, keys: &[NewKey]) -> anyhow::Result<()> {
    make_private_dir(&home.join("tls"))?;
    let issued = issued(joined, number, keys);
    Ok(credentials::save(&home.join("tls"), &joined.authority, &issued)?)
}

/// Returns the failure domain of a new node: its name, with a number appended if another machine's
/// servers use that name.
fn domain(dir: &NodeDir, name: &str) -> String {
    match block_on(async { Fleet::of(&Admin::of_node(dir).await?).await }) {
        Ok(fleet) => new_server::free_domain(&fleet, name),
        Err(error) => {
            log::warn!("cannot check whether another machine is called {name}: {error:#}");
            name.to_owned()
        }
    }
}

pub fn say_what_runs(joined: &Joined, address: &NodeAddress, disks: &Disks) {
    let Joined { cluster, name, .. } = joined;
    print::line(format_args!("joined cluster {cluster} as {name}"));
    for ((server, _), number) in disks.returning.iter().zip(1..) {
        let (listen, home) = (address.server(number), server.home.display());
        print::line(format_args!("  server   {listen}, with its data in {home}"));
    }
    if disks.returning.is_empty() {
        print::line(format_args!("  server   {}", address.server(1)));
    }
    match has_monitor(joined) {
        true => print::line(format_args!("  monitor  {}", address.monitor())),
        false => print::line("  no monitor: `okapifs monitor add` adds one"),
    }
    print::line(format_args!("  agent    {}", address.agent()));
}
