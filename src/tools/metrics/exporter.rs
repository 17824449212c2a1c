//! Writes a node's metrics to a file for node_exporter, so that collecting them needs no port and
//! no key. node_exporter serves a file however old it is, so a file that is not current is removed.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::collect;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{AgentFile, ConfigFile};
use okapifs_runtime::system::files::{PUBLIC, remove_if_exists, write_atomic};

/// The shortest pause between two writes of the file.
const INTERVAL: Duration = Duration::from_secs(15);
/// The pause as a multiple of the time that collecting took. Assessing a badly degraded cluster is
/// slow.
const REST: u32 = 9;
/// The longest pause. The alert rules treat a file as stale after five minutes.
const INTERVAL_MAX: Duration = Duration::from_secs(120);

/// Removes the file when it is dropped.
struct Published(PathBuf);

impl Drop for Published {
    fn drop(&mut self) {
        remove(&self.0);
    }
}

/// Rewrites the file periodically, and removes it when the future is dropped.
pub async fn keep(node: NodeDir, file: PathBuf) {
    let node = node.root().to_string_lossy().into_owned();
    let file = Published(file);
    let mut is_complaining = false;
    loop {
        let begun = Instant::now();
        let page = collect::all(Some(&node)).await;
        let took = begun.elapsed();
        match page.and_then(|page| Ok(write_atomic(&file.0, page.as_bytes(), PUBLIC)?)) {
            Ok(()) => is_complaining = false,
            Err(error) => {
                remove(&file.0);
                if !std::mem::replace(&mut is_complaining, true) {
                    log::warn!("Prometheus gets no metrics from this machine: {error:#}");
                }
            }
        }
        tokio::time::sleep((took * REST).clamp(INTERVAL, INTERVAL_MAX)).await;
    }
}

/// Removes the file that a killed agent of this node may have left.
pub fn remove_left(node: &NodeDir) {
    // An agent that cannot read its configuration writes no file.
    if let Ok((AgentFile { metrics: Some(file), .. }, _)) = AgentFile::in_force(&node.agent(), &[])
    {
        remove(&file);
    }
}

fn remove(file: &Path) {
    if let Err(error) = remove_if_exists(file) {
        log::warn!("{error}; remove it, because its metrics are stale");
    }
}
