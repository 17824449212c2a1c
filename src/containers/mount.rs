//! The mounts from which containers get their volumes.
//!
//! Each is an ordinary background mount with a keeper. The plugin or driver that starts it can
//! therefore be restarted or upgraded without any effect on running containers.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context, ensure};
use parking_lot::Mutex;

use super::calls::Error;
use okapifs_agent::processes::Running;
use okapifs_config::find::Cluster;
use okapifs_config::node_dir::make_dir;
use okapifs_fuse::{self as fuse, MountEntry};
use okapifs_mount::keeper::abort_if_stuck;
use okapifs_mount::options::{Options, Source};
use okapifs_runtime::system::beneath::Dir;
use okapifs_runtime::system::lock::DirLock;

/// A place for a mount, and the way to start it.
#[derive(Clone)]
pub(super) struct Mount {
    /// Contains the mountpoint and the run file. Only root can enter it.
    pub(super) dir: PathBuf,
    pub(super) program: PathBuf,
    pub(super) options: Vec<String>,
    /// The `cgroup.procs` files of the cgroups in which the mount runs.
    pub(super) cgroups: Arc<[File]>,
}

/// The mount that the containers on this machine share.
pub(super) struct SharedMount {
    pub(super) mount: Mount,
    starting: Mutex<()>,
    _lock: DirLock,
}

impl SharedMount {
    /// Mounts nothing yet. Only root can enter `run_dir`, which will contain the mountpoint.
    pub(super) fn new(
        run_dir: &Path,
        program: PathBuf,
        options: &[String],
        cgroups: Vec<File>,
    ) -> anyhow::Result<Self> {
        Options::parse(options, false)?;
        make_dir(run_dir, 0o700).context("this command must run as root")?;
        Ok(Self {
            _lock: DirLock::take(run_dir)?,
            mount: Mount {
                dir: run_dir.to_owned(),
                program,
                options: options.to_vec(),
                cgroups: cgroups.into(),
            },
            starting: Mutex::default(),
        })
    }

    #[cfg(feature = "kubernetes")]
    pub(super) fn is_read_only(&self) -> bool {
        Options::parse(&self.mount.options, false).is_ok_and(|it| it.flags.is_read_only())
    }

    /// Returns the mount's root, after mounting the cluster's `subtree` if necessary. The
    /// descriptor cannot lead to the local directory beneath the mount.
    pub(super) fn open(&self, cluster: &Cluster, subtree: &str) -> Result<Dir, Error> {
        let _starting = self.starting.lock();
        if !self.mount.is_alive()? {
            self.mount.start(cluster, subtree)?;
        }
        let root = Dir::open(&self.mount.path())?;
        if root.attribute("", "user.okapifs.cluster")?
            != Some(cluster.credentials.identity().cluster.to_string())
        {
            return Err(Error::Refused(format!(
                "{} is not a mount of this machine's cluster: stop its containers, and unmount it",
                self.mount.path().display()
            )));
        }
        Ok(root)
    }

    /// Returns a path of the filesystem relative to the mount. `subtree` is what a new mount shows.
    pub(super) fn relative<'a>(&self, path: &'a Path, subtree: &str) -> Result<&'a Path, Error> {
        let top = self.mount.entry()?.map_or(Ok(subtree.into()), |entry| shown_by(&entry))?;
        path.strip_prefix(&top).map_err(|_| Error::Refused(format!(
            "this machine mounts only {}, which does not contain {}: change the client's --subtree, and restart the machine",
            top.display(), path.display()
        )))
    }
}

impl Mount {
    pub(super) fn path(&self) -> PathBuf {
        self.dir.join("mount")
    }

    pub(super) fn run_file(&self) -> PathBuf {
        self.dir.join("mount.json")
    }

    pub(super) fn is_alive(&self) -> anyhow::Result<bool> {
        Ok(self.entry()?.is_some() && !self.is_dead()?)
    }

    pub(super) fn entry(&self) -> anyhow::Result<Option<MountEntry>> {
        fuse::mounted_at(&self.path()).context("cannot read the mount table")
    }

    /// Returns true if the mount's daemon and its keeper have both died.
    pub(super) fn is_dead(&self) -> anyhow::Result<bool> {
        abort_if_stuck(&self.path())?;
        Ok(fuse::is_dead(&self.path()))
    }

    /// Upgrades the mount if its program has been replaced.
    pub(super) fn upgrade(&self) -> anyhow::Result<()> {
        if let Some(daemon) =
            Running::read(&self.run_file()).filter(|it| it.is_outdated(&self.program))
        {
            log::info!("upgrading the mount of process {}", daemon.pid);
            daemon.signal(rustix::process::Signal::USR2)?;
        }
        Ok(())
    }

    pub(super) fn start(&self, cluster: &Cluster, subtree: &str) -> anyhow::Result<()> {
        if self.entry()?.is_none() {
            make_dir(&self.path(), 0o700)?;
        }
        let mut command = Command::new(&self.program);
        command
            .arg("mount")
            .arg("--cluster")
            .arg(&cluster.config_dir)
            .arg("--ready")
            .arg(self.run_file());
        // An engine may have left empty directories here while nothing was mounted. Containers in
        // user namespaces need `idmap`, which cannot be added later.
        command
            .args(["-o", "nonempty,idmap"])
            .args(self.options.iter().flat_map(|list| ["-o", list]));
        command.arg("--").arg(format!("{}:{subtree}", cluster.monitors.join(","))).arg(self.path());
        let cgroups = Arc::clone(&self.cgroups);
        // SAFETY: the closure only writes to open files, and does not allocate.
        unsafe {
            command.pre_exec(move || cgroups.iter().try_for_each(|mut file| file.write_all(b"0")))
        };
        let output = command
            .output()
            .with_context(|| format!("{} cannot be run", self.program.display()))?;
        let said = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{}", said.trim().trim_start_matches("okapifs: "));
        log::info!("mounted {subtree} on {}", self.path().display());
        Ok(())
    }
}

/// Returns the directory that a mount or a bind mount shows, as a path from the filesystem's root.
pub(super) fn shown_by(entry: &MountEntry) -> anyhow::Result<PathBuf> {
    let top = Path::new("/").join(OsStr::from_bytes(&Source::parse(&entry.source)?.subdir));
    Ok(top.components().chain(entry.root.components().skip(1)).collect())
}
