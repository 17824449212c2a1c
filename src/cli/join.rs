//! `okapifs join`: adds this machine to a cluster.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use okapifs_config::address::{NodeAddress, resolve};
use okapifs_config::node_dir::{NodeDir, make_dir};
use okapifs_config::reachability::require_reachable_by;
use okapifs_config::{ClientFile, ConfigFile, find, turn};
use okapifs_node::join::{
    add_disks, add_fast, ask, connect, new_keys, save, say_what_runs, write_node,
};
use okapifs_node::listen_checks::{self, IfUnavailable};
use okapifs_node::{create, fast_server, new_server, rejoin, systemd};
use okapifs_protocol::crypto::Token;
use okapifs_protocol::types::TokenRole;
use okapifs_protocol::wire::trust::server_name;
use okapifs_runtime::system::node;
use okapifs_text::print;
use okapifs_tools::admin::{block_on, tokens};

/// Join this machine to a cluster as a node or a client.
///
/// The token, from `okapifs token new` or `okapifs init`, determines the role. A node gets DIR with
/// a storage server, a client configuration and an agent that runs its processes. It also gets a
/// monitor if the cluster has fewer than three and the token allows it. Under systemd the command
/// starts the agent; otherwise it prints how to start it. A client gets only a client
/// configuration.
///
/// Disks from a reinstalled or dead machine keep their data: give them with --disk.
/// After `okapifs recover` has made a new certificate authority, run the command on every other
/// machine, with its old DIR.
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

    /// Also add a fast server in DIR, which should be on an SSD (see `okapifs server add`).
    #[arg(long, requires = "disks")]
    fast: bool,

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
    if let Some(name) = rejoin::machine(&dir, monitor, &token)? {
        print::line(format_args!(
            "{name} has joined the recovered cluster again; next: unmount and mount what this machine had mounted"
        ));
        if dir.has_agent() {
            systemd::start_or_say(dir.root(), !arguments.no_start);
        }
        return Ok(());
    }
    // Run all checks before the token is used up.
    make_dir(dir.root(), 0o755)?;
    let _turn = turn::take(dir.root())?;
    create::refuse_unless_empty(dir.root())?;
    resolve(monitor)?;
    let name = match &arguments.name {
        Some(name) => name.clone(),
        None => node().context("this machine has no name")?.host,
    };
    if token.role == TokenRole::Client && !arguments.disks.is_empty() {
        bail!("this token is for a client, which stores no data: omit --disk");
    }
    let disks = rejoin::sort_disks(monitor, &token, &arguments.disks)?;
    for disk in &disks.fresh {
        let server = server_name(&name);
        if !disks.former.iter().any(|home| home.ends_with(&server)) {
            new_server::refuse_unless_free(disk, &server)?;
        }
    }
    new_server::refuse_taken(&dir, &arguments.disks)?;
    let keys = new_keys(token.role, !arguments.no_monitor)?;
    match token.role {
        TokenRole::Node => {
            let address = listen_address(arguments, monitor, &token, &disks)?;
            let joined = block_on(ask(monitor, &token, name, &keys))?;
            write_node(&dir, &joined, &keys, &address, &disks, !arguments.no_monitor)?;
            say_what_runs(&joined, &address, &disks);
            let more =
                disks.fresh.get(usize::from(disks.returning.is_empty())..).unwrap_or_default();
            let next = u32::try_from(disks.returning.len().max(1) + 1)?;
            let added = add_disks(&dir, more, (&address, next));
            let listen = address.server(next + u32::try_from(more.len())?);
            let added = added.and(if arguments.fast { add_fast(&dir, &listen) } else { Ok(()) });
            fast_server::suggest(&dir);
            systemd::start_or_say(dir.root(), !arguments.no_start);
            added?;
        }
        TokenRole::Client => {
            if arguments.listen.is_some() {
                print::note("warning: --listen is ignored, because this token is for a client");
            }
            let joined = block_on(ask(monitor, &token, name, &keys))?;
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

/// Returns the new node's address, after checking that the cluster can reach it there.
fn listen_address(
    arguments: &Arguments,
    monitor: &str,
    token: &Token,
    disks: &rejoin::Disks,
) -> anyhow::Result<NodeAddress> {
    let answering = block_on(async { Ok(connect(monitor, token).await?.address().to_string()) })?;
    let address = match &arguments.listen {
        // Even with --no-start, because a mistyped host would cost the token.
        Some(listen) => listen_checks::node(listen, IfUnavailable::Refuse)?,
        None => NodeAddress::towards(&answering)?,
    };
    require_reachable_by(&address.agent(), &[answering])?;
    let servers = (disks.returning.len() + disks.fresh.len()).max(1) + usize::from(arguments.fast);
    let policy = if arguments.no_start { IfUnavailable::Warn } else { IfUnavailable::Refuse };
    listen_checks::ports(&address, u32::try_from(servers)?, !arguments.no_monitor, policy)?;
    Ok(address)
}
