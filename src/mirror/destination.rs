//! The directory that holds a mirror, and its state directory:
//!
//! ```text
//! .okapifs-mirror/lock          locked while a run works here
//!                 state         see `state`
//!                 new/          copies that are not finished yet
//!                 moving/       files that are being renamed, see `moves`
//!                 replaced/     old files, see `replaced`
//! ```
//!
//! Root works here in directories that belong to users, so no path follows a symbolic link or leaves
//! the filesystem. A disk that is unmounted meanwhile is not mistaken for its bare mountpoint either.

use std::collections::{BTreeMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use parking_lot::{Mutex, ReentrantMutex};
use rustix::fs::{AtFlags, OFlags, StatxFlags, statx};
use rustix::io::Errno;

use super::replaced::Replaced;
use super::state::State;
use crate::env::system::beneath::{Dir, PathError, hidden_name, if_there};
use crate::env::system::copy::is_allowed;
use crate::text::path::quoted;

/// The name of the state directory.
pub(super) const HOME: &str = ".okapifs-mirror";

#[derive(Debug, thiserror::Error)]
#[error("another run is working on {0}: wait until it has finished")]
pub(super) struct InUse(String);

/// A name leads to a file with another spelling.
#[derive(Debug, thiserror::Error)]
#[error(
    "the destination cannot tell this name from another one in its directory; rename one of them"
)]
struct Collision;

pub(super) struct Destination {
    pub(super) root: Dir,
    home: Dir,
    pub(super) new: Dir,
    pub(super) moving: Dir,
    pub(super) replaced: Replaced,
    pub(super) has_hard_links: bool,
    /// Whether it can hold symbolic links, pipes and the like.
    pub(super) has_special_files: bool,
    /// The exact names in the directories that were looked at, if the filesystem ignores case.
    spellings: Option<Mutex<BTreeMap<PathBuf, HashSet<OsString>>>>,
    /// Held from a look at a name until its change, if the filesystem ignores case.
    turn: ReentrantMutex<()>,
    _lock: File,
}

impl Destination {
    /// Opens and locks a destination. Returns `None` if it has no state directory.
    pub(super) fn open(path: &Path) -> anyhow::Result<Option<Self>> {
        let opened = || {
            let Some(root) = if_missing(Dir::open(path))? else { return Ok(None) };
            if_missing(root.dir(HOME))?.map(|home| Self::enter(root, home)).transpose()
        };
        opened().with_context(|| cannot_use(path))
    }

    /// Creates the state directory, and the destination itself if necessary.
    pub(super) fn create(path: &Path) -> anyhow::Result<Self> {
        let created = || {
            if !path.exists() {
                std::fs::create_dir(path)?;
            }
            let root = Dir::open(path)?;
            let home = root.ensure_dir(HOME.as_ref())?;
            Self::enter(root, home)
        };
        created().with_context(|| cannot_use(path))
    }

    fn enter(root: Dir, home: Dir) -> anyhow::Result<Self> {
        let lock = home.file("lock", OFlags::RDWR).or_else(|_| home.create("lock".as_ref()))?;
        match lock.try_lock() {
            Err(TryLockError::WouldBlock) => return Err(InUse(quoted(&root.path_of(""))).into()),
            locked => locked?,
        }
        let new = home.ensure_dir("new".as_ref())?;
        for (name, _) in new.names()? {
            new.remove_all(&name, &|| {})?;
        }
        let probe = new.create("probe".as_ref())?;
        ensure!(
            probe.metadata()?.uid() == home.metadata("")?.uid(),
            "{HOME} belongs to another user, who could read all old files; move it away"
        );
        let ignores_case = new.metadata("PROBE").is_ok();
        let has_hard_links = is_allowed(new.link(&probe, "hard".as_ref()).map_err(|it| it.error))?;
        let has_special_files =
            is_allowed(rustix::fs::symlinkat("probe", &new, "soft").map_err(io::Error::from))?;
        drop(probe);
        for (name, _) in new.names()? {
            new.remove(&name, false)?;
        }
        Ok(Self {
            moving: home.ensure_dir("moving".as_ref())?,
            replaced: Replaced::new(home.ensure_dir("replaced".as_ref())?),
            spellings: ignores_case.then(Mutex::default),
            turn: ReentrantMutex::new(()),
            _lock: lock,
            root,
            home,
            new,
            has_hard_links,
            has_special_files,
        })
    }

