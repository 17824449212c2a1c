//! Creates, finds, grows and deletes container volumes. Both protocols are built on these calls.
//!
//! The monitors hold all state (`monitor::namespace::containers`), so every call can be repeated,
//! on any machine. All calls block.

use std::ffi::OsStr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use anyhow::Context;
use rustix::io::Errno;

use super::calls::{Error, InProgress, repeat};
use super::mount::SharedMount;
use super::options::is_name;
use okapifs_config::find::Cluster;
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::containers::{self, Change, Listing, Settings, State, Volume};
use okapifs_runtime::system::beneath::{Dir, if_there};
use okapifs_tools::admin::{self, payload};

/// How often the mount is checked, and unfinished deletions are continued.
pub(super) const UPKEEP_INTERVAL: Duration = Duration::from_secs(30);
/// How long a deletion waits for the removal of the files, which then continues in the background.
const PURGE_WAIT: Duration = Duration::from_secs(3);
/// Another machine can remove a new directory before it becomes a volume.
const CREATE_ATTEMPTS: usize = 3;

type Convert<'a> = &'a dyn Fn(Ino) -> Result<(), Error>;

pub(super) struct Volumes {
    /// Is called each time, because the machine may join a cluster later.
    pub(super) cluster: Box<dyn Fn() -> anyhow::Result<Cluster> + Send + Sync>,
    pub(super) shared: SharedMount,
    purges: InProgress,
}

impl Volumes {
    pub(super) fn start(
        cluster: impl Fn() -> anyhow::Result<Cluster> + Send + Sync + 'static,
        shared: SharedMount,
    ) -> anyhow::Result<Arc<Self>> {
        let this =
            Arc::new(Self { cluster: Box::new(cluster), shared, purges: InProgress::default() });
        for job in [Self::repair_mount, Self::continue_deletions] {
            let this = Arc::clone(&this);
            repeat(UPKEEP_INTERVAL, move || job(&this))?;
        }
        Ok(this)
    }

    /// Lists all volumes, or the one with this name. Deleted ones are included.
    pub(super) fn list(&self, name: Option<&str>) -> Result<Listing, Error> {
        let request =
            Request::Containers(containers::Request::List { name: name.map(str::to_owned) });
        Ok(admin::run(&(self.cluster)()?, async |admin| {
            payload!(admin.ask(&request).await?, Response::Containers)
        })?)
    }

    /// Returns a live volume, and the listing that says where it is.
    pub(super) fn find(&self, name: &str) -> Result<(Listing, Volume), Error> {
        if is_name(name) {
            let mut listing = self.list(Some(name))?;
            if let Some(volume) = listing.volumes.pop().filter(|it| it.state == State::Live) {
                return Ok((listing, volume));
            }
        }
        Err(Error::NotFound(name.to_owned()))
    }

    /// Returns when a volume was created.
    pub(super) fn created(&self, directory: Ino) -> Result<jiff::Timestamp, Error> {
        let request = Request::Containers(containers::Request::Created { directory });
        Ok(admin::run(&(self.cluster)()?, async |admin| {
            let seconds = payload!(admin.ask(&request).await?, Response::Created)?;
            Ok(jiff::Timestamp::from_second(seconds)?)
        })?)
    }

    /// Creates a volume, or returns the existing one whatever its settings are.
    pub(super) fn create(
        &self,
        name: &str,
        settings: Settings,
    ) -> Result<(Listing, Volume), Error> {
        self.create_with(name, &|directory| self.change(directory, Change::Create(settings)))
    }

    /// Like [`Self::create`]. `convert` turns the empty directory into a volume.
    pub(super) fn create_with(
        &self,
        name: &str,
        convert: Convert<'_>,
    ) -> Result<(Listing, Volume), Error> {
        if !is_name(name) {
            return Err(Error::Invalid(format!(
                "{name:?} is not a valid volume name: use up to 255 letters, digits, _ . and -, beginning with a letter or digit"
            )));
        }
        let mut outcome: Result<(), Error> = Ok(());
        for _ in 0..CREATE_ATTEMPTS {
            let mut listing = self.list(Some(name))?;
            outcome = match listing.volumes.pop() {
                Some(volume) if volume.state == State::Live => return Ok((listing, volume)),
                Some(deleted) => self.purge(&listing, &deleted),
                None => Self::try_create(&self.home(&listing)?, name.as_ref(), convert),
            };
        }
        outcome.and_then(|()| self.find(name))
    }

    pub(super) fn change(&self, directory: Ino, change: Change) -> Result<(), Error> {
        let request = Request::Containers(containers::Request::Change { directory, change });
        Ok(admin::run(&(self.cluster)()?, async |admin| admin.have_done(&request).await)?)
    }

