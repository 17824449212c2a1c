//! Records the files that the kernel opens and closes.
//!
//! [`cache_mode`](crate::cache_mode) explains the flags in the replies.

use fuser::{FileHandle, FopenFlags, ReplyCreate};

use super::cache_mode::Caching;
use super::entries::{Entry, EntryName};
use super::mount_state::Shared;
use super::privileges::{self};
use super::reply::{Delivery, Reply};
use okapifs_client::fs::{Handle, OpenMode};
use okapifs_protocol::types::{Attr, Ino};

/// The handle of an open file, and the flags that tell the kernel how to treat its pages.
pub(super) type Opened = (FileHandle, FopenFlags);

impl Shared {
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
}
