//! Defines, reads and writes the configuration files.
//!
//! Each is a TOML file that is small enough to edit by hand, with a comment at the top that
//! explains its purpose. Files are replaced atomically, so a crash leaves either the old file or
//! the new one. An unknown key is an error, so that a typo cannot pass for a setting.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::overrides::{self, Key, Kind, Setting};
use super::values;
use okapifs_protocol::types::{ClusterId, Width};
use okapifs_runtime::system::files::{PUBLIC, update_atomic, write_atomic};
use okapifs_text::file;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The default of `scrub_days`.
const SCRUB_DAYS: u32 = 30;
/// The default of `away_days`.
const AWAY_DAYS: u32 = 7;

pub trait ConfigFile: Serialize + DeserializeOwned {
    /// The file's name.
    const NAME: &'static str;
    /// The comment at the top of the file.
    const ABOUT: &'static str;
    /// The role, as it appears in the names of the environment variables that override the file.
    const ROLE: &'static str;
    /// The keys that variables and flags may set.
    const KEYS: &'static [Key];
    const MODE: u32 = PUBLIC;

    /// Loads the file from `dir` and applies the overrides from the environment and from `flags`
    /// (`KEY=VALUE`). Also returns every setting with its origin.
    fn in_force(dir: &Path, flags: &[String]) -> anyhow::Result<(Self, Vec<Setting>)> {
        Self::load(dir)?;
        let path = dir.join(Self::NAME);
        let text = file::read(&path)?;
        let environment = |variable: &str| std::env::var(variable).ok();
        let laid = overrides::lay_over(&text, Self::ROLE, Self::KEYS, environment, flags);
        let (table, settings) = laid.with_context(|| path.display().to_string())?;
        let explain = || format!("{} with its overrides", path.display());
        Ok((table.try_into().with_context(explain)?, settings))
    }

    /// Loads the file from `dir`, without overrides.
    fn load(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(Self::NAME);
        let text = file::read(&path)?;
        toml::from_str(&text).map_err(|error| {
            let message = error.message();
            let before = error.span().map_or("", |span| &text[..span.start]);
            let line = before.matches('\n').count() + 1;
            let has_odd_space =
                text.lines().nth(line - 1).is_some_and(|it| it.contains(['\u{a0}', '\u{202f}']));
            let hint = match text.parse::<toml::Table>() {
                Ok(_) => "",
                Err(_) if has_odd_space => "; replace the no-break space with a normal one",
                Err(_) => "; write KEY = VALUE, with text and units in straight quotes: \"300GB\"",
            };
            anyhow::anyhow!("{}, line {line}: {message}{hint}", path.display())
        })
    }

    /// Writes a new file into `dir`. Use [`Self::update`] to change an existing one.
    fn save(&self, dir: &Path) -> anyhow::Result<()> {
        Ok(write_atomic(&dir.join(Self::NAME), self.to_text()?.as_bytes(), Self::MODE)?)
    }

    /// Changes the file in `dir`, and keeps what other processes change at the same time. If no
    /// value changes, the file is not written.
    fn update(dir: &Path, change: impl FnOnce(&mut Self)) -> anyhow::Result<()> {
        let changed = || {
            let mut file = Self::load(dir)?;
            let before = file.to_text()?;
            change(&mut file);
            Ok(Some(file.to_text()?).filter(|after| *after != before))
        };
        update_atomic(&dir.join(Self::NAME), Self::MODE, changed).map(drop)
    }

    fn to_text(&self) -> anyhow::Result<String> {
        let about: String = Self::ABOUT.lines().map(|line| format!("# {line}\n")).collect();
        Ok(format!("{about}\n{}", toml::to_string(self)?))
    }
}

/// `cluster.toml`: describes a cluster. It is stored next to the certificate authority.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClusterFile {
    /// The cluster's id.
    pub cluster: String,
    pub incarnation: u32,
    /// Data shards of a stripe.
    pub data: u8,
    /// Parity shards of a stripe.
    pub parity: u8,
    /// The minimum number of copies for which a write is still accepted.
    pub min_copies: u8,
}

impl ConfigFile for ClusterFile {
    const NAME: &'static str = "cluster.toml";
    const ABOUT: &'static str = "The description of an OkapiFS cluster, written once by `okapifs init` or `okapifs up`.\n\
        Editing this file has no effect, because the monitors keep their own copy.";
    const ROLE: &'static str = "CLUSTER";
    const KEYS: &'static [Key] = &[];
}

impl ClusterFile {
    /// Parses the cluster's id.
    pub fn id(&self) -> anyhow::Result<ClusterId> {
        parse_cluster(&self.cluster, Self::NAME)
    }

    pub fn width(&self) -> Width {
        Width { data: self.data, parity: self.parity }
    }
}

