//! The adapter for the filesystem that holds a mirror. No other code makes a system call there, or
//! interprets its errors.
//!
//! That filesystem may be NTFS, a share or a pool of disks, and may accept a call and ignore it. So
//! each run probes its [`abilities`], but the probe only predicts. Each operation checks its
//! result, and then falls back to a plainer method, returns a [`Loss`](super::report::Loss), or
//! fails for that path alone.
//!
//! | module | job |
//! |---|---|
//! | [`home`] | the state directory and its lock |
//! | [`reader`] | opens a mirror for a restore |
//! | [`names`], [`spellings`], [`staging`] | finds, creates, moves and removes names |
//! | [`residents`] | recognizes other mirrors, servers and nodes |
//! | [`copies`], [`content`] | compares and writes files |
//! | [`attributes`] | owners, modes, extended attributes and times |
//! | [`replaced`], [`room`] | keeps old versions, and deletes them for space |
//!
//! Root works here in directories that belong to users, so no path follows a symbolic link or
//! leaves the filesystem. A disk that is unmounted meanwhile is not mistaken for its bare
//! mountpoint either.

mod abilities;
mod attributes;
mod calls;
mod content;
mod copies;
mod home;
mod names;
mod reader;
mod replaced;
mod residents;
mod room;
mod spellings;
mod staging;

pub(super) use attributes::is_of_the_disk;
pub(super) use content::copy as copy_content;
pub(super) use home::{HOME, InUse, is_content, peek};
pub(super) use reader::Reader;
pub(super) use residents::Resident;
pub(super) use room::Neighbours;

use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::AtomicBool;

use self::abilities::Abilities;
use self::home::Home;
use self::room::Room;
use self::spellings::Spellings;
use self::staging::Staging;
use super::doubts::Check;
use super::layout::Layout;
use super::state::State;
use super::trouble::Trouble;
use okapifs_fuse::disk_of;
use okapifs_runtime::system::beneath::{Dir, PathError, if_missing};
use okapifs_text::path::quoted;

pub(super) struct Destination<'a> {
    root: Dir,
    home: Home,
    staging: Staging,
    moving: Dir,
    room: Room<'a>,
    spellings: Spellings,
    /// Set once a copy could not be moved out of the state directory, as in a pool of disks.
    stages_beside: AtomicBool,
    /// The device and inode of the top directory, if it must be more private than the source.
    private_top: OnceLock<(u64, u64)>,
    pub(super) abilities: Abilities,
}

impl<'a> Destination<'a> {
    /// Opens and locks a destination. Returns `None` if it has no state directory.
    pub(super) fn open(path: &Path, neighbours: Neighbours<'a>) -> anyhow::Result<Option<Self>> {
        let opened = || {
            let Some(root) = if_missing(Dir::open(path))? else { return Ok(None) };
            if_missing(root.dir(HOME))?.map(|_| Self::enter(root, neighbours)).transpose()
        };
        opened().map_err(|error| cannot_use(path, error))
    }

