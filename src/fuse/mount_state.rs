//! The state that all requests of a mount share, including the filesystem and the tables of open
//! files.
//!
//! This module also implements the few operations that need more than one call of [`Fs`]. Opening,
//! writing and changing attributes involve extra work, which [`super::cache_mode`] and
//! [`super::privileges`] explain.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::mpsc::{SendError, Sender};
use std::time::Duration;

use bytes::Bytes;
use fuser::{
    FileAttr, FileHandle, FopenFlags, INodeNo, ReplyAttr, ReplyCreate, ReplyEntry, ReplyWrite,
};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle as Runtime;

use super::answer::at_once;
use super::cache_mode::{Caching, OpenFiles};
use super::directory::Directories;
use super::failed_writes::FailedWrites;
use super::inode_table::{InodeTable, NameKey};
use super::invalidate::Invalidation;
use super::metrics;
use super::moved_dir_table::MovedDirs;
use super::notify::Notifier;
use super::privileges::{self, Author, ContentChange, OwnerChange, SetIdChange};
use super::reply::{Answer, Delivery, Reply};
use super::retries::Retries;
use super::translate::{self, Nodes, Numbers};
use super::watch::Watch;
use super::workarounds::pause::Pause;
use super::workarounds::removals::Removals;
use super::workarounds::renames::LostRenames;
use okapifs_client::WalFile;
use okapifs_client::fs::{Fs, Handle, OpenMode, Origin, Place, Preparation, SetAttr};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};

/// The inode number in a negative entry.
pub(super) const NOTHING: INodeNo = INodeNo(0);

/// The timeout for a reply that the kernel must not cache.
const NOT_BELIEVED: Duration = Duration::ZERO;

/// The state that a request takes along when it leaves the FUSE thread.
pub(super) struct Shared {
    /// The filesystem.
    pub fs: Arc<Fs>,
    /// The number of the mounted filesystem, `MAJOR:MINOR`.
    pub device: String,
    /// Translates inode numbers.
    pub nodes: Nodes,
    /// The open files.
    pub open_files: Mutex<OpenFiles>,
    /// The open directories.
    pub directories: Directories,
    /// The inodes that the kernel knows.
    pub known: InodeTable,
    /// See [`Kernel::progress`](okapifs_client::Kernel::progress).
    pub invalidation_steps: AtomicU64,
    /// Held while the client forgets an inode, so that it cannot drop the pin of a new lookup.
    releasing: Mutex<()>,
    /// A listing holds this from building an entry until it has counted the lookup. A recall waits
    /// for that, because it needs the count: see [`Self::entry`].
    pub listing: RwLock<()>,
    /// The system calls that the kernel will not run again.
    pub retries: Arc<Retries>,
    /// Names that are being removed.
    pub removals: Removals,
    /// Renames that another mount made first.
    pub lost_renames: LostRenames,
    /// Directories that another mount has moved.
    pub moved_dirs: MovedDirs,
    /// Sends notifications to the kernel.
    pub notifier: Arc<Notifier>,
    /// Ends the waits of programs that die.
    pub watch: Arc<Watch>,
    /// Brings the mount to rest for a handover.
    pub pause: Arc<Pause>,
    /// Writes that wait until pages are dropped.
    pub invalidations: Sender<Invalidation>,
    /// Writes after which a truncation is refused.
    pub failed_writes: FailedWrites,
}

/// A directory entry and its attributes, with the times for which the kernel may cache each.
pub(super) struct Entry {
    pub attr: FileAttr,
    pub name_for: Duration,
    pub attr_for: Duration,
}

/// The directory and name of an entry, unless the inode is wanted by its number or has no name.
type EntryName<'a> = Option<(Ino, &'a [u8])>;

impl Entry {
    /// Returns an entry without attributes, which the kernel may cache for `name_for`.
    pub(super) fn bare(node: INodeNo, kind: FileKind, name_for: Duration) -> Self {
        Self { attr: translate::bare(node, kind), name_for, attr_for: NOT_BELIEVED }
    }
}

/// The handle of an open file, and the flags that tell the kernel how to treat its pages.
pub(super) type Opened = (FileHandle, FopenFlags);

/// A write request without its data.
#[derive(Clone, Copy)]
pub(super) struct Write {
    /// The kernel's number for the file.
    pub node: INodeNo,
    /// The file.
    pub ino: Ino,
    /// The handle used for the write.
    pub handle: Handle,
    /// The offset in bytes.
    pub offset: u64,
    /// The length in bytes.
    pub length: u32,
    /// True if the kernel is writing back mapped pages. It may use any writable handle of the file.
    pub from_mapping: bool,
    /// The caller.
    pub by: Author,
    /// Where the data goes: at an offset or at the end.
    pub place: Place,
    /// True if the data must be durable before the reply.
    pub sync: bool,
}

