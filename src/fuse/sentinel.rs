//! The filesystem of a sentinel: an empty FUSE mount that is attached nowhere, and that sync(2)
//! waits for.
//!
//! Linux does not tell an ordinary FUSE mount of sync(2). From 6.18 it sends SYNCFS to a `fuseblk`
//! mount, which needs a block device: an empty loop device will do. Earlier kernels wait until a
//! file's dirty mtime is written back, if the mount uses the write-back cache. There two files take
//! turns, because dirtying the file that is being written back keeps sync(2) from returning.
//!
//! One process [holds](Holder) the mount, and another one [serves](serve) it. A process that dies
//! with both ends can hang for good.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::os::unix::fs::FileExt;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, InitFlags, KernelConfig,
    LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyWrite, Request,
    Session, SessionACL, WriteFlags,
};
use rustix::fs::{MemfdFlags, Mode, OFlags, memfd_create, openat};
use rustix::mount::{
    FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsconfig_set_string, fsmount,
    fsopen,
};

use okapifs_runtime::system::proc;

/// The first kernel that sends SYNCFS to a `fuseblk` mount.
const SYNCFS_KERNEL: [u32; 2] = [6, 18];
/// The files' names are their inode numbers.
const FILES: [u8; 2] = [2, 3];
const FOR_EVER: Duration = Duration::from_secs(u32::MAX as u64);
/// From Linux 6.15, the kernel ends the wait by itself if the serving process is stopped.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(300);

/// The mount, which ends when this is dropped.
pub struct Holder {
    /// Sends each file to dirty to the thread that has the files open, and receives the result.
    writer: Option<(Sender<u8>, Receiver<io::Result<()>>)>,
    root: OwnedFd,
}

/// The callbacks through which a sentinel's server handles the kernel's requests.
pub trait Visitor: Send + Sync + 'static {
    /// Has the holder [dirty](Holder::dirty) this file.
    fn dirty(&self, file: u8);
    /// Calls `done` once the real mount has saved its changes. This must not block.
    fn sync(&self, done: Box<dyn FnOnce() + Send>);
}

fn has_syncfs() -> bool {
    let release = rustix::system::uname().release().to_string_lossy().into_owned();
    let numbers =
        release.split(|it: char| !it.is_ascii_digit()).map_while(|it| it.parse::<u32>().ok());
    numbers.ge(SYNCFS_KERNEL)
}

impl Holder {
    /// Creates the mount, and returns it with the device from which it is served.
    pub fn mount() -> io::Result<(Self, OwnedFd)> {
        let device = OwnedFd::from(File::options().read(true).write(true).open("/dev/fuse")?);
        let block = has_syncfs().then(empty_loop_device).transpose()?;
        let context =
            fsopen(if block.is_some() { "fuseblk" } else { "fuse" }, FsOpenFlags::FSOPEN_CLOEXEC)?;
        for (key, value) in [
            ("source", block.as_ref().map_or("okapifs-sentinel", |(path, _)| path)),
            ("fd", &device.as_raw_fd().to_string()),
            ("rootmode", "40000"),
            ("user_id", &rustix::process::geteuid().as_raw().to_string()),
            ("group_id", &rustix::process::getegid().as_raw().to_string()),
        ] {
            fsconfig_set_string(context.as_fd(), key, value)?;
        }
        fsconfig_create(context.as_fd())?;
        let root =
            fsmount(context.as_fd(), FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())?;
        Ok((Self { writer: None, root }, device))
    }

    /// Makes the next sync(2) wait. The mount must be served by now.
    pub fn arm(&mut self) -> io::Result<()> {
        if has_syncfs() {
            return Ok(rustix::fs::fstatfs(&self.root).map(drop)?);
        }
        let ((orders, ordered), (done, results)) = (channel(), channel());
        let root = self.root.as_raw_fd();
        thread::Builder::new().name("sentinel files".to_owned()).spawn(move || {
            let opened = open_privately(root);
            for file in ordered {
                let written = match &opened {
                    Ok(files) => files[usize::from(file != FILES[0])].write_all_at(b"x", 0),
                    Err(error) => Err(io::Error::new(error.kind(), error.to_string())),
                };
                // If the holder has gone, the loop ends.
                done.send(written).ok();
            }
        })?;
        self.writer = Some((orders, results));
        self.dirty(FILES[0])
    }

    pub fn dirty(&self, file: u8) -> io::Result<()> {
        let Some((orders, results)) = &self.writer else { return Ok(()) };
        orders.send(file).map_err(io::Error::other)?;
        results.recv().map_err(io::Error::other)?
    }
}

