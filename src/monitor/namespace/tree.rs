//! The directory tree: creating, linking and removing names.
//!
//! A directory's inode counts its entries (`size`) and its subdirectories (`nlink` − 2). An inode
//! stores the directory and name of its first link, and `LP` records store the others. So every
//! inode's path can be found, and the tree can be checked in both directions.

use super::acl;
use super::containers;
use super::courtesy;
use super::encryption;
use super::events;
use super::fail::Fail;
use super::file_quota;
use super::gates;
use super::history;
use super::inodes::{At, change_directory, directory, entry, live, named, touch};
use super::keys;
use super::level::{follows, level};
use super::orphans;
use super::records::{Entry, Grant, Inode, LinkName};
use super::sessions;
use super::txn::{Txn, exists, take};
use super::usage;
use crate::migrations::Rule;
use crate::store::StoreError;
use okapifs_protocol::types::level::STOPPAGE_LEVEL;
use okapifs_protocol::types::{
    Attr, Errno, FileKind, Ino, SessionId, Timestamp, VolumeId, limits, sealed,
};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::mutations::{Create, Removed, Reply, TmpFile, check_name};

/// Creates an inode and its directory entry.
pub(super) fn create(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    create: &Create,
) -> Result<Reply, Fail> {
    let parent = directory_for(txn, create)?;
    file_quota::check(txn, parent.volume)?;
    sessions::use_inode_number(txn, at, session, create.ino)?;
    let attr = make(txn, at, &parent, create, at.time)?;
    if !create.wants_delegation() {
        grant_to_creator(txn, at, session, create);
        return Ok(Reply::Inode(attr));
    }
    let has_quota = file_quota::limit(txn, attr.volume)?.is_some();
    if (attr.xattrs > 0 || has_quota) && !follows(txn, Rule::WideDelegations)? {
        return Ok(Reply::Inode(attr));
    }
    grant_to_creator(txn, at, session, create);
    Ok(if has_quota { Reply::HeldUnderQuota(attr) } else { Reply::HeldDirectory(attr) })
}

/// Checks that the entry can be created, and returns its parent directory.
pub(super) fn directory_for(txn: &Txn<'_>, create: &Create) -> Result<Inode, Fail> {
    create.check(encryption::seals_names_in(txn, create.parent)?)?;
    let parent = directory(txn, create.parent)?;
    match entry(txn, create.parent, &create.name)? {
        Some(_) => Err(Errno::Exists.into()),
        None => Ok(parent),
    }
}

/// Writes an inode with these times, and its entry.
pub(super) fn make(
    txn: &mut Txn<'_>,
    at: At,
    parent: &Inode,
    create: &Create,
    time: Timestamp,
) -> Result<Attr, Fail> {
    let mut inode = new_inode(At { time, ..at }, parent, create);
    if !create.target.is_empty() && encryption::seals_names(txn, parent.volume)? {
        inode.size = sealed::text_bytes(&create.target) as u64;
    }
    acl::inherit(txn, at, (create.parent, parent), (create.ino, &mut inode), create.umask)?;
    txn.put(&keys::inode(create.ino), &inode);
    enter(txn, at, create.parent, &create.name, create.ino, create.kind)?;
    usage::change(txn, inode.volume, |usage| usage.inodes += 1)?;
    Ok(inode.attr(create.ino))
}

/// Gives the creator of an inode its grant, if it asked for one.
pub(super) fn grant_to_creator(txn: &mut Txn<'_>, at: At, session: SessionId, create: &Create) {
    if create.open {
        txn.put(&keys::grant(create.ino), &Grant { session, birth: at.op });
    }
}

/// Creates a regular file without a name, which its creator has open.
pub(super) fn create_nameless(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    file: &TmpFile,
) -> Result<Reply, Fail> {
    let ino = file.ino;
    let parent = directory(txn, file.parent)?;
    file_quota::check(txn, parent.volume)?;
    sessions::use_inode_number(txn, at, session, ino)?;

    let mut inode = new_inode(
        at,
        &parent,
        &Create {
            parent: file.parent,
            name: Vec::new(),
            ino,
            kind: FileKind::Regular,
            mode: file.mode,
            umask: file.umask,
            uid: file.uid,
            gid: file.gid,
            rdev: 0,
            target: Vec::new(),
            open: true,
        },
    );
    acl::inherit(txn, at, (file.parent, &parent), (ino, &mut inode), file.umask)?;
    orphans::begin(txn, at, session, (ino, &mut inode), file.linkable);
    txn.put(&keys::inode(ino), &inode);
    let birth = at.op;
    txn.put(&keys::grant(ino), &Grant { session, birth });
    usage::change(txn, inode.volume, |usage| usage.inodes += 1)?;
    Ok(Reply::Inode(inode.attr(ino)))
}