/// `monitor.toml`: how a monitor runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MonitorFile {
    /// The monitor's id; absent until it is a member.
    pub id: Option<u64>,
    /// `host:port` where it listens and where others reach it; port 0 lets the system choose.
    pub listen: String,
    /// `host:port` of other monitors.
    #[serde(default)]
    pub monitors: Vec<String>,
    /// `host:port` of the agent that starts it.
    pub agent: Option<String>,
    /// Seconds that a monitor may be down before another replaces it; 0 leaves that to the
    /// administrator.
    #[serde(deserialize_with = "values::seconds", default)]
    pub replace_after_s: Option<u64>,
    /// Seconds that a server may be down before all its shards are rebuilt on other servers; 0
    /// leaves that to the administrator.
    #[serde(deserialize_with = "values::seconds", default)]
    pub rebuild_after_s: Option<u64>,
    /// The same limit, in days, for a lent server that announced its shutdown.
    #[serde(deserialize_with = "values::days", default)]
    pub away_days: Option<u32>,
    /// Whether it was removed from the cluster: it can never come back.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub removed: bool,
    /// The highest compatibility level that the cluster may reach while this monitor is a member.
    pub hold_level: Option<u32>,
    /// The settings of the cluster that this monitor will found; absent once the cluster exists.
    pub new_cluster: Option<ClusterFile>,
}

impl ConfigFile for MonitorFile {
    const NAME: &'static str = "monitor.toml";
    const ABOUT: &'static str = "An OkapiFS monitor, started by `okapifs monitor run`.\n\
        You can change `listen`; the other monitors learn the new address. `monitors` lists their addresses.\n\
        `id` belongs to the data next to this file. Never copy or change it.\n\
        `replace_after_s`: how long a monitor may be down before a node without one replaces it (0: never).\n\
        `rebuild_after_s`: how long a server may be down before its shards are rebuilt elsewhere (0: never).\n\
        Stripes that could not survive another failure are rebuilt without that delay.\n\
        `away_days`: the same delay for a lent server that was shut down cleanly.\n\
        `hold_level` keeps the cluster at that level during an upgrade, so that you can still downgrade.\n\
        Variables such as OKAPIFS_MONITOR_LISTEN, and `--set listen=…`, override this file.";
    const ROLE: &'static str = "MONITOR";
    const KEYS: &'static [Key] = &[
        Key { name: "listen", kind: Kind::Text, default: None },
        Key { name: "replace_after_s", kind: Kind::Seconds, default: Some("600") },
        Key { name: "rebuild_after_s", kind: Kind::Seconds, default: Some("900") },
        Key { name: "away_days", kind: Kind::Days, default: Some("7") },
        Key { name: "hold_level", kind: Kind::Number, default: Some("not held") },
    ];
}

impl MonitorFile {
    /// Returns the initial configuration of a new monitor, which joins `monitors`.
    pub fn new(listen: String, monitors: Vec<String>) -> Self {
        Self { listen, monitors, ..Self::default() }
    }

    /// Returns how long to wait for a server that announced its shutdown; `None` means forever.
    pub fn away_max(&self) -> Option<Duration> {
        Some(DAY * self.away_days.unwrap_or(AWAY_DAYS)).filter(|time| !time.is_zero())
    }
}

/// `server.toml`: how a storage server runs.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ServerFile {
    /// The cluster's id.
    pub cluster: String,
    /// `host:port` where it listens; port 0 lets the system choose.
    pub listen: String,
    /// `host:port` where others reach it, when that is not `listen`.
    pub advertise: Option<String>,
    /// Its failure domain: no two shards of a stripe share one.
    pub domain: String,
    /// `host:port` of the monitors.
    pub monitors: Vec<String>,
    /// The maximum size of its shards in bytes; the whole disk if absent.
    #[serde(deserialize_with = "values::size", default)]
    pub capacity_bytes: Option<u64>,
    /// The percentage of its time that it spends rebuilding lost shards while it serves clients.
    #[serde(deserialize_with = "values::per_cent", default)]
    pub rebuild_share: Option<u64>,
    /// Whether it was removed from the cluster: it can never come back.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub removed: bool,
    /// The number of days in which scrubbing reads every block once; 0 disables scrubbing.
    #[serde(deserialize_with = "values::days", default)]
    pub scrub_days: Option<u32>,
    /// Whether it is a fast server. This cannot change after its first start.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub fast: bool,
    /// The maximum size of a fast server's packed shards in bytes.
    #[serde(deserialize_with = "values::size", default)]
    pub packs_bytes: Option<u64>,
}

