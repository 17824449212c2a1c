//! Runs a short-lived client that empties a volume whose names no mount can decrypt.

use anyhow::Context;

use okapifs_client::{self as client, Fs};
use okapifs_config::find::{self, Cluster};
use okapifs_config::node_dir::make_dir;
use okapifs_protocol::types::{Errno, VolumeId};
use okapifs_text::print;

/// Removes all files of an encrypted volume if its key is missing. Returns false, and changes
/// nothing, if the monitors have the key.
pub async fn empty(cluster: &Cluster, volume: VolumeId) -> anyhow::Result<bool> {
    let fs = connect(cluster).await?;
    let emptied = purge_if_locked(&fs, volume).await;
    fs.shutdown().await.into_iter().for_each(print::note);
    emptied.context("not all files were removed; see `okapifs status`, and run the command again")
}

/// Connects a client without a mount.
pub(crate) async fn connect(cluster: &Cluster) -> anyhow::Result<std::sync::Arc<Fs>> {
    let run_dir = find::default_run_dir();
    make_dir(&run_dir, 0o755)?;
    let config = client::Config {
        monitors: cluster.monitors.clone(),
        subdir: Vec::new(),
        credentials: cluster.credentials.clone(),
        mountpoint: String::new(),
        run_dir,
        config_dir: cluster.config_dir.clone(),
        remember: None,
        read_only: false,
        no_atime: true,
        sync_on_close: false,
    };
    Ok(Fs::connect(config).await?)
}

async fn purge_if_locked(fs: &Fs, volume: VolumeId) -> Result<bool, Errno> {
    let is_locked = fs.session.is_locked(volume).await?;
    if is_locked {
        let line = print::Status::default();
        fs.session.purge(volume, |count| line.show(format_args!("removed {count} files"))).await?;
    }
    Ok(is_locked)
}
