//! The FUSE entry points: one method per request type, which maps the request to
//! [`client::fs`](okapifs_client::fs).
//!
//! A request with logic of its own, or whose handler serves several request types, is passed on to
//! [`names`], [`handles`], [`content`], [`listings`] or [`locks`].
//!
//! fuser answers all other requests with ENOSYS, and the kernel does not need them: files have no
//! blocks on a local device, and `default_permissions` makes the kernel check access itself.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use fuser::{
    CopyFileRangeFlags, FallocateFlags, FileHandle, FileType, Filesystem, FopenFlags, INodeNo,
    InitFlags, IoctlFlags, KernelConfig, LockOwner, LockType, Mode, OpenFlags, Owner, PollEvents,
    PollNotifier, RenameFlags, ReplyAttr, ReplyCopyFileRange, ReplyCreate, ReplyData,
    ReplyDirectory, ReplyDirectoryPlus, ReplyEmpty, ReplyEntry, ReplyIoctl, ReplyLock, ReplyLseek,
    ReplyOpen, ReplyPoll, ReplyStatfs, ReplyStatx, ReplyWrite, ReplyXattr, Request, RequestId,
    SecurityContext, StatxAttr, StatxMask, TimeOrNow, Whence, WriteFlags, XattrFlags,
};

use super::adapter::Adapter;
use super::answer::{answer, contained, or_refuse};
use super::attributes::{is_removed_without_xattrs, send_space, send_xattr};
use super::capabilities;
use super::handles::{self, Wanted};
use super::locks;
use super::metrics::{Kind, Subject};
use super::privileges::{self, Author, ContentChange};
use super::reader::Reader;
use super::reply::{Answer, Delivery};
use super::translate::{self, caller, file_type};
use super::{content, feed, listings, names};
use okapifs_client::fs::{Handle, NewInode, Requester, Seek, SetAttr};
use okapifs_client::journal::requests::RESENT;
use okapifs_protocol::types::gates::{EXECUTE, WRITE};
use okapifs_protocol::types::{self, Errno, FileKind, LockKind, LockRange};
use okapifs_protocol::wire::feed::{ATTRIBUTE, TOUCH_ATTRIBUTE};
use okapifs_protocol::wire::queries::{EARLIER_PATH_ATTRIBUTE, PRESENT_LINKS_ATTRIBUTE};
use okapifs_protocol::wire::quotas::OWN_ATTRIBUTE;
use okapifs_runtime::system::mount_sync::SyncIoctl;