    /// Returns the state, or `None` if it is missing or damaged.
    pub(super) fn load(&self) -> anyhow::Result<Option<State>> {
        let Some(mut file) = if_missing(self.home.regular("state", OFlags::RDONLY))? else {
            return Ok(None);
        };
        let mut bytes = Vec::new();
        file.read_to_end(&mut bytes).map_err(self.home.error("state"))?;
        Ok(State::from_bytes(&bytes))
    }

    /// Replaces the state, atomically and durably.
    pub(super) fn save(&self, state: &State) -> anyhow::Result<()> {
        let (bytes, name) = (state.to_bytes(), OsStr::new("state"));
        let saved = || {
            self.replaced.make_room(bytes.len() as u64, state.copied)?;
            let mut file = self.new.create(name)?;
            file.write_all(&bytes).and_then(|()| file.sync_all()).map_err(self.new.error(name))?;
            drop(file);
            self.new.move_to(name, &self.home, name)?;
            self.home.sync().and_then(|()| self.root.sync())
        };
        saved().with_context(|| cannot_use(&self.root.path_of("")))
    }

    pub(super) fn is_empty(&self) -> Result<bool, PathError> {
        Ok(self.names(Path::new(""))?.is_empty())
    }

    /// Makes all changes durable. FUSE ignores this, so files and directories are also synced one
    /// by one.
    pub(super) fn sync(&self) -> Result<(), PathError> {
        rustix::fs::syncfs(self.root.opened()?).map_err(self.root.error(""))
    }

    /// Returns true if an error means that the whole destination has stopped working.
    pub(super) fn is_broken_by(&self, error: &PathError) -> bool {
        use Errno as E;
        let fatal = [E::IO, E::ROFS, E::NODEV, E::NXIO, E::STALE, E::NOTCONN, E::CONNABORTED];
        error.path.starts_with(self.root.path_of("")) && fatal.into_iter().any(|it| error.is(it))
    }

    /// Lists the mirrored names in a directory.
    pub(super) fn names(&self, dir: &Path) -> Result<Vec<OsString>, PathError> {
        let mut names = Vec::from_iter(self.root.dir(dir)?.names()?.into_iter().map(|it| it.0));
        if dir.as_os_str().is_empty() {
            names.retain(|name| is_content(name));
        }
        Ok(names)
    }

    /// Looks at a path. It is an error if the path leads to a file that is spelled differently.
    pub(super) fn find(&self, path: &Path) -> Result<Option<Metadata>, PathError> {
        let _turn = self.take_turn();
        let found = match self.root.metadata(path) {
            Err(error) if [Errno::NOTDIR, Errno::LOOP].into_iter().any(|it| error.is(it)) => None,
            found => if_missing(found)?,
        };
        if found.is_none() || self.is_spelled(path)? {
            return Ok(found);
        }
        // The kernel caches each spelling separately, so this one may outlive a removed file.
        let uncached = self.root.handle(path).and_then(|handle| {
            let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
            statx(handle, "", flags, StatxFlags::BASIC_STATS).map_err(self.root.error(path))
        });
        match if_missing(uncached)? {
            Some(_) => Err(self.root.error(path)(io::Error::other(Collision))),
            None => Ok(None),
        }
    }

    /// Like [`Self::find`], but a file with another spelling counts as absent.
    pub(super) fn has(&self, path: &Path) -> Result<bool, PathError> {
        match self.find(path) {
            Err(error) if error.error.get_ref().is_some_and(|it| it.is::<Collision>()) => Ok(false),
            found => Ok(found?.is_some()),
        }
    }