impl Shared {
    /// Creates the state of a mount with no open files.
    pub(super) fn new(
        fs: Arc<Fs>,
        (device, numbers): (String, Numbers),
        mountpoint: PathBuf,
        notifier: Arc<Notifier>,
        invalidations: Sender<Invalidation>,
    ) -> Self {
        let journal = &fs.journal().clone();
        Self {
            device,
            nodes: Nodes::new(fs.root(), numbers, journal),
            known: InodeTable::new(journal, fs.memory.kernel_inodes()),
            fs,
            open_files: Mutex::new(OpenFiles::new(journal)),
            directories: Directories::new(numbers, journal),
            invalidation_steps: AtomicU64::new(0),
            releasing: Mutex::default(),
            listing: RwLock::default(),
            retries: Arc::default(),
            removals: Removals::new(journal),
            lost_renames: LostRenames::new(journal),
            moved_dirs: MovedDirs::new(mountpoint),
            failed_writes: FailedWrites::default(),
            notifier,
            watch: Arc::new(Watch::new()),
            pause: Arc::default(),
            invalidations,
        }
    }

    /// Builds an entry. Call [`Self::looked_up`] first, so that a recall knows that the inode is on
    /// its way to the kernel.
    pub(super) fn entry(&self, name: EntryName<'_>, attr: &Attr) -> Entry {
        let name_for =
            name.map_or(NOT_BELIEVED, |(dir, name)| self.fs.tell_name(dir, name, Some(attr.ino)));
        Entry { attr: self.nodes.attr(attr), name_for, attr_for: self.fs.tell_attr(attr) }
    }

    /// Counts a lookup of an entry that is about to be sent.
    pub(super) fn looked_up(&self, name: EntryName<'_>, attr: &Attr) {
        let key = name.map(|(dir, name)| NameKey::of(dir, name));
        self.known.looked_up(&self.nodes.attr(attr), key.unwrap_or_default());
        drop(self.releasing.lock());
        name.inspect(|name| self.fs.locks.wal.learn_name(attr.ino, *name));
        // Another mount may remove the inode while the kernel uses it.
        if attr.kind != FileKind::Regular && !attr.ino.is_past() {
            self.fs.may_lose(attr.clone());
        }
    }

    /// Counts and builds the entry for a request that creates a name. The kernel applies such a
    /// reply even after a later invalidation, so it may not cache it for an inode that it has.
    pub(super) fn new_entry(&self, name: EntryName<'_>, attr: &Attr) -> Entry {
        let is_known = self.known.knows(self.nodes.node(attr.ino));
        self.looked_up(name, attr);
        let entry = self.entry(name, attr);
        if is_known { Entry { attr_for: NOT_BELIEVED, ..entry } } else { entry }
    }

    /// Turns ESTALE into ENOENT if one of these inodes has been removed, as a local filesystem
    /// reports a change to a removed directory.
    pub(super) async fn unless_removed<T>(
        &self,
        inos: &[Ino],
        result: Result<T, Errno>,
    ) -> Result<T, Errno> {
        if matches!(result, Err(Errno::Stale)) {
            for ino in inos {
                if self.fs.if_removed(*ino).await.is_some() {
                    return Err(Errno::NotFound);
                }
            }
        }
        result
    }

    /// Replies that a name does not exist, with a negative entry if the kernel may cache that.
    pub(super) fn send_missing(&self, reply: Reply<ReplyEntry>, (dir, name): (Ino, &[u8])) {
        match self.fs.tell_name(dir, name, None) {
            Duration::ZERO => reply.error(Errno::NotFound),
            name_for => self.send_entry(reply, &Entry::bare(NOTHING, FileKind::Regular, name_for)),
        }
    }

    /// Replies with an entry whose lookup has been counted, or with a negative one.
    pub(super) fn send_entry(&self, reply: Reply<ReplyEntry>, entry: &Entry) {
        let Entry { attr, name_for, attr_for } = entry;
        let delivery = reply.send(|reply| {
            reply.entry_with_ttls(attr_for, name_for, attr, self.nodes.generation(attr.ino));
        });
        if delivery == Delivery::Abandoned && attr.ino != NOTHING {
            self.forget(attr.ino, 1);
        }
    }

    /// Subtracts lookups that the kernel has forgotten, or whose replies it never received.
    pub(super) fn forget(&self, node: INodeNo, lookups: u64) {
        if self.known.forgets(node, lookups) {
            self.release_unless_known(self.nodes.ino(node));
        }
    }

    /// Lets the client forget an inode and drop its pin, unless the kernel knows the inode.
    pub(super) fn release_unless_known(&self, ino: Ino) {
        let (node, _releasing) = (self.nodes.node(ino), self.releasing.lock());
        if !self.known.knows(node) {
            self.fs.locks.wal.unmark(ino, || self.known.knows(node));
            self.fs.forget(ino);
        }
    }