impl ConfigFile for ServerFile {
    const NAME: &'static str = "server.toml";
    const ABOUT: &'static str = "An OkapiFS storage server, started by `okapifs server run`.\n\
        Give servers that fail together (one host, one rack) the same `domain`.\n\
        `advertise = \"HOST:PORT\"`: the address at which other machines reach it, if that is not `listen`.\n\
        `capacity_bytes = \"300GB\"` limits the space for shards. Without it, they may fill the disk.\n\
        `rebuild_share`: the percentage of its time for rebuilding while it serves clients (no limit for stripes at risk).\n\
        `scrub_days`: every block is read once in this many days, to detect damage (0: never).\n\
        Variables such as OKAPIFS_SERVER_LISTEN, and `--set listen=…`, override this file.";
    const ROLE: &'static str = "SERVER";
    const KEYS: &'static [Key] = &[
        Key { name: "listen", kind: Kind::Text, default: None },
        Key { name: "advertise", kind: Kind::Text, default: Some("as `listen`") },
        Key { name: "domain", kind: Kind::Text, default: None },
        Key { name: "monitors", kind: Kind::List, default: None },
        Key { name: "capacity_bytes", kind: Kind::Size, default: Some("all of its disk") },
        Key { name: "rebuild_share", kind: Kind::PerCent, default: Some("7") },
        Key { name: "scrub_days", kind: Kind::Days, default: Some("30") },
        Key { name: "packs_bytes", kind: Kind::Size, default: Some("4 GiB") },
    ];
}

impl ServerFile {
    /// Returns the initial configuration of a new server.
    pub fn new(cluster: ClusterId, listen: String, domain: String, monitors: Vec<String>) -> Self {
        Self { cluster: cluster.to_string(), listen, domain, monitors, ..Self::default() }
    }

    /// Returns the duration of a full scrub, or `None` if scrubbing is disabled.
    pub fn scrub(&self) -> Option<Duration> {
        let days = self.scrub_days.unwrap_or(SCRUB_DAYS);
        (days > 0).then(|| DAY * days)
    }

    /// Parses the cluster's id.
    pub fn id(&self) -> anyhow::Result<ClusterId> {
        parse_cluster(&self.cluster, Self::NAME)
    }
}

/// `okapifs.toml`: how a client finds the cluster.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ClientFile {
    /// `host:port` of the monitors.
    pub monitors: Vec<String>,
}

impl ConfigFile for ClientFile {
    const NAME: &'static str = "okapifs.toml";
    const ABOUT: &'static str = "How this machine finds its OkapiFS cluster. Anyone with the key in tls/ has this client's permissions.\n\
        Do not copy this directory to another machine: each one joins with its own token (`okapifs token new`).\n\
        OKAPIFS_CLIENT_MONITORS overrides `monitors`.";
    const ROLE: &'static str = "CLIENT";
    const KEYS: &'static [Key] = &[Key { name: "monitors", kind: Kind::List, default: None }];
}

/// `agent.toml`: how the agent of a node runs.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AgentFile {
    /// `host:port` where it listens and where others reach it; port 0 lets the system choose.
    pub listen: String,
    /// Whether this node, while it has no monitor, may run one to replace a lost monitor.
    #[serde(default = "yes")]
    pub spare: bool,
    /// The metrics file to write for node_exporter, if any.
    pub metrics: Option<PathBuf>,
    /// The program to run when a problem appears or ends, if any.
    pub notify: Option<PathBuf>,
    /// Whether the agent runs the web UI. Written only if false.
    #[serde(skip_serializing_if = "Clone::clone", default = "yes")]
    pub gui: bool,
}

fn yes() -> bool {
    true
}

impl AgentFile {
    /// Returns the initial configuration of a new agent.
    pub fn new(listen: String) -> Self {
        Self { listen, spare: true, metrics: None, notify: None, gui: true }
    }
}

impl ConfigFile for AgentFile {
    const NAME: &'static str = "agent.toml";
    const ABOUT: &'static str = "The agent of this machine, started by `okapifs agent` or `okapifs up`.\n\
        It runs every monitor-* and server-* next to its own directory, and the mounts in mounts.toml.\n\
        `spare = false`: this machine does not automatically replace a monitor that is lost elsewhere.\n\
        `metrics = \"/var/lib/prometheus/node-exporter/okapifs.prom\"` writes Prometheus metrics to that file.\n\
        `notify = \"/usr/local/bin/tell-me\"` runs that program when a problem appears or ends; `okapifs notify --test` tries it.\n\
        `gui = false`: the web UI does not run in the background; `okapifs gui` starts it on demand.\n\
        OKAPIFS_AGENT_LISTEN overrides `listen`.";
    const ROLE: &'static str = "AGENT";
    const KEYS: &'static [Key] = &[Key { name: "listen", kind: Kind::Text, default: None }];
}