    /// Creates the state directory, and the destination itself if necessary.
    pub(super) fn create(path: &Path, neighbours: Neighbours<'a>) -> anyhow::Result<Self> {
        let created = || {
            match std::fs::create_dir(path) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                created => created?,
            }
            let root = Dir::open(path)?;
            root.ensure_dir(HOME.as_ref())?;
            Self::enter(root, neighbours)
        };
        created().map_err(|error| cannot_use(path, error))
    }

    fn enter(root: Dir, neighbours: Neighbours<'a>) -> anyhow::Result<Self> {
        let home = Home::lock(&root)?;
        let staging = Staging::new(home.dir("new")?);
        staging.clear();
        let mut room = Room::new(&home, neighbours)?;
        room.try_to_make(0)?;
        let abilities = staging.in_slot(|slot| {
            home.make_private(slot)?;
            Abilities::probe(slot, &|| staging.try_write().is_ok()).map_err(slot.error(""))
        });
        staging.clear();
        let (spellings, stages_beside) = Default::default();
        let (moving, abilities) = (home.dir("moving")?, abilities?);
        // Filesystems without hard links have no inodes, and invent their number.
        room.has_inodes = abilities.hard_links;
        let private_top = OnceLock::new();
        Ok(Self {
            root,
            home,
            staging,
            moving,
            room,
            spellings,
            stages_beside,
            private_top,
            abilities,
        })
    }

    /// Returns the state, or `None` if it is missing or damaged. All attributes are in doubt if the
    /// abilities have changed, because the disk may now be mounted in another way.
    pub(super) fn load(&self) -> Result<Option<State>, PathError> {
        let Some(mut state) = self.home.load()? else { return Ok(None) };
        if self.home.read("abilities")?.is_some_and(|old| old != self.abilities.to_bytes()) {
            state.doubts.add_tree(Path::new(""), Check::Times);
        }
        Ok(Some(state))
    }

    /// Replaces the state, atomically and durably.
    pub(super) fn save(&self, state: &State) -> anyhow::Result<()> {
        let (bytes, abilities) = (state.to_bytes(), self.abilities.to_bytes());
        let saved = || {
            self.room.try_to_make(bytes.len() as u64)?;
            self.home.replace("state", &bytes)?;
            if self.home.read("abilities")?.as_ref() != Some(&abilities) {
                self.home.replace("abilities", &abilities)?;
            }
            self.home.remove("suspects")?;
            calls::sync_dir(&self.root)
        };
        saved().map_err(|error| cannot_use(&self.root.path_of(""), error.into()))
    }

    /// Returns the recorded volumes, or none if that file is missing or damaged.
    pub(super) fn layout(&self) -> Result<Layout, PathError> {
        Ok(self.home.read("volumes")?.and_then(|it| Layout::from_bytes(&it)).unwrap_or_default())
    }

    /// Replaces the recorded volumes, atomically and durably.
    pub(super) fn save_layout(&self, layout: &Layout) -> anyhow::Result<()> {
        let bytes = layout.to_bytes();
        let saved = || {
            if self.home.read("volumes")?.as_ref() == Some(&bytes) {
                return Ok(());
            }
            self.room.try_to_make(bytes.len() as u64)?;
            self.home.replace("volumes", &bytes)
        };
        saved().map_err(|error| cannot_use(&self.root.path_of(""), error.into()))
    }

    /// Durably adds a tree to the doubts of the saved state.
    pub(super) fn suspect(&self, path: &Path, check: Check) -> Result<(), PathError> {
        self.home.suspect(path, check)
    }

    /// Makes all changes durable. FUSE ignores this, so files and directories are also synced one
    /// by one.
    pub(super) fn sync(&self) -> Result<(), PathError> {
        self.staging.clear();
        rustix::fs::syncfs(self.root.opened()?).map_err(self.root.error(""))
    }

    /// Records that files which are created later do not belong to this complete copy.
    pub(super) fn mark_complete(&self) -> Result<(), PathError> {
        self.home.replace("complete", b"\n")
    }

    /// Deletes the old versions that are more than a week old.
    pub(super) fn expire(&self) -> Result<(), PathError> {
        self.room.replaced.expire()
    }

    /// Drops the cache of the underlying disk, through which drivers such as ntfs-3g read.
    pub(super) fn drop_disk_cache(&self) {
        if let Ok(Some((_, device))) = disk_of(&self.root.path_of(""))
            && device.starts_with("/dev/")
            && let Err(error) = File::open(&device).and_then(|disk| calls::drop_cache(&disk))
        {
            log::debug!("the cache of {device} stays: {error}");
        }
    }

    fn has_caused(&self, error: &PathError) -> bool {
        error.path.starts_with(self.root.path_of(""))
    }

    /// Returns true if an error means that the whole destination has stopped working. One bad block
    /// causes the same errors, so a small synced write decides.
    pub(super) fn is_broken_by(&self, error: &PathError) -> bool {
        self.has_caused(error)
            && calls::is_fault(&error.error)
            && self.staging.try_write().is_err_and(|it| !calls::is_full(&it.error))
    }
}

fn cannot_use(path: &Path, error: anyhow::Error) -> anyhow::Error {
    if error.is::<InUse>() {
        return error;
    }
    let shown = quoted(path);
    match error.downcast_ref().is_some_and(|it: &PathError| calls::is_full(&it.error)) {
        true => error.context(Trouble::Full.with(format!(
            "the destination is full: free some space, for example in {HOME}/replaced of {shown}"
        ))),
        false => error.context(Trouble::Disk.with(format!(
            "{shown} cannot be used for a mirror (it must be mounted, writable and not full)"
        ))),
    }
}