    /// Sends attributes.
    pub(super) fn send_attr(&self, reply: Reply<ReplyAttr>, attr: &Attr) {
        let told = self.nodes.attr(attr);
        self.known.may_have(&told);
        reply.send(|reply| reply.attr(&self.fs.tell_attr(attr), &told));
    }

    /// Sends the attributes of a file whose size was set. The kernel applies the size unless the
    /// request was abandoned.
    pub(super) fn send_resized(&self, reply: Reply<ReplyAttr>, attr: &Attr) {
        let (node, end) = (self.nodes.node(attr.ino), attr.size);
        let told = reply.send(|reply| {
            self.known.was_cut_to(node, end);
            reply.attr(&self.fs.tell_attr(attr), &self.nodes.attr(attr));
            self.known.delivered(node);
        });
        if told == Delivery::Abandoned {
            self.known.may_end(node, end);
        }
    }

    /// Changes attributes. A change of owner, group or size clears the file's privileges first.
    pub(super) async fn setattr(
        &self,
        ino: Ino,
        changes: SetAttr,
        by: Author,
    ) -> Result<Attr, Errno> {
        if translate::is_nothing(&changes) || self.keeps_owner_of_index(ino, changes).await? {
            return self.fs.getattr(ino).await;
        }
        if changes.size.is_some() {
            self.known.mark_unsteady(self.nodes.node(ino));
        }
        let (content, owner) = (ContentChange(&self.fs, ino, by), OwnerChange(&self.fs, ino, by));
        let set_id = changes.mode.and_then(|mode| SetIdChange::of(&self.fs, ino, by, mode));
        let is_file = || self.known.knows_file(self.nodes.node(ino));
        let first: Preparation<'_> = match changes.uid.or(changes.gid) {
            None if changes.size.is_some() => Some(&content),
            None => match &set_id {
                Some(set_id) if is_file() => Some(set_id),
                _ => None,
            },
            Some(_) if is_file() => Some(&owner),
            Some(_) => owner.run_without_grant().await.map(|()| None)?,
        };
        self.fs.setattr_after(first, ino, changes).await
    }

    /// Returns true for a chown of a SQLite index that would change only its ctime. As root, SQLite
    /// makes that call in each of its hundred attempts to open a database. Each would recall the
    /// grant and the lease of the mount that has the database, and stall its writes for seconds.
    async fn keeps_owner_of_index(&self, ino: Ino, changes: SetAttr) -> Result<bool, Errno> {
        let is_chown = translate::is_nothing(&SetAttr { uid: None, gid: None, ..changes });
        if !is_chown || !self.fs.locks.wal.is_marked(ino, WalFile::Index) {
            return Ok(false);
        }
        let attr = self.fs.getattr(ino).await?;
        Ok((changes.uid, changes.gid) == (Some(attr.uid), Some(attr.gid))
            && privileges::are_none(attr.mode)
            && !privileges::has_capabilities(&self.fs, &attr).await?)
    }

    /// Replies to a request that has created and opened a file, with or without a name.
    pub(super) async fn created(
        &self,
        name: EntryName<'_>,
        attr: &Attr,
        (handle, mode): (Handle, OpenMode),
        reply: Reply<ReplyCreate>,
    ) {
        if privileges::are_none(attr.mode) && attr.xattrs == 0 {
            self.fs.looks_for_privileges(attr.ino);
            self.fs.found_no_privileges(attr.ino);
        }
        self.send_created(name, attr, (handle, mode), reply).await;
    }

    /// Replies to a create request with a file that is already open.
    pub(super) async fn send_created(
        &self,
        name: EntryName<'_>,
        attr: &Attr,
        (handle, mode): (Handle, OpenMode),
        reply: Reply<ReplyCreate>,
    ) {
        let opened = self.opened(attr.ino, handle, mode, reply.thread());
        let Entry { attr: told, name_for, attr_for } = self.new_entry(name, attr);
        let ((handle, pages), generation) = (opened, self.nodes.generation(told.ino));
        let delivery = reply.send(|reply| {
            reply.created_with_ttls(&attr_for, &name_for, &told, generation, handle, pages);
        });
        if delivery == Delivery::Abandoned {
            self.forget(told.ino, 1);
        }
        self.close_unless(delivery, attr.ino, opened).await;
    }

    /// Records an open file, and returns its handle and caching flags.
    pub(super) fn opened(&self, ino: Ino, handle: Handle, mode: OpenMode, thread: u32) -> Opened {
        self.fs.activity.note_opener(handle, thread);
        let node = self.nodes.node(ino);
        let view = self.known.view(node, self.fs.session.cached_attr(ino).map(|attr| attr.size));
        let caching = self.open_files.lock().open(ino, (handle, mode), view);
        let pages = match caching {
            Caching::Direct => FopenFlags::FOPEN_DIRECT_IO,
            // The file was added to the open files first, so any later change of version drops its
            // pages.
            Caching::Cached => {
                let version = self.fs.settled_version(ino, OpenMode { no_atime: true, ..mode });
                // A read that must set the access time has to reach this process.
                let keeps = self.known.pages_are_of(node, version)
                    && self.fs.settled_version(ino, mode) == version;
                if keeps { FopenFlags::FOPEN_KEEP_CACHE } else { FopenFlags::empty() }
            }
        };
        (FileHandle(handle.0), pages)
    }

    /// Closes a newly opened file if the request was abandoned, because the kernel does not know
    /// the handle.
    pub(super) async fn close_unless(&self, delivery: Delivery, ino: Ino, (handle, _): Opened) {
        if delivery == Delivery::Abandoned {
            self.close(ino, Handle(handle.0)).await;
        }
    }

    pub(super) async fn close(&self, ino: Ino, handle: Handle) {
        self.open_files.lock().close(ino, handle);
        self.fs.release(handle).await;
    }

    /// Performs a write that only needs to copy data. Returns `None` if the write has to wait.
    pub(super) fn try_write(
        &self,
        runtime: &Runtime,
        write: Write,
        data: &[u8],
    ) -> Option<Result<u64, Errno>> {
        let has_nothing_to_lose = write.from_mapping || self.fs.has_no_privileges(write.ino);
        if !has_nothing_to_lose || write.sync {
            return None;
        }
        at_once(runtime, || self.fs.try_write(write.handle, write.place, data))
    }

    /// Performs a write that may wait.
    pub(super) async fn write(&self, write: Write, data: Bytes) -> Result<u64, Errno> {
        let change = ContentChange(&self.fs, write.ino, write.by);
        let origin = if write.from_mapping { Origin::Mapping } else { Origin::Call(Some(&change)) };
        let before = write.from_mapping.then(|| self.fs.foreign_changes(write.ino));
        let written = self.fs.write_from(origin, write.handle, write.place, data, write.sync).await;
        if written.is_ok() && before.is_some_and(|it| it < self.fs.foreign_changes(write.ino)) {
            self.report_mapped_conflict(write.ino);
        }
        written
    }

    /// Reports that the kernel has written back whole pages that are older than another mount's
    /// change. It does not say which of their bytes were modified, so they cannot be merged.
    fn report_mapped_conflict(&self, ino: Ino) {
        metrics::MAPPED_CONFLICTS.add(1);
        if self.open_files.lock().is_first_conflict(ino) {
            log::warn!(
                "inode {ino} (`find MNT -inum {ino}`): another machine wrote to this file while a \
                 program here had changed it through mmap, so bytes may be lost where both used \
                 one page; write with pwrite instead, or give each machine whole pages"
            );
        }
    }

    /// Replies through `send` that data was written up to `end`, at the requested offset. The
    /// kernel applies that to its file size unless the request was abandoned.
    pub(super) fn send_reached<R: Answer>(
        &self,
        reply: Reply<R>,
        (node, end): (INodeNo, u64),
        send: impl FnOnce(R),
    ) {
        let told = reply.send(|reply| {
            self.known.wrote_up_to(node, end);
            send(reply);
            self.known.delivered(node);
        });
        if told == Delivery::Abandoned {
            self.known.may_end(node, end);
        }
    }

    /// Replies to a write after dropping the pages that it left stale. `result` holds the offset at
    /// which the data was written.
    pub(super) fn written(
        self: &Arc<Self>,
        write: Write,
        result: Result<u64, Errno>,
        reply: Reply<ReplyWrite>,
    ) {
        let at = match result {
            Ok(at) => at,
            Err(errno) => return reply.error(errno),
        };
        let Write { node, ino, handle, offset, length: written, from_mapping, .. } = write;
        let length = u64::from(written);
        metrics::WRITTEN.add(length);
        let end = offset + length;
        let as_asked = (at == offset).then_some(at);
        let (my, question) = (Arc::clone(self), reply.question());
        let answer = move || match as_asked {
            Some(_) if !from_mapping => {
                my.send_reached(reply, (node, end), |reply| reply.written(written));
            }
            _ => {
                my.known.may_end(node, end);
                reply.send(|reply| reply.written(written));
            }
        };
        let stale = self.open_files.lock().stale_after_write(ino, handle, as_asked, length);
        match stale {
            Some(range) if !from_mapping => {
                question.begin_to_wait();
                let counted = self.pause.count_call();
                let answer = Box::new(move || {
                    answer();
                    drop(counted);
                });
                let invalidation = Invalidation { node, range, answer };
                if let Err(SendError(unsent)) = self.invalidations.send(invalidation) {
                    (unsent.answer)();
                }
            }
            _ => answer(),
        }
    }
}
