//! `okapifs plugin`: the volume plugin for Docker and Podman.

use okapifs_containers::plugin;

/// Serve volumes to Docker and Podman.
///
/// systemd starts the plugin on demand after `systemctl enable --now okapifs-plugin.socket`. Then
/// create a volume with `docker volume create -d okapifs -o size=50G NAME`. Running containers are
/// not affected when the plugin stops. See docs/docker.md.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// Options for the mount that all containers share; see `okapifs mount --help`.
    #[arg(short, value_name = "OPTIONS")]
    options: Vec<String>,
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    plugin::run(cluster.map(str::to_owned), &arguments.options)
}
