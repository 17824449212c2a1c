//! Finds settings that can be read, but cannot do what their author meant.
//!
//! Earlier releases ran with such values, so they never keep a process from starting. The process
//! logs the warnings, and `okapifs config` prints them.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::ensure;

use super::reachability::{
    require_host_and_port, require_one_host, require_own_host, require_reachable_by,
};
use super::{AgentFile, ClientFile, ClusterFile, ConfigFile, MonitorFile, ServerFile};
use okapifs_protocol::types::level::Levels;
use okapifs_protocol::wire::lending;

/// A smaller size holds hardly one shard, so its unit was probably forgotten.
const PLAUSIBLE_BYTES_MIN: u64 = 1_000_000;

pub trait Warnings: ConfigFile {
    /// Returns a sentence for each value that is accepted although it cannot work as intended.
    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    /// Like [`ConfigFile::in_force`], but also logs the warnings.
    fn for_start(dir: &Path, flags: &[String]) -> anyhow::Result<Self> {
        let (file, _) = Self::in_force(dir, flags)?;
        for warning in file.warnings() {
            log::warn!("{}: {warning}", dir.join(Self::NAME).display());
        }
        Ok(file)
    }
}

impl Warnings for MonitorFile {
    fn warnings(&self) -> Vec<String> {
        let mut found = Vec::from_iter(about("listen", check_listen(&self.listen, &self.monitors)));
        let oldest = Levels::OURS.oldest;
        if self.hold_level.is_some_and(|level| level < oldest) {
            found.push(format!("`hold_level` is too low: write at least {oldest}, or remove it"));
        }
        found
    }
}

impl Warnings for ServerFile {
    fn warnings(&self) -> Vec<String> {
        let mut found = of_monitor_list(&self.monitors);
        // A lent server has its name as its domain. It replaces a wildcard at each start.
        let may_be_lent = self.domain.starts_with(lending::PREFIX);
        let listen = match self.advertise.is_some() || may_be_lent {
            true => check_bindable(&self.listen),
            false => check_listen(&self.listen, &self.monitors),
        };
        found.extend(about("listen", listen));
        if let Some(advertised) = &self.advertise {
            found.extend(about("advertise", check_advertised(advertised, &self.monitors)));
        }
        if self.domain.trim().is_empty() {
            found.push(
                "`domain` is empty: write the name of this machine or of its rack".to_owned(),
            );
        }
        for (key, size) in
            [("capacity_bytes", self.capacity_bytes), ("packs_bytes", self.packs_bytes)]
        {
            if let Some(bytes @ ..PLAUSIBLE_BYTES_MIN) = size {
                found.push(format!(
                    "`{key}` allows only {bytes} bytes: write a size with its unit, as in \"300GB\", or remove it"
                ));
            }
        }
        if self.packs_bytes.is_some() && !self.fast {
            found.push("`packs_bytes` affects only a fast server: remove it".to_owned());
        }
        if let Some(share @ (0 | 101..)) = self.rebuild_share {
            let used = share.clamp(1, 100);
            found.push(format!(
                "`rebuild_share` is {share}, which counts as {used}: write a percentage from 1 to 100"
            ));
        }
        found
    }
}

impl Warnings for AgentFile {
    fn warnings(&self) -> Vec<String> {
        let mut found = Vec::from_iter(about("listen", check_listen(&self.listen, &[])));
        let of_metrics = self.metrics.as_deref().and_then(|path| {
            if !path.is_absolute() {
                Some("`metrics` is a relative path: write the file's full path")
            } else if path.extension().is_none_or(|extension| extension != "prom") {
                Some("`metrics` names a file that node_exporter ignores: end its name with .prom")
            } else {
                None
            }
        });
        found.extend(of_metrics.map(str::to_owned));
        found
    }
}

impl Warnings for ClientFile {
    fn warnings(&self) -> Vec<String> {
        of_monitor_list(&self.monitors)
    }
}

impl Warnings for ClusterFile {}

fn of_monitor_list(monitors: &[String]) -> Vec<String> {
    if monitors.is_empty() {
        return vec!["`monitors` is empty: list the monitors' addresses".to_owned()];
    }
    monitors.iter().filter_map(|it| about("monitors", require_host_and_port(it))).collect()
}

fn check_listen(address: &str, monitors: &[String]) -> anyhow::Result<()> {
    check_bindable(address)?;
    require_one_host(address)?;
    require_reachable_by(address, monitors)
}

fn check_bindable(address: &str) -> anyhow::Result<()> {
    require_host_and_port(address)?;
    require_own_host(address)
}

fn check_advertised(address: &str, monitors: &[String]) -> anyhow::Result<()> {
    ensure!(!address.ends_with(":0"), "nothing can connect to port 0: write the real port");
    // Other machines resolve a name, and may get another answer than this one.
    if address.parse::<SocketAddr>().is_err() {
        return require_host_and_port(address);
    }
    require_one_host(address)?;
    require_reachable_by(address, monitors)
}

fn about(key: &str, checked: anyhow::Result<()>) -> Option<String> {
    checked.err().map(|error| format!("`{key}`: {error:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that `usual` causes no warning, and that each line causes one that names its key.
    fn assert_warns<F: Warnings>(usual: &str, lines: &[&str]) {
        let with = |line: &str| {
            let mut table: toml::Table = usual.parse().unwrap();
            table.extend(line.parse::<toml::Table>().unwrap());
            table.try_into::<F>().unwrap().warnings()
        };
        assert_eq!(with(""), [""; 0]);
        for line in lines {
            let (found, key) = (with(line), line.split(' ').next().unwrap());
            assert!(matches!(&found[..], [one] if one.contains(key)), "{line}: {found:?}");
        }
    }

    #[test]
    fn values_that_cannot_work_are_read_with_a_warning() {
        let listen = "listen = '127.0.0.1:1'";
        assert_warns::<MonitorFile>(
            listen,
            &["hold_level = 0", "listen = '127.0.0.1'", "listen = '0.0.0.0:1'"],
        );
        assert_warns::<AgentFile>(listen, &["metrics = '~/a.prom'", "metrics = '/var/lib'"]);
        assert_warns::<ServerFile>(
            &format!("{listen}\ncluster = ''\ndomain = 'a'\nmonitors = ['127.0.0.1:2']"),
            &[
                "rebuild_share = 200",
                "rebuild_share = 0",
                "capacity_bytes = 300",
                "packs_bytes = '4GB'",
                "domain = ''",
                "monitors = []",
                "monitors = ['127.0.0.1']",
                "advertise = '127.0.0.1'",
                "advertise = '127.0.0.1:0'",
                "listen = '127.255.255.255:1'",
                "listen = '203.0.113.1:1'",
                "listen = '0.0.0.0:1'",
                "listen = '127.0.1.1:1'\nmonitors = ['203.0.113.1:1']",
            ],
        );
    }
}
