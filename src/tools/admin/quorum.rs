//! Uses this machine's local files to explain why the monitors have no quorum.

use std::path::Path;

use okapifs_agent::stages::Role;
use okapifs_agent::starts::Starts;
use okapifs_config::node_dir::{self, NodeDir};
use okapifs_config::{AgentFile, ClientFile, ConfigFile, MonitorFile};
use okapifs_protocol::wire::admin::listed;
use okapifs_protocol::wire::machines::host;

const RECOVER: &str = "If a majority of the monitors is lost for good, `okapifs recover` brings the cluster back in place. Keep the servers' directories: as a last resort, `okapifs rescue` copies the files out of them (docs/recovery.md)";

/// The monitors that a node's configuration expects on the node itself.
#[derive(Debug, Default)]
pub struct LocalMonitors {
    /// How many of the known addresses are on this machine, and how many are elsewhere.
    expected: usize,
    elsewhere: usize,
    /// How many monitors still have their directory.
    present: usize,
    /// The missing directories of monitors that once ran here.
    gone: Vec<String>,
}

impl LocalMonitors {
    /// Inspects a node's directory. An unreadable file proves nothing here, and the process that
    /// owns it reports the error.
    pub fn of(dir: &NodeDir) -> Self {
        let known = ClientFile::load(&dir.client());
        known.ok().and_then(|file| Self::among(dir, &file.monitors)).unwrap_or_default()
    }

    fn among(dir: &NodeDir, addresses: &[String]) -> Option<Self> {
        let agent = AgentFile::load(&dir.agent()).ok()?.listen;
        let is_here = |address: &&String| [host(&agent), "127.0.0.1"].contains(&host(address));
        let expected = addresses.iter().filter(is_here).count();
        let is_present = |name: &str| dir.of(name).join(MonitorFile::NAME).exists();
        let starts = Starts::open(dir.agent().join("starts.json")).ok()?;
        let started =
            starts.units().filter_map(node_dir::unit).filter(|one| one.role == Role::Monitor);
        let gone = started.filter(|one| !is_present(&one.name));
        Some(Self {
            expected,
            elsewhere: addresses.len() - expected,
            present: dir.monitors().ok()?.iter().filter(|name| is_present(name)).count(),
            gone: gone.map(|one| dir.of(&one.name).display().to_string()).collect(),
        })
    }

    /// Returns true if at least half of the monitors expected here have lost their directories.
    pub fn are_mostly_gone(&self) -> bool {
        !self.gone.is_empty() && 2 * self.present <= self.expected
    }

    /// Returns true if the cluster seems to have lost its majority on this machine alone.
    pub fn lack_majority(&self) -> bool {
        self.are_mostly_gone() && self.elsewhere == 0
    }

    pub fn none_is_left(&self) -> bool {
        self.lack_majority() && self.present == 0
    }

    /// Names the missing directories, and explains how to recover.
    pub fn advice(&self) -> String {
        // A monitor that was removed properly leaves no address behind.
        if self.gone.is_empty() || (self.expected <= self.present && !self.none_is_left()) {
            return RECOVER.to_owned();
        }
        format!(
            "A monitor's directory is missing: {}. Mount its disk or move it back, then start the cluster again. {RECOVER}",
            listed(&self.gone)
        )
    }
}

/// Returns the advice for a client with this configuration directory, which may be a node's.
pub(crate) fn advice(config_dir: &Path, addresses: &[String]) -> String {
    let node = config_dir.parent().and_then(|root| NodeDir::new(root).ok());
    node.and_then(|node| LocalMonitors::among(&node, addresses)).unwrap_or_default().advice()
}
