//! `okapifs csi`: the two processes of the Kubernetes driver.

use std::path::PathBuf;

/// Serve volumes to Kubernetes.
///
/// The pods in deploy/kubernetes.yaml run these commands. See docs/kubernetes.md.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// Join this node to the cluster, and mount volumes for its pods.
    Node {
        /// The node's name in Kubernetes.
        #[arg(long)]
        name: String,

        /// The directory with the files `address` and `token`.
        #[arg(long, value_name = "DIR", default_value = "/secret")]
        secret: PathBuf,

        /// The kubelet's directory on the node.
        #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet")]
        kubelet_dir: PathBuf,

        /// Listen on this port of 127.0.0.1 while the kubelet has the driver registered.
        #[arg(long, value_name = "PORT")]
        ready_port: Option<u16>,

        /// Options for the mount that all pods share; see `okapifs mount --help`.
        #[arg(short, value_name = "OPTIONS")]
        options: Vec<String>,
    },
    /// Provision, expand and delete the volumes of claims.
    Controller,
}

#[cfg(feature = "kubernetes")]
pub(super) fn run(command: &Command) -> anyhow::Result<()> {
    use okapifs_containers::{csi, kubernetes};
    match command {
        Command::Node { name, secret, kubelet_dir, ready_port, options } => {
            csi::run(name, secret, kubelet_dir, *ready_port, options)
        }
        Command::Controller => kubernetes::run(),
    }
}

#[cfg(not(feature = "kubernetes"))]
pub(super) fn run(_: &Command) -> anyhow::Result<()> {
    anyhow::bail!("this okapifs has no Kubernetes driver: build it with `--features kubernetes`")
}
