//! A request to mount: what to mount where, and why this process was started.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use super::keeper::Orders;
use super::options::{Options, Source, words};
use okapifs_agent::daemon::Daemon;
use okapifs_config::find::{self, Cluster, default_run_dir};
use okapifs_config::node_dir::make_dir;
use okapifs_fuse as fuse;

/// Why this process runs `okapifs mount`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Launch {
    /// A user or mount(8) started it. It starts the daemon, and exits once that is ready.
    Detach,
    /// It is the daemon, and a user or an agent waits for it to exit.
    Foreground,
    /// It is the daemon that [`Self::Detach`] started.
    Background,
    /// It takes over from a running daemon during an upgrade.
    Successor,
    /// A keeper started it to continue on the connection of a daemon that died.
    Restart,
    /// A keeper started it to replace a mount whose connection is aborted.
    Revival,
}

impl Launch {
    /// Returns true if the parent process reads the outcome from standard output.
    pub(super) fn announces(self) -> bool {
        matches!(self, Self::Background | Self::Successor | Self::Revival)
    }
}

pub struct Request<'a> {
    pub source: Source,
    pub options: Options,
    /// The `-o` lists as they were written, for the processes that this one starts.
    pub option_lists: &'a [String],
    pub sloppy: bool,
    pub mountpoint: &'a Path,
    /// The value of `--cluster`.
    pub cluster: Option<&'a str>,
    pub launch: Launch,
    pub daemon: &'a Daemon,
}

impl Request<'_> {
    /// Returns true if an agent restarts this mount. Such a mount waits for the monitors
    /// indefinitely and answers the agent's probes. Its successor is supervised too.
    pub(super) fn is_supervised(&self) -> bool {
        self.daemon.start.is_some()
    }

    /// Returns true if the mount retries in the background even without a readable configuration.
    /// At boot, which mount.okapifs detects, the configuration may be on a disk that is still
    /// locked. At other times the cause is more likely a typo.
    pub(super) fn waits_for_config(&self, at: &Path) -> bool {
        matches!(self.launch, Launch::Detach | Launch::Background)
            && self.options.bg
            && std::env::var_os("OKAPIFS_AT_BOOT").is_some()
            && !fuse::is_automounted(at)
    }

    /// The states of the mountpoint that this launch accepts.
    pub(super) fn wanted(&self) -> fuse::Wanted {
        let (replace, revive) = (self.launch == Launch::Successor, self.launch == Launch::Revival);
        fuse::Wanted { nonempty: self.options.nonempty, replace, revive }
    }

    /// Returns the client configuration with the monitors that the source names, and separately the
    /// other monitors in that configuration.
    pub(super) fn find_cluster(&self) -> anyhow::Result<(Cluster, Vec<String>)> {
        let mut configured = match &self.options.config {
            Some(dir) if dir.is_dir() => find::configured(&find::config_dir(dir)?)?,
            Some(dir) => bail!("there is no configuration directory {}", dir.display()),
            None => find::cluster(self.cluster)?,
        };
        let mut others = std::mem::replace(&mut configured.monitors, self.source.monitors.clone());
        others.retain(|monitor| !self.source.monitors.contains(monitor));
        Ok((configured, others))
    }

    /// The arguments that start the same mount as [`Launch::Background`]. They name the directories
    /// that this process has found, because a search or a relative path may later lead elsewhere.
    pub(super) fn arguments(
        &self,
        at: &Path,
        config_dir: Option<&Path>,
    ) -> anyhow::Result<Vec<OsString>> {
        let mut all: Vec<OsString> =
            vec!["mount".into(), "--foreground".into(), "--announce".into()];
        if let Some(cluster) =
            config_dir.map(direct).as_deref().and_then(Path::to_str).or(self.cluster)
        {
            all.extend(["--cluster".into(), cluster.into()]);
        }
        if let Some(ready) = &self.daemon.run_file {
            all.extend(["--ready".into(), direct(&std::path::absolute(ready)?).into()]);
        }
        if let Some(start) = self.daemon.start {
            all.extend(["--start".into(), start.to_string().into()]);
        }
        if self.sloppy {
            all.push("--sloppy".into());
        }
        for list in self.option_lists {
            let resolve = |word| self.resolved(word, config_dir).unwrap_or_else(|| word.to_owned());
            all.extend(["-o".into(), Vec::from_iter(words(list).map(resolve)).join(",").into()]);
        }
        all.extend(["--".into(), self.source.text.clone().into(), at.into()]);
        Ok(all)
    }

    /// Returns an option with its absolute path, if it has a path that an `-o` list can express.
    fn resolved(&self, option: &str, config_dir: Option<&Path>) -> Option<String> {
        let (name, _) = option.split_once('=')?;
        let path = match name {
            "config" => config_dir?,
            "log" => self.options.log.as_deref()?,
            "run_dir" => self.options.run_dir.as_deref()?,
            _ => return None,
        };
        Some(format!("{name}={}", direct(path).to_str().filter(|path| !path.contains([',', '"']))?))
    }

    /// Returns the path of the binary, which leads to the new one after an upgrade. Call this
    /// early.
    pub(super) fn program(&self) -> anyhow::Result<PathBuf> {
        match self.launch {
            // The file may have been replaced before this process started.
            Launch::Restart => Ok(std::env::args_os().next().unwrap_or_default().into()),
            _ => std::env::current_exe().context("/proc is not mounted"),
        }
    }

    /// `mount` is the command that starts this mount again.
    pub(super) fn orders(
        &self,
        at: &Path,
        device: &str,
        mount: Vec<OsString>,
    ) -> anyhow::Result<Orders> {
        Ok(Orders {
            at: at.to_owned(),
            device: device.to_owned(),
            run_dir: self.run_dir()?,
            run_file: self.daemon.run_file.clone().filter(|_| self.is_supervised()),
            // An agent mounts again by itself, and a user sees a mount in the foreground exit.
            remounts: self.launch != Launch::Foreground && !self.is_supervised(),
            mount,
        })
    }

    /// Returns the run directory, and creates it if necessary.
    pub(super) fn run_dir(&self) -> anyhow::Result<PathBuf> {
        let dir = self.options.run_dir.clone().unwrap_or_else(default_run_dir);
        make_dir(&dir, 0o755)?;
        Ok(dir)
    }

    pub(super) fn mount_options(&self, at: &Path) -> fuse::MountOptions {
        let Options { flags, inode32, ref contexts, .. } = self.options;
        fuse::MountOptions {
            source: self.source.text.clone(),
            mountpoint: at.to_owned(),
            wanted: self.wanted(),
            flags,
            numbers: if inode32 { fuse::Numbers::Narrow } else { fuse::Numbers::Whole },
            contexts: contexts.clone(),
        }
    }
}

/// Resolves a path up to its last `..`, so that it no longer leads through the working directory.
fn direct(path: &Path) -> PathBuf {
    let resolve =
        |start: &Path| Some(start.canonicalize().ok()?.join(path.strip_prefix(start).ok()?));
    let start = path.ancestors().find(|start| start.ends_with(".."));
    start.and_then(resolve).unwrap_or_else(|| path.to_owned())
}