/// Opens the files in a descriptor table that only this thread has.
///
/// A child would otherwise inherit them, and closing them at its exec waits for a running sync(2).
/// That child may be the very daemon for which sync(2) waits.
fn open_privately(root: RawFd) -> io::Result<Vec<File>> {
    let number = root.cast_unsigned();
    for (first, last) in [(number + 1, u32::MAX), (0, number - 1)] {
        // SAFETY: only this thread's copies are closed, and it uses none of them.
        if unsafe { libc::syscall(libc::SYS_close_range, first, last, libc::CLOSE_RANGE_UNSHARE) }
            != 0
        {
            return Err(io::Error::last_os_error());
        }
    }
    // SAFETY: this thread's copy stays open until the thread ends.
    let root = unsafe { BorrowedFd::borrow_raw(root) };
    let open = |name: &u8| Ok(openat(root, name.to_string(), OFlags::RDWR, Mode::empty())?.into());
    FILES.iter().map(open).collect()
}

/// Returns the path of a loop device that disappears once it is closed and unmounted.
fn empty_loop_device() -> io::Result<(String, File)> {
    const LOOP_CTL_GET_FREE: libc::Ioctl = 0x4C82;
    const LOOP_CONFIGURE: libc::Ioctl = 0x4C0A;
    const LO_FLAGS_AUTOCLEAR: u32 = 4;
    /// `struct loop_config` as 32-bit words, and the place of `info.lo_flags` in it.
    const CONFIG_WORDS: usize = 76;
    const FLAGS_AT: usize = 15;
    const ATTEMPTS: usize = 64;
    let open = |path: &str| {
        let opened = File::options().read(true).write(true).open(path);
        opened.map_err(|error| io::Error::new(error.kind(), format!("{path}: {error}")))
    };
    let (control, backing) = (
        open("/dev/loop-control")?,
        File::from(memfd_create("okapifs-sentinel", MemfdFlags::CLOEXEC)?),
    );
    backing.set_len(4096)?;
    let mut config = [0; CONFIG_WORDS];
    (config[0], config[FLAGS_AT]) = (backing.as_raw_fd().cast_unsigned(), LO_FLAGS_AUTOCLEAR);
    for _ in 0..ATTEMPTS {
        // SAFETY: this request takes no argument.
        let number = unsafe { libc::ioctl(control.as_raw_fd(), LOOP_CTL_GET_FREE) };
        if number < 0 {
            break;
        }
        let path = format!("/dev/loop{number}");
        let device = open(&path)?;
        // SAFETY: the kernel only reads the array, which has the size of its structure.
        if unsafe { libc::ioctl(device.as_raw_fd(), LOOP_CONFIGURE, config.as_ptr()) } == 0 {
            return Ok((path, device));
        }
        // Another program may have taken the device first.
    }
    Err(io::Error::last_os_error())
}

/// Answers the kernel until the mount ends. `holder` is the ID of the process that holds it.
pub fn serve(device: OwnedFd, holder: u32, visitor: impl Visitor) -> io::Result<()> {
    let filesystem = Sentinel { holder, visitor };
    Session::from_fd(filesystem, device, SessionACL::All, fuser::Config::default())?.run()
}

struct Sentinel<V> {
    holder: u32,
    visitor: V,
}

fn attr(ino: INodeNo) -> FileAttr {
    FileAttr {
        ino,
        size: 1,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: if ino == INodeNo::ROOT { FileType::Directory } else { FileType::RegularFile },
        perm: 0o700,
        nlink: 1,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 0,
        flags: 0,
    }
}

impl<V: Visitor> Filesystem for Sentinel<V> {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        config
            .add_capabilities(InitFlags::FUSE_WRITEBACK_CACHE)
            .map_err(|_| io::ErrorKind::Unsupported)?;
        if config.capabilities().contains(InitFlags::FUSE_REQUEST_TIMEOUT) {
            config.set_request_timeout(REQUEST_TIMEOUT).expect("it is offered, and fits 16 bits");
        }
        Ok(())
    }

    fn lookup(&self, _: &Request, _: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match FILES.into_iter().find(|file| *name == *file.to_string()) {
            Some(file) => reply.entry(&FOR_EVER, &attr(INodeNo(file.into())), Generation(0)),
            None => reply.error(fuser::Errno::ENOENT),
        }
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&FOR_EVER, &attr(ino));
    }

    fn setattr(
        &self,
        by: &Request,
        ino: INodeNo,
        _: fuser::SetAttr,
        _: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        self.visitor.dirty(FILES[usize::from(ino.0 == u64::from(FILES[0]))]);
        let done = move || reply.attr(&FOR_EVER, &attr(ino));
        // The holder also writes the mtime back, when it closes the files.
        match by.pid() == 0 || proc::is_kernel_thread(by.pid()) {
            true => self.visitor.sync(Box::new(done)),
            false => done(),
        }
    }

    fn syncfs(&self, by: &Request, _: INodeNo, reply: ReplyEmpty) {
        // The kernel also syncs the mount when its holder ends.
        match proc::lineage(by.pid()).first() == Some(&self.holder) {
            true => reply.ok(),
            false => self.visitor.sync(Box::new(|| reply.ok())),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        _: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        reply.data(b"x");
    }

    fn write(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        reply.written(data.len() as u32);
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    /// Each write asks for `security.capability` until it gets this answer.
    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: fuser::ReplyXattr) {
        reply.error(fuser::Errno::ENOSYS);
    }
}