    /// Deletes a volume with its files and its history, if it exists.
    pub(super) fn delete(self: &Arc<Self>, name: &str) -> Result<(), Error> {
        let (listing, volume) = match self.find(name) {
            Err(Error::NotFound(_)) => return Ok(()),
            found => found?,
        };
        self.change(volume.directory, Change::Delete)?;
        let (this, (running, ended)) = (Arc::clone(self), mpsc::channel::<()>());
        let purge = move || {
            this.purge_or_warn(&listing, &volume);
            drop(running);
        };
        std::thread::Builder::new().spawn(purge).context("cannot start a thread")?;
        if ended.recv_timeout(PURGE_WAIT) == Err(mpsc::RecvTimeoutError::Timeout) {
            log::info!("the files of {name} are being removed in the background");
        }
        Ok(())
    }

    /// Opens a directory by its absolute path, or a volume by its name. Follows no symbolic links.
    pub(super) fn open(&self, listing: &Listing, name: &str) -> Result<Dir, Error> {
        let (root, path) = (self.root(listing)?, Path::new(&listing.home).join(name));
        if_there(root.dir(self.shared.relative(&path, &listing.subtree)?))?
            .ok_or_else(|| Error::NotFound(name.to_owned()))
    }

    /// Returns this machine's path of the directory that holds the volumes. Mounts nothing.
    pub(super) fn local_home(&self, listing: &Listing) -> Result<PathBuf, Error> {
        Ok(self
            .shared
            .mount
            .path()
            .join(self.shared.relative(listing.home.as_ref(), &listing.subtree)?))
    }

    fn try_create(home: &Dir, name: &OsStr, convert: Convert<'_>) -> Result<(), Error> {
        let is_new = make_dir(home, name, 0o755)?;
        let raced =
            || Error::Busy(format!("another machine's attempt to create {}", name.display()));
        let found = || if_there(home.metadata(name)).map(|it| it.map(|it| (it.is_dir(), it.ino())));
        let before = found()?.ok_or_else(raced)?;
        if !before.0 {
            return Err(Error::Invalid(format!(
                "{} is not a directory: choose another name",
                home.path_of(name).display()
            )));
        }
        match home.dir(name).map_err(Error::from).and_then(|dir| convert(inode(&dir)?)) {
            // The machine that has removed the directory reports the real reason.
            Err(_) if found()? != Some(before) => Err(raced()),
            Err(Error::Refused(why)) => {
                // The monitors refuse this if another machine has made it a volume meanwhile.
                if is_new && let Err(error) = home.remove(name, true) {
                    log::info!("a new directory stays: {error}");
                }
                Err(Error::Invalid(format!("{} cannot be created: {why}", name.display())))
            }
            outcome => outcome,
        }
    }

    fn purge(&self, listing: &Listing, volume: &Volume) -> Result<(), Error> {
        let _purging = self.purges.begin(format!("the deletion of {}", volume.name))?;
        let home = self.home(listing)?;
        if let Some(dir) = if_there(home.dir(&volume.name))?
            && inode(&dir)? == volume.directory
        {
            dir.empty(&|| {})?;
            if_there(home.remove(volume.name.as_ref(), true))?;
            log::info!("the volume {} is deleted", volume.name);
        }
        Ok(())
    }

    fn purge_or_warn(&self, listing: &Listing, volume: &Volume) {
        match self.purge(listing, volume) {
            Ok(()) | Err(Error::Busy(_)) => {}
            Err(error) => log::warn!("the deletion of {} will be retried: {error}", volume.name),
        }
    }

    fn continue_deletions(&self) -> Result<(), Error> {
        let listing = self.list(None)?;
        for volume in listing.volumes.iter().filter(|it| it.state == State::DeletedHere) {
            self.purge_or_warn(&listing, volume);
        }
        Ok(())
    }

    fn repair_mount(&self) -> Result<(), Error> {
        if self.shared.mount.is_dead()? {
            self.root(&self.list(None)?)?;
        }
        Ok(self.shared.mount.upgrade()?)
    }

    fn root(&self, listing: &Listing) -> Result<Dir, Error> {
        self.shared.open(&(self.cluster)()?, &listing.subtree)
    }

    /// Opens the directory that holds the volumes. The default one is created on first use.
    fn home(&self, listing: &Listing) -> Result<Dir, Error> {
        let (root, path) =
            (self.root(listing)?, self.shared.relative(listing.home.as_ref(), &listing.subtree)?);
        if if_there(root.dir(path))?.is_none() {
            let (parent, name) = root.parent_of(path)?;
            make_dir(&parent, name, 0o700)?;
        }
        Ok(root.dir(path)?)
    }
}

/// Returns false if the name exists already.
fn make_dir(parent: &Dir, name: &OsStr, mode: u32) -> Result<bool, Error> {
    match parent.make_dir(name, mode) {
        Err(error) if error.is(Errno::EXIST) => Ok(false),
        Err(error) if error.is(Errno::ROFS) || error.is(Errno::ACCESS) => Err(Error::Refused(
            format!("{error}: check this machine's permissions with `okapifs client list`"),
        )),
        made => Ok(made.map(|()| true)?),
    }
}

fn inode(dir: &Dir) -> Result<Ino, Error> {
    Ok(Ino(dir.number("", "user.okapifs.ino")?.context("the mount reports no inode numbers")?))
}
