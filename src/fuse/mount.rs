//! A mount from its beginning to its end.
//!
//! The mount is made here rather than by the helper fusermount, which would lose the subtype (`findmnt -t
//! fuse.okapifs`): first the filesystem (fsopen(2), fsmount(2)), which nobody sees yet; it is put into the directory
//! tree (move_mount(2)) when the first words with the kernel are spoken. Somebody else may unmount at any time, and
//! mount something else in the same place: nothing is unmounted here that is not known to be ours.
//!
//! # In the place of another
//!
//! A daemon that takes over from an older one must leave no moment at which a program finds the bare directory below.
//! So its mount is put *beneath* the older one (Linux 6.5), and then that one is taken off the top: who looks at the
//! path sees one or the other. What programs have open stays with the mount they opened it on, which its daemon serves
//! until the last of it is closed.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::{self, available_parallelism};
use std::time::{Duration, Instant};

use fuser::{Config, Session, SessionACL};
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create, fsconfig_set_flag,
    fsconfig_set_string, fsmount, fsopen, move_mount,
};
use tokio::runtime::Handle;

use super::adapter::Adapter;
use super::capabilities::REQUEST_BYTES_MAX;
use super::connection::Connection;
use super::forget::{Caches, release_unused};
use super::listening::Listening;
use super::mountpoint::{
    self, FSTYPE, MountError, Place, SUBTYPE, Wanted, c_string, detach, umount2,
};
use super::notify::Notifier;
use super::shared::Shared;
use super::translate::Numbers;
use super::watch::Watch;
use super::{invalidate, mountinfo};
use crate::client::fs::Fs;

/// How far the kernel reads ahead, in KiB: a few requests, so that all FUSE threads have some.
const READ_AHEAD_KIB: u32 = 4096;

/// What there is where SELinux is on.
const SELINUX: &str = "/sys/fs/selinux/enforce";

/// How long the kernel may take from cutting a connection to having unmounted the filesystem.
const UNMOUNTING: Duration = Duration::from_secs(2);

/// The longest string that fsconfig(2) takes, in bytes.
const SOURCE_BYTES_MAX: usize = 255;

/// A flag of our own among those of mount(2): with `MS_RDONLY`, only the mount is read-only and not
/// the filesystem, as after `mount -o remount,bind,ro`.
const ONLY_THE_MOUNT: libc::c_ulong = libc::MS_BIND;

/// FUSE threads even on a machine with one core: one may be waiting for a page of a program's buffer.
const THREADS_MIN: usize = 2;

/// What is mounted where, and how.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// What `findmnt` shows as the source: the words that named the cluster, as they were written.
    pub source: String,
    /// The directory.
    pub mountpoint: PathBuf,
    /// What may be there already.
    pub wanted: Wanted,
    /// The flags that every filesystem has.
    pub flags: MountFlags,
    /// What programs see as the numbers of inodes.
    pub numbers: Numbers,
    /// What SELinux is to take its files for, by the names that mount(8) gives that; it counts where there is SELinux.
    pub contexts: Vec<(String, String)>,
}

/// The flags of mount(2), by the names that mount(8) gives them.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MountFlags(libc::c_ulong);

/// How an unmounting went.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unmounted {
    /// It is unmounted, and [`Mount::run`] returns.
    Now,
    /// It was in use. It is no longer seen in the directory tree, but programs keep what they have open, and
    /// [`Mount::run`] returns when the last of it is closed.
    WhenClosed,
}

/// A mounted filesystem. Shared by the thread that runs it and the one that unmounts it.
pub struct Mount {
    mountpoint: PathBuf,
    /// `major:minor`, by which the mount is told from a later one in the same place.
    device: String,
    connection: Connection,
    gives_way: Arc<AtomicBool>,
    watch: Arc<Watch>,
    /// Taken by [`Mount::run`].
    session: Mutex<Option<Session<Adapter>>>,
}

