//! `okapifs join`: adds this machine to a cluster.
//!
//! Nothing is written until the cluster has accepted the machine. The file that marks a directory
//! as a server's or a client's is written last, so a directory that a crash left incomplete is
//! never started.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};

use crate::admin::{Admin, block_on, tokens, unexpected};
use crate::config::address::NodeAddress;
use crate::config::node_dir::{NodeDir, make_dir};
use crate::config::{AgentFile, ClientFile, ConfigFile, ServerFile, find};
use crate::crypto::{Invited, Issued, NewKey, Token};
use crate::env::system::rpc::{ConnectError, Connection};
use crate::env::system::{credentials, node};
use crate::node::{create, domains, new_monitor, new_server, systemd};
use crate::text::print;
use crate::types::TokenRole;
use crate::wire;
use crate::wire::metadata::{Refusal, Request, Response};
use crate::wire::trust::{Enrolled, Join, Joined, monitor_name, server_name};

/// How long a connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the cluster may take to answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times it is asked while it has no leader or is just being started, a second apart.
const ATTEMPTS_MAX: usize = 10;

/// Join this machine to a cluster as a node or a client.
///
/// The token, from `okapifs token new` or `okapifs init`, determines the role. A node gets DIR with
/// a storage server, a client configuration and an agent that runs its processes. It also gets a
/// monitor if the cluster has fewer than three and the token allows it. Under systemd the command
/// starts the agent; otherwise it prints how to start it. A client gets only a client
/// configuration.
///
/// Keys are generated on this machine and never leave it.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The address of a monitor.
    #[arg(value_name = "HOST[:PORT]")]
    monitor: String,

    /// The token, or @FILE to read it from a file. Spaces and line breaks in the token are ignored.
    #[arg(required = true)]
    token: Vec<String>,

    /// The directory to set up. It must be empty or not exist yet [default: /var/lib/okapifs for a
    /// node, /etc/okapifs for a client].
    #[arg(long)]
    dir: Option<PathBuf>,

    /// The name to request for this machine [default: the host name].
    #[arg(long)]
    name: Option<String>,

    /// The address at which other machines reach this one. The monitor listens on PORT, the server
    /// on PORT+1 and the agent on PORT+2 [default: the local address of the connection to HOST,
    /// port 7001].
    #[arg(long, value_name = "HOST[:PORT]")]
    listen: Option<String>,

    /// A directory on a data disk [default: DIR]. Repeat the option to get one server per disk. To
    /// add a disk later, use `okapifs server add --disk`.
    #[arg(long = "disk", value_name = "DIR")]
    disks: Vec<PathBuf>,

    /// Never run a monitor on this machine, even to replace one that is lost elsewhere.
    #[arg(long)]
    no_monitor: bool,

    /// Do not start any processes.
    #[arg(long)]
    no_start: bool,
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let token = tokens::read(&arguments.token.join(" "))?;
    let addresses = find::addresses(&arguments.monitor).unwrap_or_default();
    let [monitor] = addresses.as_slice() else {
        bail!("{:?} is not a monitor's HOST[:PORT]", arguments.monitor);
    };
    let dir = match (&arguments.dir, token.role) {
        (Some(dir), _) => NodeDir::new(dir)?,
        (None, TokenRole::Node) => NodeDir::new(Path::new(find::NODE_DIR))?,
        (None, TokenRole::Client) => NodeDir::new(Path::new(find::SYSTEM_CONFIG))?,
    };
    // Whatever stands in the way is found before the token is used up.
    make_dir(dir.root(), 0o755)?;
    create::refuse_unless_empty(dir.root())?;
    let address = match &arguments.listen {
        Some(listen) => NodeAddress::parse(listen)?,
        None => NodeAddress::towards(monitor)?,
    };
    let name = match &arguments.name {
        Some(name) => name.clone(),
        None => node().context("this machine has no name")?.host,
    };
    if token.role == TokenRole::Client && !arguments.disks.is_empty() {
        bail!("this token is for a client, which stores no data: omit --disk");
    }
    for disk in &arguments.disks {
        new_server::refuse_unless_free(disk, &server_name(&name))?;
    }
    new_server::refuse_taken(&dir, &arguments.disks)?;
    let keys = new_keys(token.role, !arguments.no_monitor)?;
    let joined = block_on(ask(monitor, &token, name, &keys))?;
    match token.role {
        TokenRole::Node => {
            let (first, more) = match arguments.disks.split_first() {
                Some((first, more)) => (Some(first), more),
                None => (None, &[][..]),
            };
            write_node(&dir, &joined, &keys, &address, first, !arguments.no_monitor)?;
            say_what_runs(&joined, &address);
            let added = add_disks(&dir, more, &address);
            systemd::start_or_say(dir.root(), !arguments.no_start);
            added?;
        }
        TokenRole::Client => {
            save(dir.root(), &joined, 0, &keys)?;
            ClientFile { monitors: joined.monitors.clone() }.save(dir.root())?;
            print::line(format_args!(
                "joined cluster {} as {}; next: okapifs mount -o config={} {}:/ DIRECTORY (if this client is restricted to a subtree, put its path after the last /)",
                joined.cluster,
                joined.name,
                dir.root().display(),
                joined.monitors.join(","),
            ));
        }
    }
    Ok(())
}

fn new_keys(role: TokenRole, monitor: bool) -> anyhow::Result<Vec<NewKey>> {
    let count = match role {
        TokenRole::Node => 3 + usize::from(monitor),
        TokenRole::Client => 1,
    };
    (0..count).map(|_| NewKey::generate().context("no key can be made")).collect()
}

/// Redeems the token.
async fn ask(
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
        // Asked again with the same keys, it gives the same answer: the token may be used up by now.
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

/// Whether all certificates came; a node may be given none for a monitor.
fn is_complete(joined: &Joined, asked: usize) -> bool {
    let came = joined.certificates.len();
    came == asked || (asked == 4 && came == 3)
}

/// Adds a server for each disk after the first.
fn add_disks(dir: &NodeDir, disks: &[PathBuf], address: &NodeAddress) -> anyhow::Result<()> {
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

/// Makes the directory of a node: agent, server (on that disk, if there is one), client, and a monitor if there is a
/// certificate for one.
fn write_node(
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

fn save(home: &Path, joined: &Joined, number: usize, keys: &[NewKey]) -> anyhow::Result<()> {
    make_dir(&home.join("tls"), 0o700)?;
    let issued = issued(joined, number, keys);
    Ok(credentials::save(&home.join("tls"), &joined.authority, &issued)?)
}

/// The failure domain of a new node: its name, unless the servers of another machine have that.
fn domain(dir: &NodeDir, name: &str) -> String {
    let status =
        block_on(async { Admin::connect(&find::configured(&dir.client())?).await?.status().await });
    match status {
        Ok(status) => domains::free_domain(&status, name),
        Err(error) => {
            log::warn!("cannot check whether another machine is called {name}: {error:#}");
            name.to_owned()
        }
    }
}

fn say_what_runs(joined: &Joined, address: &NodeAddress) {
    let Joined { cluster, name, .. } = joined;
    print::line(format_args!("joined cluster {cluster} as {name}"));
    print::line(format_args!("  server   {}", address.server(1)));
    match has_monitor(joined) {
        true => print::line(format_args!("  monitor  {}", address.monitor())),
        false => print::line("  no monitor: `okapifs monitor add` adds one"),
    }
    print::line(format_args!("  agent    {}", address.agent()));
}