fn new_inode(at: At, parent: &Inode, create: &Create) -> Inode {
    let attr = create.attr(&parent.attr(create.parent), at.time);
    Inode {
        kind: attr.kind,
        mode: attr.mode,
        uid: attr.uid,
        gid: attr.gid,
        size: attr.size,
        stored: attr.stored,
        nlink: attr.nlink,
        rdev: attr.rdev,
        atime: attr.atime,
        mtime: attr.mtime,
        ctime: attr.ctime,
        crtime: attr.crtime,
        dv: attr.dv,
        volume: attr.volume,
        md5: attr.md5,
        birth: at.op,
        parent: create.parent,
        name: create.name.clone(),
        target: create.target.clone(),
        xattr_names: 0,
        pins: 0,
    }
}

/// Adds a hard link to a non-directory, or gives a file that this session created without a name
/// its first name.
pub(super) fn link(
    txn: &mut Txn<'_>,
    at: At,
    session: SessionId,
    ino: Ino,
    (parent, name): (Ino, &[u8]),
) -> Result<Reply, Fail> {
    check_name(name)?;
    let mut inode = live(txn, ino)?;
    let directory = directory(txn, parent)?;
    if inode.is_directory() {
        return Err(Errno::NotPermitted.into());
    }
    let is_first = inode.nlink == 0;
    if is_first {
        orphans::link(txn, session, (ino, &mut inode), (parent, name))?;
    }
    if inode.nlink >= limits::LINKS_MAX {
        return Err(Errno::TooManyLinks.into());
    }
    if inode.volume != directory.volume {
        return Err(Errno::CrossVolume.into());
    }
    if entry(txn, parent, name)?.is_some() {
        return Err(Errno::Exists.into());
    }
    if !is_first {
        let birth = at.op;
        txn.put(&keys::link_name(ino, parent, name), &LinkName { birth });
    }
    enter(txn, at, parent, name, ino, inode.kind)?;
    inode.nlink += 1;
    touch(&mut inode, at);
    txn.put(&keys::inode(ino), &inode);
    Ok(Reply::Inode(inode.attr(ino)))
}

/// The sessions that have an inode open when it loses a name, and the session that removes the
/// name.
#[derive(Clone, Copy)]
pub(super) struct Pinners<'a> {
    pub(super) pinned_by: &'a [SessionId],
    pub(super) author: SessionId,
    /// Whether the command may still change enough records to free the inode, if no session pins
    /// it.
    pub(super) may_free: bool,
}

impl Pinners<'_> {
    pub(super) fn are_others(self) -> bool {
        self.pinned_by.iter().any(|session| *session != self.author)
    }
}

/// Removes a name of a non-directory. If it was the last name, the sessions in `pinners` pin the
/// inode until they close it.
pub(super) fn unlink(
    txn: &mut Txn<'_>,
    at: At,
    parent: Ino,
    name: &[u8],
    pinners: Pinners<'_>,
) -> Result<Reply, Fail> {
    directory(txn, parent)?;
    let entry = entry(txn, parent, name)?.ok_or(Errno::NotFound)?;
    if entry.kind == FileKind::Directory {
        return Err(Errno::IsDirectory.into());
    }
    remove(txn, at, (parent, name), &entry, pinners).map(Reply::Removed)
}

/// Removes an empty directory.
pub(super) fn rmdir(
    txn: &mut Txn<'_>,
    at: At,
    parent: Ino,
    name: &[u8],
    pinners: Pinners<'_>,
) -> Result<Reply, Fail> {
    directory(txn, parent)?;
    let entry = entry(txn, parent, name)?.ok_or(Errno::NotFound)?;
    if entry.kind != FileKind::Directory {
        return Err(Errno::NotDirectory.into());
    }
    check_empty(txn, entry.ino)?;
    note_removed_volume(txn, at, VolumeId::of(entry.ino))?;
    remove(txn, at, (parent, name), &entry, pinners).map(Reply::Removed)
}

/// Adds an event if a directory is a volume. The deletion of a container volume has one already.
fn note_removed_volume(txn: &mut Txn<'_>, at: At, id: VolumeId) -> Result<(), StoreError> {
    if exists(txn, &keys::volume(id))?
        && !exists(txn, &keys::container_volume(id))?
        && level(txn)? >= STOPPAGE_LEVEL
    {
        events::add_about_volume(txn, at, EventKind::VolumeDeleted, id, "the volume was removed")?;
    }
    Ok(())
}

