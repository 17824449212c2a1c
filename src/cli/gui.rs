//! `okapifs gui`: prints a login link for the web UI, and runs the process that serves it.

use std::path::PathBuf;

use anyhow::{Context, bail};

use okapifs_agent as agent;
use okapifs_agent::daemon::{Daemon, asked_to_end};
use okapifs_config::find;
use okapifs_config::node_dir::{GUI, NodeDir};
use okapifs_gui::machine::ThisMachine;
use okapifs_gui::{Server, links};
use okapifs_runtime::task;
use okapifs_text::print;

/// Print a login link for the web UI.
///
/// The web UI shows files, their history and the cluster's health. The link works once, for ten
/// minutes, and only for you. For root, the link comes from the UI process that the agent runs. For
/// other users, this command serves the UI with their own permissions until Ctrl-C.
///
/// To connect from another machine, forward the port in the link: ssh -L 7080:127.0.0.1:7080 HOST
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Select the cluster by a path inside one of its mounts.
    path: Option<PathBuf>,

    /// Run as the web UI unit of the node in this directory.
    #[arg(long, hide = true, value_name = "DIR")]
    node: Option<PathBuf>,

    #[command(flatten)]
    daemon: Daemon,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let ended = task::block_on(&runtime, async {
        match &arguments.node {
            Some(dir) => serve_node(&NodeDir::new(dir)?, arguments).await,
            None => print_link(this_machine(arguments, cluster)?).await,
        }
    });
    // Some of the runtime's threads may be blocked on a hung mount.
    runtime.shutdown_background();
    ended
}

fn this_machine(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<ThisMachine> {
    let path = arguments.path.as_deref();
    let real =
        |path| std::fs::canonicalize(path).with_context(|| format!("{path:?} does not exist"));
    let chosen = path.map(real).transpose()?;
    match find::cluster_at(path, cluster) {
        Ok(cluster) => Ok(ThisMachine::new(Some(cluster.config_dir), chosen)),
        Err(error) if rustix::process::geteuid().is_root() => Err(error),
        Err(error) => {
            let machine = ThisMachine::new(None, chosen);
            if machine.mounts().is_empty() {
                bail!("nothing is mounted here, and {error:#}");
            }
            Ok(machine)
        }
    }
}

async fn print_link(machine: ThisMachine) -> anyhow::Result<()> {
    if let Some(node) = machine.node().filter(|node| node.process(GUI).is_some()) {
        print::line(links::get(&node).await?);
        return Ok(());
    }
    let server = bind(machine).await?;
    print::line(server.links()(links::login_user()));
    print::note("Open that link in a browser. Ctrl-C stops the web UI.");
    serve(server).await
}

async fn serve_node(dir: &NodeDir, arguments: &Arguments) -> anyhow::Result<()> {
    let server = bind(ThisMachine::new(Some(dir.client()), None)).await?;
    let _answering = agent::answer(&dir.run())?;
    let _metrics = agent::metrics::serve(&dir.run(), GUI.to_owned(), |_| {});
    let _giving = links::give(dir, server.links())?;
    arguments.daemon.announce(server.address());
    serve(server).await?;
    arguments.daemon.retract()
}

async fn bind(machine: ThisMachine) -> anyhow::Result<Server> {
    Server::bind(machine).await.context("cannot listen on 127.0.0.1: run `ip link set lo up`")
}

async fn serve(server: Server) -> anyhow::Result<()> {
    tokio::select! {
        ended = server.run() => Ok(ended?),
        asked = asked_to_end() => asked,
    }
}
