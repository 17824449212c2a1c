//! The life cycle of a mount: creating, attaching, serving and unmounting it.
//!
//! The daemon creates the mount itself, because the fusermount helper would lose the subtype
//! (`findmnt -t fuse.okapifs`). It first creates a detached filesystem (fsopen(2), fsmount(2)), and
//! attaches it to the directory tree (move_mount(2)) after the FUSE handshake. Another process may
//! unmount it at any time and mount something else in its place, so a [`Mount`] only unmounts a
//! filesystem that it knows to be its own.
//!
//! # Replacing a mount
//!
//! If a daemon cannot continue on an older one's connection ([`handover`](super::handover)), it
//! creates a new mount. Programs must never see the bare directory underneath. So the new mount is
//! attached *beneath* the old one (Linux 6.5), and then the old one is detached from the top. The
//! path always leads to one or the other. Open files stay on the mount on which they were opened,
//! and its daemon serves them until the last one is closed.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread::{self, available_parallelism};
use std::time::{Duration, Instant};

use fuser::Session;
use parking_lot::Mutex;
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, UnmountFlags, fsconfig_create,
    fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount,
};
use tokio::runtime::Handle;

use super::adapter::Adapter;
use super::capabilities::REQUEST_BYTES_MAX;
use super::connection::Connection;
use super::forget::{Caches, limit_inodes, release_unused};
use super::handover::{Resumption, Terms};
use super::invalidate;
use super::mount_state::Shared;
use super::mountinfo;
use super::mountpoint::{self, MountError, Place, SUBTYPE, Wanted, detach, umount2};
use super::nfs::NfsServer;
use super::notify::Notifier;
use super::translate::Numbers;
use super::watch::Watch;
use super::workarounds::handshake;
use super::workarounds::listening::Listening;
use okapifs_client::fs::Fs;
use okapifs_runtime::task;

/// How far the kernel reads ahead, in KiB. The client cannot tell these reads from demanded ones,
/// and each page fault causes as many, so the deep window is left to the client's own read-ahead.
const READ_AHEAD_KIB: u32 = 1024;

/// A file that exists if SELinux is enabled.
const SELINUX: &str = "/sys/fs/selinux/enforce";

/// How long the kernel may take between closing the connection and completing the unmount.
const UNMOUNTING: Duration = Duration::from_secs(2);

/// The longest string that fsconfig(2) takes, in bytes.
const SOURCE_BYTES_MAX: usize = 255;

/// A flag of our own among those of mount(2): with `MS_RDONLY`, only the mount is read-only and not
/// the filesystem, as after `mount -o remount,bind,ro`.
const ONLY_THE_MOUNT: libc::c_ulong = libc::MS_BIND;

/// Another flag of our own: the filesystem allows idmapped mounts.
const IDMAP: libc::c_ulong = libc::MS_MOVE;

/// The minimum number of FUSE threads, even on one core, because a thread may block on a page of a
/// program's buffer.
const THREADS_MIN: usize = 2;
/// Each thread locks a buffer of just over 1 MiB in memory. This many fit into the usual
/// RLIMIT_MEMLOCK of 8 MiB, which also applies to root in an unprivileged container.
const THREADS_MAX: usize = 7;

/// The source, mountpoint and options of a mount.
#[derive(Clone, Debug)]
pub struct MountOptions {
    /// The source that `findmnt` shows: the cluster's name exactly as the user wrote it.
    pub source: String,
    /// The directory to mount on.
    pub mountpoint: PathBuf,
    /// The conditions on the mountpoint's current state.
    pub wanted: Wanted,
    /// The generic mount flags.
    pub flags: MountFlags,
    /// How inode numbers are presented to programs.
    pub numbers: Numbers,
    /// SELinux context options, named as in mount(8). They are ignored if SELinux is not enabled.
    pub contexts: Vec<(String, String)>,
}

/// The flags of mount(2), parsed from the option names of mount(8).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MountFlags(libc::c_ulong);

const UNPRIVILEGED: libc::c_ulong = libc::MS_NOSUID | libc::MS_NODEV;

/// Root on any client can store a setuid program or a device, so other machines must not trust them.
impl Default for MountFlags {
    fn default() -> Self {
        Self(UNPRIVILEGED)
    }
}

/// The outcome of an unmount.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unmounted {
    /// The filesystem is unmounted, and [`Mount::run`] returns.
    Now,
    /// The filesystem was busy. It has left the directory tree, but programs keep their open files,
    /// and [`Mount::run`] returns when the last one is closed.
    WhenClosed,
}