    fn is_spelled(&self, path: &Path) -> Result<bool, PathError> {
        let Some(spellings) = &self.spellings else { return Ok(true) };
        let mut spellings = spellings.lock();
        for (dir, name) in path.ancestors().filter_map(|it| it.parent().zip(it.file_name())) {
            if !spellings.contains_key(dir) {
                let names = self.root.dir(dir)?.names()?.into_iter().map(|(name, _)| name);
                spellings.insert(dir.to_owned(), names.collect());
            }
            if !spellings[dir].contains(name) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Records that a path now exists or no longer does.
    fn respell(&self, path: &Path, exists: bool) {
        let Some(spellings) = &self.spellings else { return };
        let mut spellings = spellings.lock();
        let later = spellings.range(path.to_owned()..).map(|(dir, _)| dir.clone());
        for below in Vec::from_iter(later.take_while(|dir| dir.starts_with(path))) {
            spellings.remove(&below);
        }
        let names = path.parent().and_then(|dir| spellings.get_mut(dir));
        match names.zip(path.file_name()) {
            Some((names, name)) if exists => drop(names.insert(name.to_owned())),
            Some((names, name)) => drop(names.remove(name)),
            None => {}
        }
    }

    fn take_turn(&self) -> Option<impl Sized> {
        self.spellings.as_ref().map(|_| self.turn.lock())
    }

    /// Makes sure that a directory is at a path, and sets aside anything else that is there.
    pub(super) fn ensure_dir(&self, path: &Path) -> Result<(), PathError> {
        let _turn = self.take_turn();
        match self.find(path)? {
            Some(found) if found.is_dir() => return Ok(()),
            Some(_) => self.set_aside(path)?,
            None => {}
        }
        let (parent, name) = self.root.parent_of(path)?;
        parent.make_dir(name, 0o700).map(|()| self.respell(path, true))
    }

    /// Removes what is at a path, and keeps it among the replaced files.
    pub(super) fn set_aside(&self, path: &Path) -> Result<(), PathError> {
        let _turn = self.take_turn();
        let (keeper, name) = self.replaced.place_for(path)?;
        self.take(path, &keeper, name)
    }

    /// Moves what is at a path into one of the state directories.
    pub(super) fn take(&self, path: &Path, to: &Dir, new_name: &OsStr) -> Result<(), PathError> {
        let (parent, name) = self.root.parent_of(path)?;
        parent.move_to(name, to, new_name).map(|()| self.respell(path, false))
    }

    /// Moves something from one of the state directories to a path, and sets aside what is there.
    /// Where hard links exist, a file is replaced without a moment in which its name is missing.
    pub(super) fn put(&self, from: &Dir, name: &OsStr, path: &Path) -> Result<(), PathError> {
        let _turn = self.take_turn();
        match self.find(path)? {
            Some(old) if old.is_dir() || !self.has_hard_links || from.metadata(name)?.is_dir() => {
                self.set_aside(path)?;
            }
            Some(_) => {
                let (keeper, kept) = self.replaced.place_for(path)?;
                keeper.link(&self.root.handle(path)?, kept)?;
            }
            None => {}
        }
        let (parent, new_name) = self.root.parent_of(path)?;
        from.move_to(name, &parent, new_name).map(|()| self.respell(path, true))
    }

    /// Creates a file in `new/` with `make`, and puts it at a path. A failure leaves nothing behind.
    pub(super) fn install(
        &self,
        path: &Path,
        make: impl FnOnce(&Dir, &OsStr) -> Result<(), PathError>,
    ) -> Result<(), PathError> {
        let name = hidden_name("copy");
        let installed = make(&self.new, &name).and_then(|()| self.put(&self.new, &name, path));
        if installed.is_err() {
            if_there(self.new.remove(&name, false))?;
        }
        installed.map_err(|error| match error.path.ends_with(&name) {
            true => self.root.error(path)(error.error),
            false => error,
        })
    }
}

/// Returns false for the names at the top of a destination that are not part of the copy: the state
/// directory, and the `lost+found` of a new disk.
pub(super) fn is_content(name: &OsStr) -> bool {
    name != HOME && name != "lost+found"
}

/// Returns `None` only for a name that certainly does not exist.
pub(super) fn if_missing<T>(found: Result<T, PathError>) -> Result<Option<T>, PathError> {
    match found {
        Err(error) if error.is(Errno::NOENT) => Ok(None),
        found => found.map(Some),
    }
}

fn cannot_use(path: &Path) -> String {
    format!(
        "{} cannot be used for a mirror (it must be mounted, writable and not full)",
        quoted(path)
    )
}