impl Filesystem for Adapter {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        capabilities::agree(config, self.allows_idmap);
        self.mine.open_files.lock().maps_direct =
            config.capabilities().contains(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP);
        Ok(())
    }

    fn interrupt(&self, _: &Request, RequestId(request): RequestId) -> Result<(), fuser::Errno> {
        self.mine.watch.interrupt(request);
        Ok(())
    }

    fn lookup(&self, by: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match name.as_bytes() {
            b"." => handles::find(self, by, dir, Wanted::Itself, reply),
            b".." => handles::find(self, by, dir, Wanted::Parent, reply),
            name => names::lookup(self, by, (dir, name), reply),
        }
    }

    fn forget(&self, by: &Request, node: INodeNo, lookups: u64) {
        self.mine.fs.journal().note_request(by.request_id().0);
        contained(|| self.mine.forget(node, lookups));
    }

    fn getattr(&self, by: &Request, node: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        let (ino, thread) = (self.ino(node), by.pid());
        self.inspect(node, by, reply, move |my, reply| async move {
            my.follow_moved_dir(thread, None).await;
            if handle.is_some() {
                my.fs.when_skipped_pages_dropped(ino).await;
            }
            answer!(reply, my.fs.stat(ino).await, |attr| {
                // The kernel passes a handle for a `read` or a seek, which use its cached size.
                match handle {
                    Some(_) => my.tell_end(&attr).await,
                    None => my.tell_growth(&attr, thread).await,
                }
                my.send_attr(reply, &attr);
            });
        });
    }

    fn statx(
        &self,
        by: &Request,
        node: INodeNo,
        _: Option<FileHandle>,
        _: StatxMask,
        reply: ReplyStatx,
    ) {
        let (ino, thread) = (self.ino(node), by.pid());
        self.inspect(node, by, reply, move |my, reply| async move {
            answer!(reply, my.fs.stat(ino).await, |attr| {
                my.tell_growth(&attr, thread).await;
                let told = my.nodes.attr(&attr);
                my.known.may_have(&told);
                let told = StatxAttr { btime: Some(told.crtime), ..told.into() };
                reply.send(|reply| reply.statx(&my.fs.tell_attr(&attr), &told));
            });
        });
    }

    fn setattr(
        &self,
        by: &Request,
        node: INodeNo,
        asked: fuser::SetAttr,
        handle: Option<FileHandle>,
        takes_set_ids: bool,
        reply: ReplyAttr,
    ) {
        let fuser::SetAttr { mode, uid, gid, size, atime, mtime, .. } = asked;
        let ino = self.ino(node);
        if size.is_some()
            && handle.is_some()
            && self.mine.failed_writes.may_include((by.pid(), ino))
        {
            return reply.refuse(Errno::Io);
        }
        let is_touch = [atime, mtime].iter().flatten().all(|it| matches!(it, TimeOrNow::Now));
        let [atime, mtime] = translate::times([atime, mtime], self.mine.fs.session.now());
        let changes = SetAttr { mode: mode.map(|it| it.bits()), uid, gid, size, atime, mtime };
        let author = match size {
            Some(_) => Author::of(by, takes_set_ids),
            None => Author::by_user(by),
        };
        let reader = Reader::of(by);
        self.change(Kind::Change, by, reply, vec![(ino, None)], move |my, reply| async move {
            let changed = async {
                if let Some(squash) = reader.squashed(&my) {
                    Box::pin(squash.may_set(&my.fs, ino, &changes, (is_touch, handle.is_some())))
                        .await?;
                }
                // Only ftruncate passes a file handle.
                if let Some(FileHandle(handle)) = handle.filter(|_| changes.size.is_some()) {
                    my.fs.check_handle(Handle(handle))?;
                }
                my.setattr(ino, changes, author).await
            };
            answer!(reply, changed.await, |attr| match changes.size {
                Some(_) => my.send_resized(reply, &attr),
                None => my.send_attr(reply, &attr),
            });
        });
    }

    fn readlink(&self, by: &Request, node: INodeNo, reply: ReplyData) {
        let (ino, reader) = (self.ino(node), Reader::of(by));
        self.begin(Kind::Lookup.on(ino), by, reply, move |my, reply| async move {
            if let Err(errno) = reader.may_open(&my, ino, libc::O_RDONLY).await {
                return reply.error(errno);
            }
            answer!(reply, my.fs.readlink(ino).await, |target| {
                reply.send(|reply| reply.data(&target));
            });
        });
    }

    fn mknod(
        &self,
        by: &Request,
        dir: INodeNo,
        name: &OsStr,
        kind: FileType,
        mode: Mode,
        umask: Mode,
        rdev: u32,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let kind = or_refuse!(reply, translate::node_kind(kind));
        let new = NewInode { kind, mode: mode.bits(), rdev, target: Vec::new() };
        names::make(self, by, caller(owner, umask), (dir, name.as_bytes()), new, reply);
    }

    fn mkdir(
        &self,
        by: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let (kind, mode) = (FileKind::Directory, mode.bits());
        let new = NewInode { kind, mode, rdev: 0, target: Vec::new() };
        names::make(self, by, caller(owner, umask), (dir, name.as_bytes()), new, reply);
    }

    fn symlink(
        &self,
        by: &Request,
        dir: INodeNo,
        name: &OsStr,
        target: &Path,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let target = target.as_os_str().as_bytes().to_vec();
        let new = NewInode { kind: FileKind::Symlink, mode: 0o777, rdev: 0, target };
        names::make(self, by, caller(owner, Mode::empty()), (dir, name.as_bytes()), new, reply);
    }

    fn unlink(&self, by: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (thread, dir, name) = (by.pid(), self.ino(dir), name.as_bytes().to_vec());
        let changed = vec![(dir, Some(name.clone()))];
        self.change(Kind::Change, by, reply, changed, move |my, reply| async move {
            answer!(reply, my.unlink((thread, dir, name)).await, |()| reply.ok());
        });
    }

    fn rmdir(&self, by: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        let (dir, name) = (self.ino(dir), name.as_bytes().to_vec());
        let changed = vec![(dir, Some(name.clone()))];
        self.change(Kind::Change, by, reply, changed, move |my, reply| async move {
            let removed = my.fs.rmdir(dir, &name).await;
            answer!(reply, my.unless_removed(&[dir], removed).await, |()| reply.ok());
        });
    }

    fn rename(
        &self,
        by: &Request,
        dir: INodeNo,
        name: &OsStr,
        new_dir: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        whiteout: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let (from, to) = ((dir, name.as_bytes()), (new_dir, new_name.as_bytes()));
        let whiteout = whiteout.map(|owner| caller(owner, Mode::empty()));
        names::rename(self, by, from, to, (flags.bits(), whiteout), reply);
    }

    fn link(&self, by: &Request, node: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let (ino, dir, name) = (self.ino(node), self.ino(dir), name.as_bytes().to_vec());
        let (changed, reader) = (vec![(dir, Some(name.clone())), (ino, None)], Reader::of(by));
        self.change(Kind::Change, by, reply, changed, move |my, reply| async move {
            if let Some(squash) = reader.squashed(&my)
                && let Err(errno) = squash.may_link(&my.fs, ino).await
            {
                return reply.error(errno);
            }
            let linked = my.fs.link(ino, dir, &name).await;
            let linked = my.unless_removed(&[dir], linked).await;
            answer!(reply, linked, |attr| {
                my.send_entry(reply, &my.new_entry(Some((dir, &name)), &attr));
            });
        });
    }

    fn open(&self, by: &Request, node: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        let (ino, mode, reader) = (self.ino(node), translate::open_mode(flags.0), Reader::of(by));
        or_refuse!(reply, self.admit_opener(by));
        self.begin(Kind::Open.on(ino), by, reply, move |my, reply| async move {
            if let Err(errno) = reader.may_open(&my, ino, flags.0).await {
                return reply.error(errno);
            }
            if mode.is_mappable() {
                my.fence_open(ino, reply.thread()).await;
            }
            answer!(reply, my.fs.open(ino, mode).await, |handle| {
                let opened = my.opened(ino, handle, mode, reply.thread());
                let delivery = reply.send(|reply| reply.opened(opened.0, opened.1));
                my.close_unless(delivery, ino, opened).await;
            });
        });
    }

    fn create(
        &self,
        by: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (caller, name) = (caller(owner, umask), name.as_bytes());
        content::create(self, by, caller, (dir, name), (mode.bits(), flags.0), reply);
    }

    fn tmpfile(
        &self,
        by: &Request,
        dir: INodeNo,
        mode: Mode,
        umask: Mode,
        flags: OpenFlags,
        _: bool,
        owner: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let (dir, caller) = (self.ino(dir), caller(owner, umask));
        let (mode, open) = (mode.bits(), translate::open_mode(flags.0));
        let (linkable, reader) = (flags.0 & libc::O_EXCL == 0, Reader::of(by));
        self.begin(Kind::Change.on(dir), by, reply, move |my, reply| async move {
            if let Some(squash) = reader.squashed(&my)
                && let Err(errno) = squash.may_use(&my.fs, dir, WRITE | EXECUTE).await
            {
                return reply.error(errno);
            }
            match my.fs.create_nameless(caller, dir, mode, open, linkable).await {
                Ok((attr, handle)) => my.created(None, &attr, (handle, open), reply).await,
                Err(errno) => reply.error(errno),
            }
        });
    }

    fn read(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        // Only reads that bypass the page cache carry a lock owner.
        content::read(self, by, node, (handle, offset, size), owner.is_none(), reply);
    }

    fn write(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        how: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        content::write(self, by, node, (handle, offset, data), (how, flags), reply);
    }

    fn flush(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        let (ino, owner) = (self.ino(node), types::LockOwner(owner.0));
        if !self.may_skip_queue(by) {
            self.mine.fs.locks.record_close(by.request_id().0 & !RESENT, ino, owner);
        }
        let closer = Requester { thread: by.pid(), ..Requester::default() };
        self.begin(Kind::Open.on(ino), by, reply, move |my, reply| async move {
            // Release the locks first, because other programs may be waiting for them.
            closer.run(my.fs.drop_locks(ino, owner)).await;
            let durable = my.fs.syncs_on_close() && reply.question().can_wait();
            answer!(reply, my.fs.flush(Handle(handle.0), durable).await, |()| reply.ok());
        });
    }

    fn release(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let ino = self.ino(node);
        // The kernel does not repeat a release that has failed.
        self.mine.fs.journal().remove_handle(Handle(handle.0));
        let subject = Subject { handle: Some(Handle(handle.0)), ..Kind::Open.on(ino) };
        self.begin(subject, by, reply, move |my, reply| async move {
            my.close(ino, Handle(handle.0)).await;
            reply.ok();
        });
    }

    fn fsync(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        data_only: bool,
        reply: ReplyEmpty,
    ) {
        self.begin(Kind::Sync.on(self.ino(node)), by, reply, move |my, reply| async move {
            let synced = match data_only {
                true => my.fs.fdatasync(Handle(handle.0)).await,
                false => my.fs.fsync(Handle(handle.0)).await,
            };
            answer!(reply, synced, |()| reply.ok());
        });
    }

    fn fallocate(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        length: u64,
        mode: FallocateFlags,
        reply: ReplyEmpty,
    ) {
        let what = or_refuse!(reply, translate::allocate(mode.bits()));
        let (ino, author) = (self.ino(node), Author::by_user(by));
        self.change(Kind::Change, by, reply, vec![(ino, None)], move |my, reply| async move {
            let first = ContentChange(&my.fs, ino, author);
            let allocated = async {
                my.fs.fallocate_after(Some(&first), Handle(handle.0), offset, length, what).await?;
                // The edges of a hole are buffered like writes, and the kernel does not sync them.
                if my.fs.is_dirsync() { my.fs.fsync(Handle(handle.0)).await } else { Ok(()) }
            };
            answer!(reply, allocated.await, |()| {
                match what.keeps_size() {
                    true => reply.ok(),
                    false => my.send_reached(reply, (node, offset + length), ReplyEmpty::ok),
                }
            });
        });
    }

    fn lseek(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        whence: Whence,
        reply: ReplyLseek,
    ) {
        let whence = match whence {
            Whence::Data => Seek::Data,
            Whence::Hole => Seek::Hole,
        };
        let ino = self.ino(node);
        self.begin(Kind::Read.on(ino), by, reply, move |my, reply| async move {
            my.take_from_mappings(node, ino).await;
            answer!(reply, my.fs.lseek(Handle(handle.0), offset, whence).await, |found| {
                reply.send(|reply| reply.offset(found));
            });
        });
    }

    fn copy_file_range(
        &self,
        by: &Request,
        source: INodeNo,
        from: FileHandle,
        from_offset: u64,
        node: INodeNo,
        to: FileHandle,
        to_offset: u64,
        length: u64,
        _: CopyFileRangeFlags,
        reply: ReplyCopyFileRange,
    ) {
        if !self.mine.fs.is_worth_sharing(self.ino(source), self.ino(node), length) {
            // The kernel then copies the bytes.
            return reply.refuse(Errno::NotSupported);
        }
        // The client halves a range until its extents fit in one command, so this limit bounds the
        // number of attempts. A caller that wants more repeats the call.
        let length = length.min(4 << 30);
        let (ino, from, to) = (self.ino(node), Handle(from.0), Handle(to.0));
        let author = Author::by_user(by);
        self.change(Kind::Change, by, reply, vec![(ino, None)], move |my, reply| async move {
            let first = ContentChange(&my.fs, ino, author);
            let copied =
                my.fs.copy_range_after(Some(&first), (from, from_offset), (to, to_offset), length);
            answer!(reply, copied.await, |bytes| {
                my.send_reached(reply, (node, to_offset + bytes), |reply| reply.copied(bytes));
            });
        });
    }

    fn opendir(&self, by: &Request, node: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        let (ino, reader) = (self.ino(node), Reader::of(by));
        or_refuse!(reply, self.admit_opener(by));
        self.begin(Kind::List.on(ino), by, reply, move |my, reply| async move {
            let allowed = reader.may_open_directory(&my, ino).await;
            if let Err(errno) = allowed.and(my.fs.must_be_covered(ino).await) {
                return reply.error(errno);
            }
            let Handle(handle) = my.fs.files.next_handle();
            my.directories.open(handle, ino, my.fs.hold_snapshot(ino));
            let opened = reply.send(|reply| reply.opened(FileHandle(handle), FopenFlags::empty()));
            if opened == Delivery::Abandoned {
                my.directories.close(handle);
            }
        });
    }

    fn readdir(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectory,
    ) {
        let (dir, reader) = (self.ino(node), Reader::of(by));
        self.begin(Kind::List.on(dir), by, reply, move |my, reply| async move {
            if let Err(errno) = reader.may_list(&my, dir).await {
                return reply.error(errno);
            }
            let read = my.directories.read(&my.fs, handle.0, offset, false, |row| {
                let (node, name) = (my.nodes.node(row.ino), OsStr::from_bytes(row.name));
                reply.is_full(|reply| reply.add(node, row.next, file_type(row.kind), name))
            });
            answer!(reply, read.await, |()| {
                reply.send(ReplyDirectory::ok);
            });
        });
    }

    fn readdirplus(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        offset: u64,
        reply: ReplyDirectoryPlus,
    ) {
        listings::read_plus(self, by, (node, handle), offset, reply);
    }

    fn releasedir(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        reply: ReplyEmpty,
    ) {
        self.mine.directories.close(handle.0);
        reply.ok();
    }

    /// Saves this mount's changes, with the exceptions of `Fs::sync_directory`.
    /// It does not report earlier losses elsewhere on the mount, because they do not concern the
    /// calling program.
    fn fsyncdir(
        &self,
        by: &Request,
        node: INodeNo,
        _: FileHandle,
        _data_only: bool,
        reply: ReplyEmpty,
    ) {
        let dir = self.ino(node);
        self.begin(Kind::Sync.on(dir), by, reply, move |my, reply| async move {
            answer!(reply, my.fs.sync_directory(dir).await, |()| reply.ok());
        });
    }

    fn statfs(&self, by: &Request, node: INodeNo, reply: ReplyStatfs) {
        if let Some(park) = self.mine.pause.parks(by.pid()) {
            reply.refuse(Errno::Interrupted);
            return park();
        }
        let ino = self.ino(node);
        self.inspect(node, by, reply, move |my, reply| async move {
            let space = match my.fs.space(ino).await {
                Err(Errno::Stale) if my.fs.if_removed(ino).await.is_some() => {
                    my.fs.space(my.fs.root()).await
                }
                space => space,
            };
            answer!(reply, space, |space| {
                reply.send(|reply| send_space(reply, space));
            });
        });
    }

    fn setxattr(
        &self,
        by: &Request,
        node: INodeNo,
        name: &OsStr,
        value: &[u8],
        flags: XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        let (ino, name, value) = (self.ino(node), name.as_bytes().to_vec(), value.to_vec());
        let (author, reader) = (Author::by_user(by), Reader::of(by));
        self.change(Kind::Change, by, reply, vec![(ino, None)], move |my, reply| async move {
            let set = async {
                reader.may_change_xattr(&my, ino, &name).await?;
                let mode = translate::xattr_mode(flags.bits())?;
                let takes_setgid = privileges::acl_takes_setgid(&my.fs, ino, &name, author).await?;
                let set = my.fs.setxattr(ino, &name, &value, mode, takes_setgid).await;
                my.unless_removed(&[ino], set).await
            };
            answer!(reply, set.await, |()| reply.ok());
        });
    }

    fn getxattr(&self, by: &Request, node: INodeNo, name: &OsStr, room: u32, reply: ReplyXattr) {
        let (ino, name, reader) = (self.ino(node), name.as_bytes().to_vec(), Reader::of(by));
        self.begin(Kind::Lookup.on(ino), by, reply, move |my, reply| async move {
            if let Err(errno) = reader.may_get_xattr(&my, ino, &name).await {
                return reply.error(errno);
            }
            if let Some(place) = name.strip_prefix(EARLIER_PATH_ATTRIBUTE.as_bytes()) {
                let path = Box::pin(reader.earlier_path(&my, ino, place)).await;
                return answer!(reply, path, |path| send_xattr(reply, &path, room));
            }
            if name == PRESENT_LINKS_ATTRIBUTE.as_bytes() {
                let links = Box::pin(my.fs.present_links(ino)).await.map(|it| it.to_string());
                return answer!(reply, links, |links| send_xattr(reply, links.as_bytes(), room));
            }
            if name == OWN_ATTRIBUTE.as_bytes() {
                let quotas = Box::pin(reader.own_quotas(&my, ino)).await;
                return answer!(reply, quotas, |quotas| send_xattr(reply, &quotas, room));
            }
            if let Some(cursor) = name.strip_prefix(ATTRIBUTE.as_bytes()) {
                let page = Box::pin(feed::poll(&my, ino, cursor)).await;
                return answer!(reply, page, |page| send_xattr(reply, &page, room));
            }
            let value = match my.fs.getxattr(ino, &name).await {
                Err(Errno::Stale) if is_removed_without_xattrs(&my, ino).await => {
                    Err(Errno::NoAttribute)
                }
                value => value,
            };
            answer!(reply, value, |value| send_xattr(reply, &value, room));
        });
    }

    fn listxattr(&self, by: &Request, node: INodeNo, room: u32, reply: ReplyXattr) {
        let ino = self.ino(node);
        self.begin(Kind::Lookup.on(ino), by, reply, move |my, reply| async move {
            let names = match my.fs.listxattr(ino).await {
                Err(Errno::Stale) if is_removed_without_xattrs(&my, ino).await => Ok(Vec::new()),
                names => names,
            };
            answer!(reply, names, |names| {
                send_xattr(reply, &translate::xattr_names(&names), room);
            });
        });
    }

    fn removexattr(&self, by: &Request, node: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        if name == TOUCH_ATTRIBUTE {
            self.mine.fs.journal().note_request(by.request_id().0);
            return reply.ok();
        }
        let (ino, name, reader) = (self.ino(node), name.as_bytes().to_vec(), Reader::of(by));
        self.change(Kind::Change, by, reply, vec![(ino, None)], move |my, reply| async move {
            if let Err(errno) = reader.may_change_xattr(&my, ino, &name).await {
                return reply.error(errno);
            }
            let removed = my.fs.removexattr(ino, &name).await;
            answer!(reply, my.unless_removed(&[ino], removed).await, |()| reply.ok());
        });
    }

    fn getlk(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        mode: LockType,
        reply: ReplyLock,
    ) {
        let lock = locks::requested(LockKind::Posix, owner, 0, LockRange { start, end }, mode);
        locks::get(self, by, (node, handle), lock, reply);
    }

    fn setlk(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        start: u64,
        end: u64,
        mode: LockType,
        pid: u32,
        wait: bool,
        reply: ReplyEmpty,
    ) {
        let lock = locks::requested(LockKind::Posix, owner, pid, LockRange { start, end }, mode);
        locks::set(self, by, (node, handle), lock, wait, reply);
    }

    fn flock(
        &self,
        by: &Request,
        node: INodeNo,
        handle: FileHandle,
        owner: LockOwner,
        mode: LockType,
        pid: u32,
        wait: bool,
        reply: ReplyEmpty,
    ) {
        let lock = locks::requested(LockKind::Flock, owner, pid, LockRange::WHOLE, mode);
        locks::set(self, by, (node, handle), lock, wait, reply);
    }

    /// Serves our own commands. Other ioctls fail with ENOTTY, because no file here is a device.
    fn ioctl(
        &self,
        by: &Request,
        node: INodeNo,
        _: FileHandle,
        _: IoctlFlags,
        command: u32,
        _: &[u8],
        _room: u32,
        reply: ReplyIoctl,
    ) {
        let Some(ioctl) = SyncIoctl::of(command) else {
            self.mine.fs.journal().note_request(by.request_id().0);
            return reply.error(fuser::Errno::ENOTTY);
        };
        self.begin(Kind::Sync.on(self.ino(node)), by, reply, move |my, reply| async move {
            let question = reply.question();
            my.fs.take_mapped_pages().await;
            let synced = match ioctl {
                SyncIoctl::KeepLosses => my.fs.sync_all().await,
                SyncIoctl::ReportLosses => my.fs.sync_and_report(|| !question.is_abandoned()).await,
            };
            answer!(reply, synced, |()| {
                reply.send(|reply| reply.ioctl(0, &[]));
            });
        });
    }

    /// Fails with ENOSYS. The kernel then treats regular files as always ready and does not ask
    /// again.
    fn poll(
        &self,
        _: &Request,
        _: INodeNo,
        _: FileHandle,
        _: PollEvents,
        _: Option<PollNotifier>,
        reply: ReplyPoll,
    ) {
        reply.error(fuser::Errno::ENOSYS);
    }
}
