//! Changes an inode's attributes, and sends them to the kernel.
//!
//! [`privileges`] explains the steps that precede some changes.

use fuser::ReplyAttr;

use super::mount_state::Shared;
use super::privileges::{self, Author, ContentChange, OwnerChange, SetIdChange};
use super::reply::{Delivery, Reply};
use super::translate::{self};
use okapifs_client::fs::{Preparation, SetAttr};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};

impl Shared {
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
        if translate::is_nothing(&changes) {
            return self.change_no_owner(ino, by).await;
        }
        if self.keeps_owner_of_index(ino, changes).await? {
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
        match changes.gid.is_some() && !by.is_root() {
            true => Box::pin(self.fs.setattr_as_user(first, ino, changes)).await,
            false => self.fs.setattr_after(first, ino, changes).await,
        }
    }

    /// Serves chown(2) without IDs, which arrives as an empty request. So does the kernel's own
    /// attempt to clear setuid before a write, and so a caller who is not the owner gets no error.
    async fn change_no_owner(&self, ino: Ino, by: Author) -> Result<Attr, Errno> {
        let attr = self.fs.getattr(ino).await?;
        if privileges::are_none(attr.mode) || !by.may_change_mode_of(&attr) {
            return Ok(attr);
        }
        let owner = OwnerChange(&self.fs, ino, by);
        if attr.kind == FileKind::Regular {
            return self.fs.prepare_alone(Some(&owner), ino).await;
        }
        owner.run_without_grant().await?;
        self.fs.getattr(ino).await
    }

    /// Returns true for a chown of a SQLite index that would change only its ctime. As root, SQLite
    /// makes that call in each of its hundred attempts to open a database. Each would recall the
    /// grant and the lease of the mount that has the database, and stall its writes for seconds.
    async fn keeps_owner_of_index(&self, ino: Ino, changes: SetAttr) -> Result<bool, Errno> {
        let is_chown = translate::is_nothing(&SetAttr { uid: None, gid: None, ..changes });
        if !is_chown || !self.fs.is_sqlite_index(ino) {
            return Ok(false);
        }
        let attr = self.fs.getattr(ino).await?;
        Ok((changes.uid, changes.gid) == (Some(attr.uid), Some(attr.gid))
            && privileges::are_none(attr.mode)
            && !privileges::has_capabilities(&self.fs, &attr).await?)
    }
}