impl Mount {
    /// Mounts `fs`. Requests are answered from [`Self::run`] on; until then they wait. What does not end at
    /// once goes on on `runtime`.
    ///
    /// # Errors
    /// All of [`MountError`]; nothing stays mounted then.
    pub fn new(fs: Arc<Fs>, runtime: Handle, options: &MountOptions) -> Result<Self, MountError> {
        let mountpoint = mountpoint::resolve(&options.mountpoint)?;
        let place = mountpoint::check(&mountpoint, options.wanted)?;
        let device = open_device()?;
        let (filesystem, number, connection) = prepare(&device, &mountpoint, options)?;
        let (session, shared) =
            begin(fs, runtime, device, &connection, (number.clone(), options.numbers))
                .map_err(MountError::Handshake)?;
        let place = match place {
            // If it is there still: somebody may have mounted another one.
            Place::Dead => mountpoint::check(&mountpoint, options.wanted)?,
            place => place,
        };
        attach(&filesystem, &mountpoint, place)?;
        raise_read_ahead(&number);
        Ok(Self {
            mountpoint,
            device: number,
            connection,
            gives_way: shared.removals.gives_way(),
            watch: Arc::clone(&shared.watch),
            session: Mutex::new(Some(session)),
        })
    }

    /// Another process is about to take this one's place, or does not after all.
    pub fn give_way(&self, gives_way: bool) {
        self.gives_way.store(gives_way, Ordering::SeqCst);
    }

    /// `MAJOR:MINOR`, which no other mounted filesystem has at the time.
    pub fn device(&self) -> &str {
        &self.device
    }

    /// The connection to the kernel, seen from outside.
    ///
    /// # Errors
    /// When there are no descriptors left.
    pub fn connection(&self) -> io::Result<Connection> {
        self.connection.try_clone()
    }

