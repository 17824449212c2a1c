//! `okapifs init`: creates the directories and certificates of a new cluster.
//!
//! This command creates the certificate authority. The first monitor finds the authority in its
//! directory when it starts, and stores it, encrypted, in the monitors' replicated state. `DIR/ca`
//! is the backup in case all monitors are lost.

use std::path::PathBuf;

use anyhow::Context;

use okapifs_config::address::NodeAddress;
use okapifs_config::node_dir::{NodeDir, make_dir, server_name};
use okapifs_config::{ConfigFile, MonitorFile, ServerFile, find, turn};
use okapifs_node::listen_checks::{self, IfUnavailable};
use okapifs_node::{create, fast_server, new_server, systemd};
use okapifs_protocol::crypto::Token;
use okapifs_protocol::types::{Timestamp, TokenRole, Width, limits};
use okapifs_runtime as env;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_text::print;
use okapifs_tools::admin::tokens;

/// Create a new cluster with this machine as its first node.
///
/// The node gets a monitor, a storage server and an agent that runs them. Under systemd the command
/// starts the agent; otherwise it prints how to start it. It also prints a join command to run on
/// the next machine, with a token that is valid for one day. Use `okapifs token new` for further
/// machines.
///
/// Move DIR/ca to a safe place off this machine. Anyone who has it can add members to the cluster,
/// and it is the only copy outside the monitors.
///
/// To create and mount a single-machine cluster, use `okapifs up`.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The node's directory. It must be empty or not exist yet.
    #[arg(default_value = find::NODE_DIR)]
    dir: PathBuf,

    /// The address at which other machines reach this one. The monitor listens on PORT, the server
    /// on PORT+1 and the agent on PORT+2 [default: this machine's network address, port 7001].
    #[arg(long, value_name = "HOST[:PORT]")]
    listen: Option<String>,

    /// Number of storage servers, all in DIR. Additional servers use the ports after the agent's.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=1000))]
    servers: u32,

    /// A directory on a data disk. Repeat the option to get one server per disk. To add a disk
    /// later, use `okapifs server add --disk`.
    #[arg(long = "disk", value_name = "DIR", conflicts_with = "servers")]
    disks: Vec<PathBuf>,

    /// Also add a fast server in DIR, which should be on an SSD (see `okapifs server add`).
    #[arg(long, requires = "disks")]
    fast: bool,

    /// Do not start any processes.
    #[arg(long)]
    no_start: bool,

    #[command(flatten)]
    shape: Shape,
}

/// The erasure coding layout of a cluster's stripes.
#[derive(clap::Args, Clone, Copy, Debug)]
pub(super) struct Shape {
    /// Data shards per stripe.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u8).range(1..=i64::from(limits::DATA_SHARDS_MAX)))]
    data: u8,

    /// Parity shards per stripe: the number of servers that can fail without data loss.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(0..=i64::from(limits::PARITY_SHARDS_MAX)))]
    parity: u8,
}

impl From<Shape> for Width {
    fn from(shape: Shape) -> Self {
        Self { data: shape.data, parity: shape.parity }
    }
}

pub(super) fn run(arguments: &Arguments) -> anyhow::Result<()> {
    let dir = NodeDir::new(&arguments.dir)?;
    let is_needed_now = arguments.listen.is_some() && !arguments.no_start;
    let policy = if is_needed_now { IfUnavailable::Refuse } else { IfUnavailable::Warn };
    let address = match &arguments.listen {
        Some(listen) => listen_checks::node(listen, policy)?,
        None => NodeAddress::here(),
    };
    // Run all checks before anything is created.
    let on_disks = || arguments.disks.iter().zip((1..).map(server_name));
    for (disk, name) in on_disks() {
        new_server::refuse_unless_free(disk, &name)?;
    }
    new_server::refuse_taken(&dir, &arguments.disks)?;
    make_dir(dir.root(), 0o755)?;
    let _turn = turn::take(dir.root())?;
    create::refuse_unless_empty(dir.root())?;
    let servers = match arguments.disks.len() {
        0 => arguments.servers,
        disks => u32::try_from(disks).context("too many disks")? + u32::from(arguments.fast),
    };
    listen_checks::ports(&address, servers, true, policy)?;
    let host = env::system::node().context("this machine has no name")?.host;
    let now = SystemClock::new().now();
    let expires = Timestamp { seconds: now.seconds + i64::try_from(tokens::FIRST_TOKEN_S)?, ..now };
    let begun = create::begin(&dir, arguments.shape.into(), &address.monitor())?;
    let token = Token::new(TokenRole::Node, expires, begun.authority.fingerprint()?);
    create::add_agent(&dir, &address.agent())?;
    MonitorFile::update(&dir.of(create::FIRST_MONITOR), |file| file.agent = Some(address.agent()))?;
    for (disk, name) in on_disks() {
        new_server::put_on_disk(&dir.of(&name), disk)?;
    }
    // The disks of one machine fail together, so they share a failure domain.
    create::add_servers(&dir, servers, |_| host.clone(), |number| address.server(number))?;
    if arguments.fast {
        let (name, home) = (server_name(servers), dir.of(&server_name(servers)));
        ServerFile::update(&home, |file| file.fast = true)?;
        fast_server::warn_of_boot_disk(&dir, &name);
    }
    fast_server::suggest(&dir);
    let cluster = begun.found(&dir, Some((token.hash(), tokens::node_grant(), expires)))?;
    print::line(format_args!(
        "made cluster {} in {}: monitor, {} server{}, agent",
        cluster.cluster,
        dir.root().display(),
        servers,
        if servers == 1 { "" } else { "s" },
    ));
    systemd::start_or_say(dir.root(), !arguments.no_start);
    if arguments.shape.parity > 0 {
        print::line(
            "writes wait until a second machine can keep a copy (for a cluster on one machine, use okapifs up)",
        );
    }
    print::line(format_args!(
        "one more machine, within a day: okapifs join {} {token}",
        address.monitor()
    ));
    if address.is_loopback() {
        print::line(format_args!(
            "no other machine can reach {}, a loopback address: before other machines join, run `okapifs down`, and set this machine's address on your network as docs/monitors.md shows under \"Changing a machine's IP address\"",
            address.monitor()
        ));
    }
    print::line(format_args!(
        "move {} to a safe place: it is the backup of the key that issues this cluster's certificates",
        dir.ca().display()
    ));
    Ok(())
}