/// `mounts.toml`: what a node mounts.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MountsFile {
    #[serde(default)]
    pub mount: Vec<MountEntry>,
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MountEntry {
    /// The mountpoint, as an absolute path.
    pub at: PathBuf,
    /// The directory of the filesystem to mount; the root if empty.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub subdir: String,
    /// Mount options, as after `-o`.
    #[serde(skip_serializing_if = "String::is_empty", default)]
    pub options: String,
}

impl ConfigFile for MountsFile {
    const NAME: &'static str = "mounts.toml";
    const ABOUT: &'static str = "The mounts that this machine's agent keeps. Each has a [[mount]] table with at = \"/mnt/okapi\", and\n\
        optionally subdir = \"DIRECTORY\" of the filesystem and options = \"ro\", as for mount -o.";
    const ROLE: &'static str = "MOUNTS";
    const KEYS: &'static [Key] = &[];
}

fn parse_cluster(text: &str, file: &str) -> anyhow::Result<ClusterId> {
    let Some(id) = ClusterId::parse(text) else {
        bail!(
            "`cluster = {text:?}` in {file} is not a cluster id, which has 32 hexadecimal digits"
        );
    };
    Ok(id)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_saved_monitor_file_loads_unchanged() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let cluster = ClusterFile {
            cluster: ClusterId(7).to_string(),
            incarnation: 1,
            data: 2,
            parity: 1,
            min_copies: 2,
        };
        let file = MonitorFile {
            id: Some(1),
            replace_after_s: Some(60),
            hold_level: Some(6),
            new_cluster: Some(cluster.clone()),
            ..MonitorFile::new("127.0.0.1:7001".into(), vec!["127.0.0.1:7002".into()])
        };
        file.save(dir.path()).expect("saved");
        assert_eq!(MonitorFile::load(dir.path()).expect("loaded"), file);
        assert_eq!(cluster.id().expect("an id"), ClusterId(7));
    }

    #[test]
    fn mounts_are_written_by_hand_with_only_their_directory() {
        let dir = tempfile::tempdir().expect("temporary directory");
        fs::write(dir.path().join(MountsFile::NAME), "[[mount]]\nat = \"/mnt/a\"\n")
            .expect("written");
        let file = MountsFile::load(dir.path()).expect("loaded");
        let wanted = MountEntry { at: "/mnt/a".into(), ..MountEntry::default() };
        assert_eq!(file.mount, [wanted]);
        file.save(dir.path()).expect("saved");
        assert_eq!(MountsFile::load(dir.path()).expect("loaded"), file);
    }

    #[test]
    fn sizes_are_written_as_on_the_command_line() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let new = ServerFile::new(ClusterId(7), "a:1".into(), "a".into(), vec!["b:1".into()]);
        new.save(dir.path()).expect("saved");
        let path = dir.path().join(ServerFile::NAME);
        let text = fs::read_to_string(&path).expect("read");
        let load = |size: &str| {
            fs::write(&path, format!("{text}capacity_bytes = {size}\n")).expect("written");
            ServerFile::in_force(dir.path(), &[]).map(|(file, _)| file.capacity_bytes)
        };
        assert_eq!(load("4096").expect("a number"), Some(4096));
        assert_eq!(load("\"1.5G\"").expect("a size"), Some(3 << 29));
        let error = format!("{:#}", load("\"1,500G\"").expect_err("two sizes"));
        assert!(
            error.contains("server.toml, line ") && error.contains("may be two sizes"),
            "{error}"
        );
    }

    #[test]
    fn a_file_from_windows_with_units_is_read() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let text = "\u{feff}listen = \"a:1\"\r\nreplace_after_s = \"10 min\"\r\n\
            rebuild_after_s = \"never\"\r\naway_days = \"2 weeks\"\r\n";
        let bytes: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(dir.path().join(MonitorFile::NAME), bytes).expect("written");
        let read = |flags: &[String]| {
            let (file, _) = MonitorFile::in_force(dir.path(), flags).expect("read");
            (file.replace_after_s, file.rebuild_after_s, file.away_days)
        };
        assert_eq!(read(&[]), (Some(600), Some(0), Some(14)));
        assert_eq!(read(&["rebuild_after_s = 1h".to_owned()]).1, Some(3600));
    }

    #[test]
    fn a_mistake_is_named_with_its_line() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join(ClientFile::NAME);
        fs::write(&path, "# about\n\nmonitor = [\"a:1\"]\n").expect("written");
        let error = ClientFile::load(dir.path()).expect_err("unknown key").to_string();
        assert!(error.contains("okapifs.toml, line 3: unknown field `monitor`"), "{error}");
        fs::write(&path, "\nmonitors\u{a0}= []\n").expect("written");
        let error = ClientFile::load(dir.path()).expect_err("not a space").to_string();
        assert!(error.contains("line 2") && error.contains("no-break space"), "{error}");
    }
}
