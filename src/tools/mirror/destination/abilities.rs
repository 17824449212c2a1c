//! Finds out what a filesystem keeps, by trying it on a few small files.
//!
//! The filesystem's type does not tell, because mount options and file servers change the answer.
//! Each attribute is set to two values and read back, so that a fixed value is not mistaken for
//! support. A failing or full disk is an error, and not a missing ability.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{File, Metadata};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt, chown};
use std::time::Duration;

use rustix::fs::{
    self, AtFlags, CWD, FileType, Timespec, Timestamps, XattrFlags, ioctl_ficlone, setxattr,
};

use super::calls::{is_full, stored, sync, unless_refused};
use okapifs_protocol::types::acl::{ACCESS_ACL, Acl, is_acl};
use okapifs_protocol::wire::admin::any_of;
use okapifs_runtime::system::beneath::{Dir, PathError, by_descriptor};
use okapifs_runtime::system::copy::{set_mode, xattr, xattr_names};

const SECOND_NS: u64 = 1_000_000_000;
/// The units in which filesystems store times.
const TIME_STEPS_NS: [u64; 7] = [1, 100, 1000, 1_000_000, 10_000_000, SECOND_NS, 2 * SECOND_NS];
const HOLE_BYTES: u64 = 512 << 10;

#[expect(clippy::struct_excessive_bools, reason = "each ability is independent of the others")]
pub(in crate::mirror) struct Abilities {
    pub(super) owners: bool,
    pub(in crate::mirror) modes: bool,
    /// Whether root may ignore modes. A share may treat root as an ordinary user.
    pub(super) is_privileged: bool,
    /// `None` if times cannot be set.
    time_step_ns: Option<u64>,
    pub(super) acls: bool,
    xattrs: bool,
    /// The extended attributes that the filesystem gives to each new file. `None` if it cannot
    /// list any.
    pub(super) own_xattrs: Option<BTreeSet<OsString>>,
    pub(in crate::mirror) hard_links: bool,
    /// Whether link counts and inode numbers show which names share a file.
    pub(in crate::mirror) link_counts: bool,
    pub(super) symlinks: bool,
    /// Whether a symbolic link has its own owner and times. sshfs would change its target instead.
    pub(super) symlink_attributes: bool,
    pub(super) fifos: bool,
    pub(super) holes: bool,
    /// Whether a file can be written out of order.
    pub(super) seeks: bool,
    pub(super) clones: bool,
}

impl Abilities {
    /// Leaves its files in `dir`. `works` makes a synced write, because some filesystems report EIO
    /// for a call that they do not know.
    pub(super) fn probe(dir: &Dir, works: &dyn Fn() -> bool) -> io::Result<Self> {
        let (seeks, clones) = {
            let file = dir.create("file".as_ref())?;
            file.write_all_at(b"x", 0)?;
            let seeks = unless_refused(file.write_all_at(b"x", HOLE_BYTES))?.is_some();
            sync(&file)?;
            (seeks, unless_refused(ioctl_ficlone(dir.create("clone".as_ref())?, &file))?.is_some())
        };
        let file = dir.handle("file")?;
        let path = by_descriptor(&file);
        let own_xattrs = unless_unknown(xattr_names(&path), works)?;
        let own_xattrs =
            own_xattrs.map(|all| all.into_iter().filter(|it| !is_acl(it.as_bytes())).collect());
        let keeps_xattr = |name: &[u8], value: &[u8]| {
            setxattr(&path, name, value, XattrFlags::empty())?;
            Ok(xattr(&path, OsStr::from_bytes(name))? == value)
        };
        let keeps_acl = |user| keeps_xattr(ACCESS_ACL, &Acl::shared_with(user).to_bytes());
        let keeps_owner = |id: u32| {
            chown(&path, Some(id), Some(id + 1))?;
            stored(&file).map(|found| (found.uid(), found.gid()) == (id, id + 1))
        };
        let keeps_mode = |mode: u32| {
            set_mode(&file, mode)?;
            Ok(stored(&file)?.mode() & 0o7777 == mode)
        };
        let hard_links = unless_unknown(dir.link(&file, "hard".as_ref()), works)?.is_some();
        let symlink = made(dir, "soft", fs::symlinkat("file", dir, "soft"))?;
        let symlinks = symlink.is_some_and(|it| it.is_symlink());
        let fifo = made(dir, "fifo", fs::mknodat(dir, "fifo", FileType::Fifo, 0o600.into(), 0))?;
        Ok(Self {
            holes: seeks && stored(&file)?.blocks() * 512 < HOLE_BYTES,
            time_step_ns: time_step_ns(&file)?,
            xattrs: own_xattrs.is_some()
                && keeps_both([b"1", b"2"], |value| keeps_xattr(b"user.probe", value))?,
            modes: keeps_both([0o751, 0o606], keeps_mode)?,
            acls: own_xattrs.is_some() && keeps_both([1000, 1002], keeps_acl)?,
            owners: keeps_both([1000, 1002], keeps_owner)?,
            is_privileged: is_privileged(dir)?,
            // Only FAT lacks both kinds of links. A share may hide hard links that it does not
            // create.
            link_counts: if hard_links { counts_links(dir)? } else { !symlinks && seeks },
            symlink_attributes: symlinks && time_step_ns(&dir.handle("soft")?)?.is_some(),
            fifos: fifo.is_some_and(|it| it.file_type().is_fifo()),
            own_xattrs,
            hard_links,
            symlinks,
            clones,
            seeks,
        })
    }