    /// Answers requests until the filesystem is unmounted, by whomever. What is buffered then is still
    /// buffered: flush it next (`Fs::shutdown`).
    ///
    /// # Errors
    /// When the connection to the kernel breaks. It stays mounted then, and programs get errors from it: without it they would
    /// write to the directory beneath.
    pub fn run(&self) -> io::Result<()> {
        let Some(session) = self.session.lock().take() else {
            return Ok(());
        };
        let served = thread::scope(|scope| {
            let watch = thread::Builder::new().name("fuse-watch".to_owned());
            watch.spawn_scoped(scope, || self.watch.run())?;
            let served = session.run();
            self.watch.end();
            served
        });
        if let Err(error) = served {
            self.connection.cut()?;
            return Err(error);
        }
        // The kernel cuts the connection first when it unmounts.
        let since = Instant::now();
        while self.connection.exists().map_or_else(|| self.is_mounted(), Ok)? {
            if since.elapsed() > UNMOUNTING {
                return Err(io::Error::other(
                    "somebody has cut it, or a request has waited for longer than the sysctl fs.fuse.max_request_timeout allows",
                ));
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Unmounts. To be called on a thread other than [`Self::run`]'s, which has requests to answer before.
    ///
    /// # Errors
    /// When the kernel refuses for a reason other than being in use.
    pub fn unmount(&self) -> io::Result<Unmounted> {
        if !self.is_mounted()? {
            return Ok(Unmounted::Now);
        }
        match umount2(&self.mountpoint, 0) {
            Ok(()) => Ok(Unmounted::Now),
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                detach(&self.mountpoint).map(|()| Unmounted::WhenClosed)
            }
            Err(_) if !self.is_mounted()? => Ok(Unmounted::Now),
            Err(error) => Err(error),
        }
    }

    /// Whether this filesystem, not another one, is what is seen at the mountpoint.
    fn is_mounted(&self) -> io::Result<bool> {
        let entry = mountinfo::mounted_at(&self.mountpoint)?;
        Ok(entry.is_some_and(|entry| entry.device == self.device && entry.fstype == FSTYPE))
    }

    /// Leaves no mount behind that nobody answers.
    fn clean_up(&self) {
        let cleaned = self.is_mounted().and_then(|mounted| match mounted {
            true => detach(&self.mountpoint),
            false => Ok(()),
        });
        if let Err(error) = cleaned {
            log::warn!("cannot unmount {}: {error}", self.mountpoint.display());
        }
    }
}

impl Drop for Mount {
    /// A mount that never ran would let everybody wait who looks at it.
    fn drop(&mut self) {
        if self.session.get_mut().is_some() {
            self.clean_up();
        }
    }
}

impl MountFlags {
    /// Takes one of mount(8)'s options that are flags of mount(2), `ro` and `nosuid` say; whether it is one.
    /// Later ones win, so an `exec` after `user` allows execution.
    pub fn set(&mut self, option: &str) -> bool {
        const UNPRIVILEGED: libc::c_ulong = libc::MS_NOSUID | libc::MS_NODEV;
        let (flags, on) = match option {
            "defaults" => (0, true),
            "ro" => (libc::MS_RDONLY, true),
            "rw" => (libc::MS_RDONLY, false),
            "nosuid" => (libc::MS_NOSUID, true),
            "suid" => (libc::MS_NOSUID, false),
            "nodev" => (libc::MS_NODEV, true),
            "dev" => (libc::MS_NODEV, false),
            "noexec" => (libc::MS_NOEXEC, true),
            "exec" => (libc::MS_NOEXEC, false),
            "noatime" => (libc::MS_NOATIME, true),
            "atime" => (libc::MS_NOATIME, false),
            "nodiratime" => (libc::MS_NODIRATIME, true),
            "diratime" => (libc::MS_NODIRATIME, false),
            "relatime" => (libc::MS_RELATIME, true),
            "norelatime" => (libc::MS_RELATIME, false),
            "sync" => (libc::MS_SYNCHRONOUS, true),
            "async" => (libc::MS_SYNCHRONOUS, false),
            "dirsync" => (libc::MS_DIRSYNC, true),
            "nosymfollow" => (libc::MS_NOSYMFOLLOW, true),
            "symfollow" => (libc::MS_NOSYMFOLLOW, false),
            "user" | "users" => (UNPRIVILEGED | libc::MS_NOEXEC, true),
            "owner" | "group" => (UNPRIVILEGED, true),
            _ => return false,
        };
        self.0 = if on { self.0 | flags } else { self.0 & !flags };
        true
    }

    /// The flags that `/proc/self/mountinfo` shows for a mount and for its filesystem.
    fn shown(mount: &str, filesystem: &str) -> Self {
        let [mount, filesystem] = [mount, filesystem].map(|options| {
            let mut flags = Self::default();
            for option in options.split(',') {
                flags.set(option);
            }
            flags
        });
        let only_the_mount = mount.is_read_only() && !filesystem.is_read_only();
        Self(mount.0 | filesystem.0 | if only_the_mount { ONLY_THE_MOUNT } else { 0 })
    }

    /// Those that fsconfig(2) takes.
    fn of_filesystem(self) -> impl Iterator<Item = &'static &'static str> {
        let all = [
            (libc::MS_RDONLY, &"ro"),
            (libc::MS_SYNCHRONOUS, &"sync"),
            (libc::MS_DIRSYNC, &"dirsync"),
        ];
        let flags = if self.0 & ONLY_THE_MOUNT == 0 { self.0 } else { self.0 & !libc::MS_RDONLY };
        all.into_iter().filter(move |(flag, _)| flags & flag != 0).map(|(_, name)| name)
    }

    /// Those that fsmount(2) takes.
    fn of_mount(self) -> MountAttrFlags {
        let all = [
            (libc::MS_RDONLY, MountAttrFlags::MOUNT_ATTR_RDONLY),
            (libc::MS_NOSUID, MountAttrFlags::MOUNT_ATTR_NOSUID),
            (libc::MS_NODEV, MountAttrFlags::MOUNT_ATTR_NODEV),
            (libc::MS_NOEXEC, MountAttrFlags::MOUNT_ATTR_NOEXEC),
            (libc::MS_NOATIME, MountAttrFlags::MOUNT_ATTR_NOATIME),
            (libc::MS_NODIRATIME, MountAttrFlags::MOUNT_ATTR_NODIRATIME),
            (libc::MS_NOSYMFOLLOW, MountAttrFlags::MOUNT_ATTR_NOSYMFOLLOW),
        ];
        all.into_iter()
            .filter(|(flag, _)| self.0 & flag != 0)
            .map(|(_, attribute)| attribute)
            .collect()
    }

    /// Whether nothing may be written.
    pub fn is_read_only(self) -> bool {
        self.0 & libc::MS_RDONLY != 0
    }

    /// Whether reads leave no time behind.
    pub fn is_no_atime(self) -> bool {
        self.0 & libc::MS_NOATIME != 0
    }
}

/// The current flags of the OkapiFS mount at `path`, alive or dead, including changes by `remount`.
pub(crate) fn flags_at(path: &Path) -> io::Result<Option<MountFlags>> {
    let ours = mountinfo::mounted_at(path)?.filter(|entry| entry.fstype == FSTYPE);
    Ok(ours.map(|entry| MountFlags::shown(&entry.mount_options, &entry.filesystem_options)))
}

/// Keeps the place of a mount that cannot be made yet, with one that nobody serves: programs get an error there, as after a
/// daemon's death, instead of taking the bare directory for the filesystem.
///
/// # Errors
/// Those of [`Mount::new`].
pub fn reserve(options: &MountOptions) -> Result<Connection, MountError> {
    let mountpoint = mountpoint::resolve(&options.mountpoint)?;
    let place = mountpoint::check(&mountpoint, options.wanted)?;
    let (filesystem, _, connection) = prepare(&open_device()?, &mountpoint, options)?;
    attach(&filesystem, &mountpoint, place)?;
    Ok(connection)
}

/// A filesystem that nobody sees yet, its number, and its connection.
fn prepare(
    device: &OwnedFd,
    mountpoint: &Path,
    options: &MountOptions,
) -> Result<(OwnedFd, String, Connection), MountError> {
    let failed = |source| MountError::Mount { path: mountpoint.to_owned(), source };
    let filesystem = create(device, options).map_err(|source| match source.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => MountError::NotPermitted,
        Some(libc::ENODEV) => MountError::NoDevice,
        _ => failed(source),
    })?;
    let number = number_of(&filesystem, Path::new(""), AtFlags::EMPTY_PATH).map_err(failed)?;
    let connection = Connection::of(&number).map_err(failed)?;
    Ok((filesystem, number, connection))
}

fn threads() -> usize {
    available_parallelism().map_or(1, usize::from).max(THREADS_MIN)
}

fn open_device() -> Result<OwnedFd, MountError> {
    match OpenOptions::new().read(true).write(true).open("/dev/fuse") {
        Ok(device) => Ok(device.into()),
        Err(error) => match error.raw_os_error() {
            Some(libc::EPERM | libc::EACCES) => Err(MountError::NotPermitted),
            Some(libc::ENOENT | libc::ENODEV | libc::ENXIO) => Err(MountError::NoDevice),
            _ => Err(MountError::Mountpoint { path: "/dev/fuse".into(), source: error }),
        },
    }
}

/// Speaks the first words with the kernel.
fn begin(
    fs: Arc<Fs>,
    runtime: Handle,
    device: OwnedFd,
    connection: &Connection,
    numbers: (String, Numbers),
) -> io::Result<(Session<Adapter>, Arc<Shared>)> {
    let (invalidations, queue) = invalidate::queue();
    let notifier = Arc::new(Notifier::new(device.try_clone()?));
    let listening = Listening::new(device.try_clone()?, connection.try_clone()?);
    let shared = Shared::new(Arc::clone(&fs), numbers, Arc::clone(&notifier), invalidations);
    let shared = Arc::new(shared);
    let adapter = Adapter::new(Arc::clone(&shared), runtime.clone());
    let mut config = Config::default();
    config.n_threads = Some(threads());
    config.clone_fd = true;
    let session = Session::from_fd(adapter, device, SessionACL::All, config)?;
    notifier.begin(session.notifier());
    runtime.spawn(release_unused(Arc::downgrade(&shared)));
    fs.kernel_is(Arc::new(Caches::new(listening, &shared, runtime)));
    invalidate::start(notifier, queue)?;
    Ok((session, shared))
}

/// The mounted filesystem, not in the directory tree yet: it is gone when the descriptor is closed.
fn create(device: &OwnedFd, options: &MountOptions) -> io::Result<OwnedFd> {
    let context = fsopen("fuse", FsOpenFlags::FSOPEN_CLOEXEC)?;
    let context = context.as_fd();
    for (key, value) in [
        ("subtype", SUBTYPE),
        ("source", &shortened(&options.source)),
        ("fd", &device.as_raw_fd().to_string()),
        ("rootmode", "40000"),
        ("user_id", "0"),
        ("group_id", "0"),
        ("max_read", &REQUEST_BYTES_MAX.to_string()),
    ] {
        fsconfig_set_string(context, key, value)?;
    }
    // Only root gets here: the kernel lets nobody else mount.
    for flag in ["allow_other", "default_permissions"].iter().chain(options.flags.of_filesystem()) {
        fsconfig_set_flag(context, *flag)?;
    }
    if Path::new(SELINUX).exists() {
        for (key, value) in &options.contexts {
            fsconfig_set_string(context, key, value)?;
        }
    }
    fsconfig_create(context)?;
    Ok(fsmount(context, FsMountFlags::FSMOUNT_CLOEXEC, options.flags.of_mount())?)
}

/// Omits the middle of a source that is too long for the kernel, which only displays it.
fn shortened(source: &str) -> String {
    const GAP: &str = "...";
    if source.len() <= SOURCE_BYTES_MAX {
        return source.to_owned();
    }
    let part = (SOURCE_BYTES_MAX - GAP.len()) / 2;
    let boundary = |at: &usize| source.is_char_boundary(*at);
    let head = (0..=part).rev().find(boundary).unwrap_or(0);
    let tail = (source.len() - part..).find(boundary).unwrap_or(source.len());
    format!("{}{GAP}{}", &source[..head], &source[tail..])
}

/// Puts a filesystem into the directory tree.
fn attach(filesystem: &OwnedFd, mountpoint: &Path, place: Place) -> Result<(), MountError> {
    let failed = |source| MountError::Mount { path: mountpoint.to_owned(), source };
    let from_here = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
    match place {
        Place::Bare => {
            move_mount(filesystem, "", CWD, mountpoint, from_here)
                .map_err(|error| failed(error.into()))?;
        }
        Place::Dead => match attach(filesystem, mountpoint, Place::Mounted) {
            // An older kernel: the directory is bare for a moment.
            Err(MountError::NotBeneath(_)) => {
                mountpoint::clear_dead(mountpoint)?;
                attach(filesystem, mountpoint, Place::Bare)?;
            }
            attached => attached?,
        },
        Place::Mounted => {
            let older = look_at(mountpoint).map_err(failed)?;
            let beneath = MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH
                | MoveMountFlags::MOVE_MOUNT_BENEATH
                | from_here;
            move_mount(filesystem, "", &older, "", beneath).map_err(|error| match error {
                rustix::io::Errno::INVAL => MountError::NotBeneath(mountpoint.to_owned()),
                _ => failed(error.into()),
            })?;
            take_off(&older).map_err(failed)?;
        }
    }
    Ok(())
}

/// The root of what is mounted at `path`, itself and not what may be there later.
fn look_at(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path)
}

