//! What the requests of a mount share: the filesystem, what is open, and the few calls that are more than one
//! call of [`Fs`]: opening, writing and changing attributes have duties beside the thing itself, which
//! [`super::modes`] and [`super::privileges`] explain.

use std::sync::Arc;
use std::sync::mpsc::{SendError, Sender};
use std::time::Duration;

use bytes::Bytes;
use fuser::{
    FileAttr, FileHandle, FopenFlags, Generation, INodeNo, ReplyAttr, ReplyCreate, ReplyEntry,
    ReplyWrite,
};
use parking_lot::Mutex;
use tokio::runtime::Handle as Runtime;

use super::answer::at_once;
use super::directory::Directories;
use super::invalidate::Invalidation;
use super::known::{Known, NameKey};
use super::meters;
use super::modes::{Caching, OpenFiles};
use super::notify::Notifier;
use super::privileges::{self, Author};
use super::removals::Removals;
use super::renames::LostRenames;
use super::reply::{Answer, Delivery, Reply};
use super::translate::{self, Nodes, Numbers};
use super::watch::Watch;
use crate::client::fs::{Fs, Handle, OpenMode, Place, SetAttr};
use crate::types::{Attr, Errno, FileKind, Ino};

/// Inode numbers are never used twice, so there are no generations of one.
pub(super) const GENERATION: Generation = Generation(0);

/// What a name leads to that there is not.
pub(super) const NOTHING: INodeNo = INodeNo(0);

/// What the kernel may not believe at all.
const NOT_BELIEVED: Duration = Duration::ZERO;

/// What a request takes along when it leaves the FUSE thread.
pub(super) struct Shared {
    /// The filesystem.
    pub fs: Arc<Fs>,
    /// The number of the mounted filesystem, `MAJOR:MINOR`.
    pub device: String,
    /// Inode numbers.
    pub nodes: Nodes,
    /// The open files.
    pub open_files: Mutex<OpenFiles>,
    /// The open directories.
    pub directories: Directories,
    /// What the kernel knows.
    pub known: Known,
    /// Names that are being removed.
    pub removals: Removals,
    /// Renames that another mount made first.
    pub lost_renames: LostRenames,
    /// Tells the kernel what it did not ask for.
    pub notifier: Arc<Notifier>,
    /// Ends the waits of programs that die.
    pub watch: Arc<Watch>,
    /// Writes that wait until pages are dropped.
    pub invalidations: Sender<Invalidation>,
}

/// A name and its inode, and for how long the kernel may believe both.
pub(super) struct Entry {
    pub attr: FileAttr,
    pub name_for: Duration,
    pub attr_for: Duration,
    name: NameKey,
    /// The attributes of anything but a regular file. They are kept in case another mount removes
    /// the inode while the kernel uses it.
    kept: Option<Attr>,
}

impl Entry {
    /// An entry without attributes, which the kernel may believe for `name_for`.
    pub(super) fn bare(node: INodeNo, kind: FileKind, name_for: Duration) -> Self {
        let attr = translate::bare(node, kind);
        Self { attr, name_for, attr_for: NOT_BELIEVED, name: NameKey::default(), kept: None }
    }
}

/// By what the kernel names an open file from now on, and what it makes of the pages that it keeps of it.
pub(super) type Opened = (FileHandle, FopenFlags);

/// A write request without its data.
#[derive(Clone, Copy)]
pub(super) struct Write {
    /// The file, as the kernel calls it.
    pub node: INodeNo,
    /// The file.
    pub ino: Ino,
    /// Through which handle.
    pub handle: Handle,
    /// Where, in bytes.
    pub offset: u64,
    /// How much, in bytes.
    pub length: u32,
    /// The kernel writes back pages of a mapping, through any writable handle of the file.
    pub from_mapping: bool,
    /// Who writes.
    pub by: Author,
    /// Where the data go.
    pub place: Place,
    /// It is durable when it is answered.
    pub sync: bool,
}