/// A mounted filesystem. Shared by the thread that runs it and the one that unmounts it.
pub struct Mount {
    pub(super) mountpoint: PathBuf,
    pub(super) terms: Terms,
    pub(super) fuse_device: File,
    pub(super) threads: usize,
    /// Weak, so that the state is dropped when the connection ends.
    pub(super) shared: Weak<Shared>,
    /// Taken by [`Mount::run`], if the connection was adopted.
    pub(super) resumption: Mutex<Option<Resumption>>,
    connection: Connection,
    gives_way: Arc<AtomicBool>,
    watch: Arc<Watch>,
    /// Taken by [`Mount::run`].
    session: Mutex<Option<Session<Adapter>>>,
}

/// A session that is ready to run, and the state of its adapter.
pub(super) struct Parts {
    pub(super) session: Session<Adapter>,
    pub(super) shared: Arc<Shared>,
    pub(super) fuse_device: File,
    connection: Connection,
    threads: usize,
}

impl Mount {
    /// Mounts `fs`. Requests wait until [`Self::run`] is called. Calls that do not complete at once
    /// continue on `runtime`.
    ///
    /// # Errors
    /// Any [`MountError`]. Nothing stays mounted after an error.
    pub fn new(fs: Arc<Fs>, runtime: Handle, options: &MountOptions) -> Result<Self, MountError> {
        let mountpoint = mountpoint::resolve(&options.mountpoint)?;
        let place = mountpoint::check(&mountpoint, options.wanted)?;
        let device = open_device()?;
        let (filesystem, number, connection) = prepare(&device, &mountpoint, options)?;
        let perform =
            |adapter, device: &File, threads| handshake::perform(adapter, device, threads);
        let (parts, handshake) =
            begin(fs, runtime, (device.into(), connection), &number, options, perform)
                .map_err(MountError::Handshake)?;
        let place = match place {
            // Check again, because another process may have replaced the dead mount.
            Place::Dead => mountpoint::check(&mountpoint, options.wanted)?,
            place => place,
        };
        attach(&filesystem, &mountpoint, place)?;
        raise_read_ahead(&number);
        Ok(Self::of(mountpoint, Terms { device: number, handshake }, parts))
    }

    pub(super) fn of(mountpoint: PathBuf, terms: Terms, parts: Parts) -> Self {
        let Parts { session, shared, fuse_device, connection, threads } = parts;
        shared.fs.journal().put((), &terms);
        Self {
            mountpoint,
            terms,
            fuse_device,
            threads,
            shared: Arc::downgrade(&shared),
            resumption: Mutex::default(),
            connection,
            gives_way: shared.removals.gives_way(),
            watch: Arc::clone(&shared.watch),
            session: Mutex::new(Some(session)),
        }
    }

    /// Sets whether another daemon is about to take over the mountpoint.
    pub fn give_way(&self, gives_way: bool) {
        self.gives_way.store(gives_way, Ordering::SeqCst);
    }

    /// Returns the device number, `MAJOR:MINOR`, which is unique among the mounted filesystems.
    pub fn device(&self) -> &str {
        &self.terms.device
    }

    /// Returns a handle for inspecting or aborting the kernel connection.
    ///
    /// # Errors
    /// When there are no descriptors left.
    pub fn connection(&self) -> io::Result<Connection> {
        self.connection.try_clone()
    }

    /// Serves requests until any process unmounts the filesystem. Buffered data is not flushed, so
    /// call `Fs::shutdown` next.
    ///
    /// # Errors
    /// When the connection to the kernel breaks. The mount then stays in place and returns errors,
    /// because programs would otherwise write to the directory beneath it.
    pub fn run(&self) -> io::Result<()> {
        let Some(session) = self.session.lock().take() else {
            return Ok(());
        };
        let served = thread::scope(|scope| {
            let watch = thread::Builder::new().name("fuse-watch".to_owned());
            watch.spawn_scoped(scope, || {
                // The watch comes second, because its replies must reach the device.
                self.resume();
                self.watch.run();
            })?;
            let served = session.run();
            self.watch.end();
            served
        });
        if let Err(error) = served {
            self.connection.cut()?;
            return Err(error);
        }
        // During an unmount, the kernel closes the connection before it removes the mount.
        // After a forced unmount, the filesystem exists for as long as programs use it.
        let since = Instant::now();
        while self.connection.exists().map_or_else(|| self.is_mounted(), Ok)?
            && mountpoint::is_there(&self.mountpoint)?
        {
            if since.elapsed() > UNMOUNTING {
                return Err(io::Error::other(
                    "it was aborted, or a request has waited for longer than the sysctl fs.fuse.max_request_timeout allows",
                ));
            }
            thread::sleep(Duration::from_millis(5));
        }
        Ok(())
    }