    /// Returns true if a copy's mtime is as close to the original's as the filesystem allows.
    pub(in crate::mirror) fn has_mtime(&self, copy: &Metadata, original: &Metadata) -> bool {
        mtime_ns(copy).abs_diff(mtime_ns(original)) < u128::from(self.time_step_ns.unwrap_or(1))
    }

    /// Returns true if a change of this copy may also change the copy of another path.
    pub(in crate::mirror) fn may_be_shared(&self, copy: &Metadata) -> bool {
        !copy.is_dir() && (!self.link_counts || copy.nlink() > 1)
    }

    fn all(&self) -> [(bool, &'static str); 9] {
        [
            (self.owners, "owners"),
            (self.modes, "modes"),
            (self.acls, "ACLs"),
            (self.xattrs, "extended attributes"),
            (self.time_step_ns.is_some(), "times"),
            (self.hard_links, "hard links"),
            (self.symlinks, "symbolic links"),
            (self.fifos, "special files"),
            (self.holes, "holes"),
        ]
    }

    /// Describes the limits of the whole mirror, including the files of earlier runs.
    pub(in crate::mirror) fn limits(&self) -> Vec<String> {
        let lacks = Vec::from_iter(self.all().into_iter().filter(|it| !it.0).map(|it| it.1));
        let step = self.time_step_ns.filter(|ns| *ns > 1).map(Duration::from_nanos);
        let sentences = [
            (!lacks.is_empty()).then(|| format!("the destination keeps no {}", any_of(&lacks))),
            step.map(|step| format!("the destination rounds times to {step:?}")),
        ];
        sentences.into_iter().flatten().collect()
    }

    pub(super) fn to_bytes(&self) -> Vec<u8> {
        let flags = self.all().map(|(is_kept, _)| is_kept).into_iter();
        let flags = flags.chain([self.is_privileged, self.symlink_attributes]);
        let flags = String::from_iter(flags.map(|flag| if flag { '1' } else { '0' }));
        format!("{flags} {}\n", self.time_step_ns.unwrap_or(0)).into_bytes()
    }
}

fn unless_unknown<T>(
    done: Result<T, impl Into<io::Error>>,
    works: &dyn Fn() -> bool,
) -> io::Result<Option<T>> {
    unless_refused(done)
        .or_else(|error| if !is_full(&error) && works() { Ok(None) } else { Err(error) })
}

fn keeps_both<T>(values: [T; 2], keeps: impl Fn(T) -> io::Result<bool>) -> io::Result<bool> {
    values.into_iter().try_fold(true, |all, it| Ok(all && unless_refused(keeps(it))? == Some(true)))
}

/// Looks at a new link or special file. The kernel reports EIO if a share has made something else.
fn made(dir: &Dir, name: &str, made: rustix::io::Result<()>) -> io::Result<Option<Metadata>> {
    match made.map_err(dir.error(name)).and_then(|()| dir.metadata(name)) {
        Err(PathError { error, .. }) if is_full(&error) => Err(error),
        found => Ok(found.ok()),
    }
}

fn mtime_ns(file: &Metadata) -> i128 {
    i128::from(file.mtime()) * i128::from(SECOND_NS) + i128::from(file.mtime_nsec())
}

fn time_step_ns(file: &File) -> io::Result<Option<u64>> {
    let mut error_ns = 0;
    for (tv_sec, tv_nsec) in [(1_000_000_001, 999_999_999), (1_200_000_001, 555_555_555)] {
        let time = Timespec { tv_sec, tv_nsec };
        let times = Timestamps { last_access: time, last_modification: time };
        unless_refused(fs::utimensat(CWD, by_descriptor(file), &times, AtFlags::empty()))?;
        let wanted_ns = i128::from(tv_sec) * i128::from(SECOND_NS) + i128::from(tv_nsec);
        error_ns = error_ns.max(mtime_ns(&stored(file)?).abs_diff(wanted_ns));
    }
    Ok(TIME_STEPS_NS.into_iter().find(|step| error_ns < u128::from(*step)))
}

fn counts_links(dir: &Dir) -> io::Result<bool> {
    let (one, other) = (stored(&dir.handle("file")?)?, stored(&dir.handle("hard")?)?);
    Ok((one.nlink(), other.nlink(), one.ino()) == (2, 2, other.ino()))
}

fn is_privileged(dir: &Dir) -> io::Result<bool> {
    let closed = dir.ensure_dir("closed".as_ref())?;
    let handle = closed.handle("")?;
    unless_refused(set_mode(&handle, 0o500))?;
    let is_privileged = unless_refused(closed.make_dir("dir".as_ref(), 0o700))?.is_some();
    unless_refused(set_mode(&handle, 0o700)).map(|_| is_privileged)
}