/// Takes that mount out of the directory tree, if it still is there; what is open on it goes on.
fn take_off(root: &File) -> io::Result<()> {
    let path = c_string(format!("/proc/self/fd/{}", root.as_raw_fd()).as_bytes())?;
    // SAFETY: the string ends with a zero byte and outlives the call.
    let result = unsafe { libc::umount2(path.as_ptr(), libc::MNT_DETACH) };
    match io::Error::last_os_error() {
        _ if result == 0 => Ok(()),
        // Somebody else was quicker.
        error if error.raw_os_error() == Some(libc::EINVAL) => Ok(()),
        error => Err(error),
    }
}

/// Unmounts what is seen at `path`, whosever it is, without asking it anything.
///
/// # Errors
/// What umount(2) says: EBUSY if programs use it, unless it is `lazy` (they keep what they have open).
pub fn unmount(path: &Path, force: bool, lazy: bool) -> io::Result<()> {
    let flag = |wanted, flag| if wanted { flag } else { 0 };
    umount2(path, flag(force, libc::MNT_FORCE) | flag(lazy, libc::MNT_DETACH))
}

/// The number of the filesystem that is seen at `path`, `MAJOR:MINOR`. It is not asked.
///
/// # Errors
/// When nothing has that name.
pub fn device_at(path: &Path) -> io::Result<String> {
    number_of(CWD, path, AtFlags::NO_AUTOMOUNT | AtFlags::SYMLINK_NOFOLLOW)
}

