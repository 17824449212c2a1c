//! Sends directory entries to the kernel, and counts the lookups that they cause.

use std::time::Duration;

use fuser::{FileAttr, INodeNo, ReplyEntry};

use super::inode_table::NameKey;
use super::mount_state::Shared;
use super::reply::{Delivery, Reply};
use super::translate::{self};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};

/// The inode number in a negative entry.
pub(super) const NOTHING: INodeNo = INodeNo(0);

/// The timeout for a reply that the kernel must not cache.
const NOT_BELIEVED: Duration = Duration::ZERO;

/// A directory entry and its attributes, with the times for which the kernel may cache each.
pub(super) struct Entry {
    pub(super) attr: FileAttr,
    pub(super) name_for: Duration,
    pub(super) attr_for: Duration,
}

/// The directory and name of an entry, unless the inode is wanted by its number or has no name.
pub(super) type EntryName<'a> = Option<(Ino, &'a [u8])>;

impl Entry {
    /// Returns an entry without attributes, which the kernel may cache for `name_for`.
    pub(super) fn bare(node: INodeNo, kind: FileKind, name_for: Duration) -> Self {
        Self { attr: translate::bare(node, kind), name_for, attr_for: NOT_BELIEVED }
    }
}

impl Shared {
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
        name.inspect(|name| self.fs.learn_name(attr.ino, *name));
        if let Some((squash, (dir, _))) = self.squash.as_ref().zip(name) {
            squash.found(attr.ino, dir, attr.nlink > 1 && attr.kind != FileKind::Directory);
        }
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
            self.fs.forget_name(ino, || self.known.knows(node));
            self.squash.iter().for_each(|squash| squash.forget(ino));
            self.fs.forget(ino);
        }
    }
}