    /// Unmounts the filesystem. Must not be called on the thread of [`Self::run`], which has to
    /// answer requests before the unmount can finish.
    ///
    /// # Errors
    /// When the kernel refuses for a reason other than being in use.
    pub fn unmount(&self) -> io::Result<Unmounted> {
        if !self.is_mounted()? {
            return Ok(Unmounted::Now);
        }
        match umount2(&self.mountpoint, UnmountFlags::empty()) {
            Ok(()) => Ok(Unmounted::Now),
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => {
                detach(&self.mountpoint).map(|()| Unmounted::WhenClosed)
            }
            Err(_) if !self.is_mounted()? => Ok(Unmounted::Now),
            Err(error) => Err(error),
        }
    }

    /// Returns true if this filesystem is the one visible at the mountpoint.
    pub(super) fn is_mounted(&self) -> io::Result<bool> {
        let entry = mountinfo::mounted_at(&self.mountpoint)?;
        Ok(entry.is_some_and(|entry| entry.device == self.device() && entry.is_okapifs()))
    }

    /// Detaches the mount, so that it is not left behind without a daemon.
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
    /// Unmounts a new mount that never ran, because every access to it would hang. An adopted one
    /// is left to its keeper.
    fn drop(&mut self) {
        if self.session.get_mut().is_some() && self.resumption.get_mut().is_none() {
            self.clean_up();
        }
    }
}