/// Fails if a directory has entries, is a live container volume, or is a volume with snapshots that
/// must not be lost. Otherwise a volume's snapshots are deleted with it.
pub(super) fn check_empty(txn: &mut Txn<'_>, ino: Ino) -> Result<(), Fail> {
    if named(txn, ino)?.size > 0 {
        return Err(Errno::NotEmpty.into());
    }
    match !containers::is_live(txn, ino)? && history::end(txn, VolumeId::of(ino))? {
        true => Ok(()),
        false => Err(Errno::Busy.into()),
    }
}

/// Removes a name from its directory and its inode, and returns the inode's new state.
pub(super) fn remove(
    txn: &mut Txn<'_>,
    at: At,
    name: (Ino, &[u8]),
    entry: &Entry,
    pinners: Pinners<'_>,
) -> Result<Removed, Fail> {
    history::keep_inodes(txn, at, [entry.ino])?;
    remove_kept(txn, at, name, entry, pinners)
}

/// Like `remove`, for an inode that [was already kept](history::keep_inodes).
pub(super) fn remove_kept(
    txn: &mut Txn<'_>,
    at: At,
    (parent, name): (Ino, &[u8]),
    entry: &Entry,
    pinners: Pinners<'_>,
) -> Result<Removed, Fail> {
    leave(txn, at, parent, name, entry.kind)?;
    let mut inode = named(txn, entry.ino)?;
    touch(&mut inode, at);
    inode.nlink = if inode.is_directory() { 0 } else { inode.nlink.saturating_sub(1) };
    let attr = inode.attr(entry.ino);
    gates::guard_removal(txn, at, (parent, name), entry.ino, attr.nlink == 0)?;
    if attr.nlink == 0 {
        courtesy::last_name_removed(txn, at, pinners.author, entry.ino)?;
        orphans::orphan(txn, at, entry.ino, inode, pinners.pinned_by, pinners.may_free)?;
    } else {
        forget_name(txn, entry.ino, &mut inode, parent, name)?;
        txn.put(&keys::inode(entry.ino), &inode);
    }
    Ok(Removed { attr, open_elsewhere: pinners.are_others() })
}

/// Removes one of several names from an inode. If it was the first name, another takes its place.
fn forget_name(
    txn: &mut Txn<'_>,
    ino: Ino,
    inode: &mut Inode,
    parent: Ino,
    name: &[u8],
) -> Result<(), Fail> {
    if (inode.parent, inode.name.as_slice()) != (parent, name) {
        txn.delete(&keys::link_name(ino, parent, name));
        return Ok(());
    }
    let others = take(txn, &keys::link_names(ino), 1)?;
    if let Some(((_, parent, name), _)) = others.into_iter().next() {
        txn.delete(&keys::link_name(ino, parent, &name));
        inode.parent = parent;
        inode.name = name;
    }
    Ok(())
}

/// Adds an entry to a directory.
pub(super) fn enter(
    txn: &mut Txn<'_>,
    at: At,
    parent: Ino,
    name: &[u8],
    ino: Ino,
    kind: FileKind,
) -> Result<(), Fail> {
    encryption::check_name(txn, parent, name)?;
    let birth = at.op;
    txn.put(&keys::entry(parent, name), &Entry { ino, kind, birth });
    change_directory(txn, at, parent, |directory| {
        directory.size += 1;
        directory.nlink += u32::from(kind == FileKind::Directory);
    })
}

/// Removes an entry from a directory.
pub(super) fn leave(
    txn: &mut Txn<'_>,
    at: At,
    parent: Ino,
    name: &[u8],
    kind: FileKind,
) -> Result<(), Fail> {
    txn.delete(&keys::entry(parent, name));
    change_directory(txn, at, parent, |directory| {
        let subdirectory = u32::from(kind == FileKind::Directory);
        directory.size = directory.size.saturating_sub(1);
        directory.nlink = directory.nlink.saturating_sub(subdirectory);
    })
}

/// Replaces one of the names that an inode records, and returns its new attributes.
pub(super) fn rename_link(
    txn: &mut Txn<'_>,
    at: At,
    ino: Ino,
    old: (Ino, &[u8]),
    new: (Ino, &[u8]),
) -> Result<Attr, Fail> {
    gates::guard_removal(txn, at, old, ino, false)?;
    let mut inode = named(txn, ino)?;
    if (inode.parent, inode.name.as_slice()) == old {
        inode.parent = new.0;
        inode.name = new.1.to_vec();
    } else {
        let birth = at.op;
        txn.delete(&keys::link_name(ino, old.0, old.1));
        txn.put(&keys::link_name(ino, new.0, new.1), &LinkName { birth });
    }
    touch(&mut inode, at);
    txn.put(&keys::inode(ino), &inode);
    Ok(inode.attr(ino))
}