fn number_of(dir: impl AsFd, path: &Path, flags: AtFlags) -> io::Result<String> {
    let told = statx(dir, path, flags | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok(format!("{}:{}", told.stx_dev_major, told.stx_dev_minor))
}

/// The protocol cannot raise it, only this file can. Where /sys is read-only, reading is slower.
fn raise_read_ahead(device: &str) {
    let setting = format!("/sys/class/bdi/{device}/read_ahead_kb");
    if let Err(error) = std::fs::write(&setting, READ_AHEAD_KIB.to_string()) {
        log::info!("cannot raise the kernel's read-ahead ({setting}): {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flags(options: &str) -> MountFlags {
        let mut flags = MountFlags::default();
        for option in options.split(',') {
            assert!(flags.set(option), "{option}");
        }
        flags
    }

    #[test]
    fn later_flags_win() {
        assert_eq!(flags("defaults,rw,suid,async"), MountFlags::default());
        assert!(flags("rw,ro").is_read_only() && !flags("ro,rw").is_read_only());
        assert_eq!(flags("user"), flags("nosuid,nodev,noexec"));
        assert_eq!(flags("user,exec"), flags("owner"));
    }

    #[test]
    fn flags_are_read_back_from_the_mount_table() {
        let shown = MountFlags::shown("ro,nosuid,noexec", "ro,sync,user_id=0,allow_other");
        assert_eq!(shown, flags("ro,nosuid,noexec,sync"));
        assert!(MountFlags::shown("rw", "ro").is_read_only());
        let bound = MountFlags::shown("ro", "rw");
        assert_eq!(bound.of_mount(), MountAttrFlags::MOUNT_ATTR_RDONLY);
        assert_eq!(bound.of_filesystem().count(), 0);
    }

    #[test]
    fn a_long_source_is_shortened_between_characters() {
        let longest = "x".repeat(SOURCE_BYTES_MAX);
        assert_eq!(shortened(&longest), longest);
        let short = shortened(&format!("hos:/{}/ends", "ä".repeat(200)));
        assert!(short.len() <= SOURCE_BYTES_MAX, "{short}");
        assert!(short.starts_with("hos:/ä") && short.ends_with("ä/ends"), "{short}");
    }

    #[test]
    fn what_is_no_flag_is_left_to_others() {
        let mut flags = MountFlags::default();
        for option in ["_netdev", "nofail", "config=/etc/okapifs", "x-systemd.automount", ""] {
            assert!(!flags.set(option), "{option}");
        }
        assert_eq!(flags, MountFlags::default());
    }
}