impl MountFlags {
    /// Applies a mount(8) option such as `ro` or `nosuid`. Returns false if the option is not a
    /// flag of mount(2). Later options win, so an `exec` after `user` allows execution.
    pub fn set(&mut self, option: &str) -> bool {
        let (flags, on) = match option {
            "defaults" => (0, true),
            "idmap" => (IDMAP, true),
            "ro" => (libc::MS_RDONLY, true),
            "rw" => (libc::MS_RDONLY, false),
            "nosuid" => (libc::MS_NOSUID, true),
            // mount(8) does not pass `suid` and `dev` on to a helper, so they have other names too.
            "suid" | "allow_suid" => (libc::MS_NOSUID, false),
            "nodev" => (libc::MS_NODEV, true),
            "dev" | "allow_dev" => (libc::MS_NODEV, false),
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

    /// Returns the flags that the kernel shows now, and keeps the one that it never shows.
    pub fn updated(self, shown: Self) -> Self {
        Self(shown.0 | self.0 & IDMAP)
    }

    /// The flags that `/proc/self/mountinfo` shows for a mount and for its filesystem.
    fn shown(mount: &str, filesystem: &str) -> Self {
        let [mount, filesystem] = [mount, filesystem].map(|options| {
            let mut flags = Self(0);
            for option in options.split(',') {
                flags.set(option);
            }
            flags
        });
        let only_the_mount = mount.is_read_only() && !filesystem.is_read_only();
        Self(mount.0 | filesystem.0 | if only_the_mount { ONLY_THE_MOUNT } else { 0 })
    }

    /// Returns the flags for fsconfig(2).
    fn of_filesystem(self) -> impl Iterator<Item = &'static &'static str> {
        let all = [
            (libc::MS_RDONLY, &"ro"),
            (libc::MS_SYNCHRONOUS, &"sync"),
            (libc::MS_DIRSYNC, &"dirsync"),
        ];
        let flags = if self.0 & ONLY_THE_MOUNT == 0 { self.0 } else { self.0 & !libc::MS_RDONLY };
        all.into_iter().filter(move |(flag, _)| flags & flag != 0).map(|(_, name)| name)
    }

    /// Returns the flags for fsmount(2).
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

    /// Returns true if the mount is read-only.
    pub fn is_read_only(self) -> bool {
        self.0 & libc::MS_RDONLY != 0
    }

    /// Returns true if a change of a directory must be durable when its call returns.
    pub fn syncs_directories(self) -> bool {
        self.0 & (libc::MS_DIRSYNC | libc::MS_SYNCHRONOUS) != 0
    }

    /// Returns true if reads do not update the access time.
    pub fn is_no_atime(self) -> bool {
        self.0 & libc::MS_NOATIME != 0
    }
}

/// The current flags of the OkapiFS mount at `path`, alive or dead, including changes by `remount`.
pub fn flags_at(path: &Path) -> io::Result<Option<MountFlags>> {
    let ours = mountinfo::mounted_at(path)?.filter(|entry| entry.is_okapifs());
    Ok(ours.map(|entry| MountFlags::shown(&entry.mount_options, &entry.filesystem_options)))
}

/// Attaches a placeholder without a daemon, for a filesystem that cannot be mounted yet. Programs
/// get errors from it, as they do after a daemon has died, and cannot mistake the bare directory
/// for the filesystem.
///
/// # Errors
/// The same as for [`Mount::new`].
pub fn reserve(options: &MountOptions) -> Result<Connection, MountError> {
    let mountpoint = mountpoint::resolve(&options.mountpoint)?;
    let place = mountpoint::check(&mountpoint, options.wanted)?;
    let (filesystem, _, connection) = prepare(&open_device()?, &mountpoint, options)?;
    attach(&filesystem, &mountpoint, place)?;
    Ok(connection)
}

/// Creates a detached filesystem, and returns it with its device number and connection.
fn prepare(
    device: &OwnedFd,
    mountpoint: &Path,
    options: &MountOptions,
) -> Result<(OwnedFd, String, Connection), MountError> {
    let failed = |source| MountError::Mount { path: mountpoint.to_owned(), source };
    let filesystem = create(device, options).map_err(|source| refusal(mountpoint, source))?;
    let number = number_of(&filesystem, Path::new(""), AtFlags::EMPTY_PATH).map_err(failed)?;
    let connection = Connection::of(&number).map_err(failed)?;
    Ok((filesystem, number, connection))
}

/// Explains why the kernel has refused to create or attach a filesystem.
fn refusal(mountpoint: &Path, source: io::Error) -> MountError {
    match source.raw_os_error() {
        Some(libc::EPERM | libc::EACCES) => MountError::NotPermitted,
        Some(libc::ENODEV) => MountError::NoDevice,
        _ => MountError::Mount { path: mountpoint.to_owned(), source },
    }
}

fn threads_for(processors: usize) -> usize {
    processors.clamp(THREADS_MIN, THREADS_MAX)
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

/// Sets up the adapter and cache invalidation. `handshake` starts a session with that many threads.
pub(super) fn begin<T>(
    fs: Arc<Fs>,
    runtime: Handle,
    (fuse_device, connection): (File, Connection),
    number: &str,
    options: &MountOptions,
    handshake: impl FnOnce(Adapter, &File, usize) -> io::Result<(Session<Adapter>, T)>,
) -> io::Result<(Parts, T)> {
    let (invalidations, queue) = std::sync::mpsc::channel();
    let notifier = Arc::new(Notifier::new(fuse_device.try_clone()?.into()));
    let listening = Listening::new(fuse_device.try_clone()?.into(), connection.try_clone()?);
    let (numbers, at) = ((number.to_owned(), options.numbers), options.mountpoint.clone());
    let shared =
        Arc::new(Shared::new(Arc::clone(&fs), numbers, at, Arc::clone(&notifier), invalidations));
    let allows_idmap = options.flags.0 & IDMAP != 0;
    let threads = threads_for(available_parallelism().map_or(1, usize::from));
    let adapter = Adapter {
        mine: Arc::clone(&shared),
        runtime: runtime.clone(),
        allows_idmap,
        nfs_server: NfsServer::new(),
    };
    let (session, outcome) = handshake(adapter, &fuse_device, threads)?;
    notifier.begin(session.notifier());
    invalidate::start(notifier, queue)?;
    task::spawn_on(&runtime, release_unused(Arc::downgrade(&shared)));
    task::spawn_on(&runtime, limit_inodes(Arc::downgrade(&shared)));
    fs.activity.set_programs(Arc::<Watch>::clone(&shared.watch));
    fs.kernel_is(Arc::new(Caches::new(listening, &shared, runtime)));
    Ok((Parts { session, shared, fuse_device, connection, threads }, outcome))
}

/// Creates a mount that is not attached to the directory tree. It disappears if the descriptor is
/// closed.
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
    // Only root gets this far, because the kernel lets no other user mount.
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

/// Attaches a filesystem to the directory tree.
fn attach(filesystem: &OwnedFd, mountpoint: &Path, place: Place) -> Result<(), MountError> {
    let failed = |source| refusal(mountpoint, source);
    match place {
        Place::Bare => {
            move_mount(filesystem, "", CWD, mountpoint, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
                .map_err(|error| failed(error.into()))?;
        }
        Place::Dead => match attach(filesystem, mountpoint, Place::Mounted) {
            // On an older kernel, the bare directory is visible for a moment.
            Err(MountError::NotBeneath(_)) => {
                mountpoint::clear_dead(mountpoint)?;
                attach(filesystem, mountpoint, Place::Bare)?;
            }
            attached => attached?,
        },
        Place::Mounted => {
            swap(filesystem, mountpoint).map_err(|error| match error.raw_os_error() {
                Some(libc::EINVAL) => MountError::NotBeneath(mountpoint.to_owned()),
                _ => failed(error),
            })?;
        }
    }
    Ok(())
}

/// Attaches `newer` beneath the mount at `mountpoint`, and then detaches that mount. Fails with
/// EINVAL before Linux 6.5.
pub fn swap(newer: &OwnedFd, mountpoint: &Path) -> io::Result<()> {
    let older = look_at(mountpoint)?;
    let beneath = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH
        | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH
        | MoveMountFlags::MOVE_MOUNT_BENEATH;
    move_mount(newer, "", &older, "", beneath)?;
    take_off(&older)
}

/// Opens the root of the mount at `path`. The descriptor keeps referring to this mount if another
/// one replaces it.
fn look_at(path: &Path) -> io::Result<File> {
    OpenOptions::new().read(true).custom_flags(libc::O_PATH | libc::O_NOFOLLOW).open(path)
}

/// Detaches the mount from the directory tree, if it is still attached. Its open files keep
/// working.
fn take_off(root: &File) -> io::Result<()> {
    let path = format!("/proc/self/fd/{}", root.as_raw_fd());
    match rustix::mount::unmount(path, UnmountFlags::DETACH) {
        // Another process has already unmounted it.
        Err(rustix::io::Errno::INVAL) => Ok(()),
        detached => Ok(detached?),
    }
}

/// Unmounts whichever filesystem is visible at `path`, without sending it a request.
///
/// # Errors
/// The error from umount(2). A mount that is in use gives EBUSY unless `lazy` is set. Programs
/// then keep their open files, which fail if `force` is set.
pub fn unmount(path: &Path, force: bool, lazy: bool) -> io::Result<()> {
    let flag = |wanted, flag| if wanted { flag } else { UnmountFlags::empty() };
    umount2(path, flag(force, UnmountFlags::FORCE) | flag(lazy, UnmountFlags::DETACH))
}

/// Returns the device number, `MAJOR:MINOR`, of the filesystem visible at `path`, without sending
/// it a request.
///
/// # Errors
/// When the path does not exist.
pub fn device_at(path: &Path) -> io::Result<String> {
    number_of(CWD, path, AtFlags::NO_AUTOMOUNT | AtFlags::SYMLINK_NOFOLLOW)
}

fn number_of(dir: impl AsFd, path: &Path, flags: AtFlags) -> io::Result<String> {
    let told = statx(dir, path, flags | AtFlags::STATX_DONT_SYNC, StatxFlags::empty())?;
    Ok(format!("{}:{}", told.stx_dev_major, told.stx_dev_minor))
}

/// Raises the kernel's read-ahead through sysfs, because the FUSE protocol cannot raise it. If /sys
/// is read-only, reads are slower.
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
    fn a_large_machine_locks_less_than_8_mib() {
        assert_eq!([1, 4].map(threads_for), [2, 4]);
        assert!(threads_for(256) * ((1 << 20) + 4096) < 8 << 20);
    }

    #[test]
    fn a_denial_by_apparmor_names_the_container_features() {
        let error = refusal(Path::new("/mnt"), io::Error::from_raw_os_error(libc::EACCES));
        assert!(error.to_string().contains("fuse=1,nesting=1"), "{error}");
    }

    #[test]
    fn later_flags_win() {
        assert_eq!(flags("defaults,rw,suid,nosuid,async"), MountFlags::default());
        assert_eq!(flags("allow_suid,allow_dev"), flags("suid,dev"));
        assert!(flags("rw,ro").is_read_only() && !flags("ro,rw").is_read_only());
        assert_eq!(flags("user"), flags("nosuid,nodev,noexec"));
        assert_eq!(flags("user,exec"), flags("owner"));
    }

    #[test]
    fn flags_are_read_back_from_the_mount_table() {
        let shown = MountFlags::shown("ro,nosuid,noexec", "ro,sync,user_id=0,allow_other");
        assert_eq!(shown, flags("ro,nosuid,dev,noexec,sync"));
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
    fn options_that_are_not_mount_flags_are_not_consumed() {
        let mut flags = MountFlags::default();
        for option in ["_netdev", "nofail", "config=/etc/okapifs", "x-systemd.automount", ""] {
            assert!(!flags.set(option), "{option}");
        }
        assert_eq!(flags, MountFlags::default());
    }
}