impl Shared {
    /// Nothing is open yet.
    pub(super) fn new(
        fs: Arc<Fs>,
        (device, numbers): (String, Numbers),
        notifier: Arc<Notifier>,
        invalidations: Sender<Invalidation>,
    ) -> Self {
        Self {
            device,
            nodes: Nodes::new(fs.root(), numbers),
            fs,
            open_files: Mutex::default(),
            directories: Directories::default(),
            known: Known::default(),
            removals: Removals::default(),
            lost_renames: LostRenames::default(),
            notifier,
            watch: Arc::new(Watch::new()),
            invalidations,
        }
    }

    /// An inode that has this name in that directory.
    pub(super) fn named(&self, (dir, name): (Ino, &[u8]), attr: &Attr) -> Entry {
        Entry {
            attr: self.nodes.attr(attr),
            name_for: self.fs.tell_name(dir, name, Some(attr.ino)),
            attr_for: self.fs.tell_attr(attr),
            name: NameKey::of(dir, name),
            kept: (attr.kind != FileKind::Regular && !attr.ino.is_past()).then(|| attr.clone()),
        }
    }

    /// Counts a lookup of an entry that is about to be sent.
    pub(super) fn looked_up(&self, entry: &Entry) {
        self.known.looked_up(&entry.attr, entry.name);
        if let Some(attr) = &entry.kept {
            self.fs.may_lose(attr.clone());
        }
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

    /// What was looked up: that there is nothing is worth knowing, too, if it may be believed.
    pub(super) fn found(
        &self,
        (dir, name): (Ino, &[u8]),
        found: Result<Attr, Errno>,
    ) -> Result<Entry, Errno> {
        match found {
            Ok(attr) => Ok(self.named((dir, name), &attr)),
            Err(Errno::NotFound) => match self.fs.tell_name(dir, name, None) {
                Duration::ZERO => Err(Errno::NotFound),
                name_for => Ok(Entry::bare(NOTHING, FileKind::Regular, name_for)),
            },
            Err(errno) => Err(errno),
        }
    }

    /// Sends an inode that was looked up or made.
    pub(super) fn send_entry(&self, reply: Reply<ReplyEntry>, entry: &Entry) {
        let Entry { attr, name_for, attr_for, .. } = entry;
        if attr.ino != NOTHING {
            self.looked_up(entry);
        }
        let delivery =
            reply.send(|reply| reply.entry_with_ttls(attr_for, name_for, attr, GENERATION));
        if delivery == Delivery::Abandoned && attr.ino != NOTHING {
            self.forget(attr.ino, 1);
        }
    }

    /// The kernel has forgotten so many lookups of an inode, or never heard the answer.
    pub(super) fn forget(&self, node: INodeNo, lookups: u64) {
        if self.known.forgets(node, lookups) {
            self.fs.forget(self.nodes.ino(node));
        }
    }

    /// Sends attributes.
    pub(super) fn send_attr(&self, reply: Reply<ReplyAttr>, attr: &Attr) {
        self.known.may_end(self.nodes.node(attr.ino), attr.size);
        reply.send(|reply| reply.attr(&self.fs.tell_attr(attr), &self.nodes.attr(attr)));
    }

    /// Sends attributes of a file whose size was set. The kernel takes that up unless it has given up waiting.
    pub(super) fn send_resized(&self, reply: Reply<ReplyAttr>, attr: &Attr) {
        let (node, end) = (self.nodes.node(attr.ino), attr.size);
        let told = reply.send(|reply| {
            self.known.was_cut_to(node, end);
            reply.attr(&self.fs.tell_attr(attr), &self.nodes.attr(attr));
        });
        if told == Delivery::Abandoned {
            self.known.may_end(node, end);
        }
    }

    /// Somebody is about to change the content of a file: see [`privileges`].
    pub(super) async fn take_privileges(&self, ino: Ino, by: Author) -> Result<(), Errno> {
        privileges::take_from_content(&self.fs, ino, by).await
    }

    /// Changes attributes, and with an owner or the size, what a change of those takes.
    pub(super) async fn setattr(
        &self,
        ino: Ino,
        changes: SetAttr,
        by: Author,
    ) -> Result<Attr, Errno> {
        if translate::is_nothing(&changes) {
            return self.fs.getattr(ino).await;
        }
        if changes.uid.is_some() || changes.gid.is_some() {
            privileges::take_from_owner(&self.fs, ino, by).await?;
        } else if changes.size.is_some() {
            self.take_privileges(ino, by).await?;
        }
        self.fs.setattr(ino, changes).await
    }

    /// Opens a file and decides how the kernel treats it.
    pub(super) async fn open(&self, ino: Ino, mode: OpenMode) -> Result<Opened, Errno> {
        let handle = self.fs.open(ino, mode).await?;
        Ok(self.opened(ino, handle, mode))
    }

    /// Answers who has made and opened a file, which may have a name.
    pub(super) async fn created(
        &self,
        name: Option<(Ino, &[u8])>,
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

    /// Answers a request to create a file with one that is open now.
    pub(super) async fn send_created(
        &self,
        name: Option<(Ino, &[u8])>,
        attr: &Attr,
        (handle, mode): (Handle, OpenMode),
        reply: Reply<ReplyCreate>,
    ) {
        let opened = self.opened(attr.ino, handle, mode);
        let name_for =
            name.map_or(NOT_BELIEVED, |(dir, name)| self.fs.tell_name(dir, name, Some(attr.ino)));
        let (told, attr_for) = (self.nodes.attr(attr), self.fs.tell_attr(attr));
        let key = name.map(|(dir, name)| NameKey::of(dir, name));
        self.known.looked_up(&told, key.unwrap_or_default());
        let (handle, pages) = opened;
        let delivery = reply.send(|reply| {
            reply.created_with_ttls(&attr_for, &name_for, &told, GENERATION, handle, pages);
        });
        if delivery == Delivery::Abandoned {
            self.forget(told.ino, 1);
        }
        self.close_unless(delivery, attr.ino, opened).await;
    }

    /// Remembers an open file and says how the kernel is to treat it.
    pub(super) fn opened(&self, ino: Ino, handle: Handle, mode: OpenMode) -> Opened {
        let caching = self.open_files.lock().open(ino, handle, mode);
        let pages = match caching {
            Caching::Direct => FopenFlags::FOPEN_DIRECT_IO,
            // It is among the open files first: if the version changes from now on, its pages are dropped.
            Caching::Cached => {
                let version = self.fs.settled_version(ino, mode);
                match self.open_files.lock().pages_are_of(ino, version) {
                    true => FopenFlags::FOPEN_KEEP_CACHE,
                    false => FopenFlags::empty(),
                }
            }
        };
        (FileHandle(handle.0), pages)
    }

    /// Closes a file that was opened for somebody who is not there any more: the kernel does not know of it.
    pub(super) async fn close_unless(&self, delivery: Delivery, ino: Ino, (handle, _): Opened) {
        if delivery == Delivery::Abandoned {
            self.close(ino, Handle(handle.0)).await;
        }
    }

    /// Closes a file.
    pub(super) async fn close(&self, ino: Ino, handle: Handle) {
        self.open_files.lock().close(ino, handle);
        self.fs.release(handle).await;
    }

    /// A write that only has to be copied.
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

    /// A write that may wait.
    pub(super) async fn write(&self, write: Write, data: Bytes) -> Result<u64, Errno> {
        if !write.from_mapping {
            self.take_privileges(write.ino, write.by).await?;
        }
        self.fs.write(write.handle, write.place, data, write.sync).await
    }

    /// Tells the kernel by `send` that something up to there was written where it wanted it. It takes that up unless it has given up
    /// waiting.
    pub(super) fn send_reached<R: Answer>(
        &self,
        reply: Reply<R>,
        (node, end): (INodeNo, u64),
        send: impl FnOnce(R),
    ) {
        let told = reply.send(|reply| {
            self.known.wrote_up_to(node, end);
            send(reply);
        });
        if told == Delivery::Abandoned {
            self.known.may_end(node, end);
        }
    }

    /// Answers a write, which begins there in the file, after the pages that it left stale are gone.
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
        meters::WRITTEN.add(length);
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
                let invalidation = Invalidation { node, range, answer: Box::new(answer) };
                if let Err(SendError(unsent)) = self.invalidations.send(invalidation) {
                    (unsent.answer)();
                }
            }
            _ => answer(),
        }
    }
}
