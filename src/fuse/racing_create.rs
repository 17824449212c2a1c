//! Opens a file that another mount has created after the kernel had found its name free.
//!
//! The kernel checks no permissions on a file that it believes it has created. ESTALE makes it look
//! again and check, but only once in a system call, and a busy lock file wins that race too. So
//! this module opens the file if the kernel would certainly allow that. In all other cases it
//! returns ESTALE, and never denies access itself.

use super::mount_state::Shared;
use super::privileges::Author;
use super::reader::Reader;
use okapifs_client::fs::{Handle, OpenMode, SetAttr};
use okapifs_protocol::types::acl::ACCESS_ACL;
use okapifs_protocol::types::gates::{Gate, READ, STICKY, WRITE};
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};

/// A call of `open` with O_CREAT and without O_EXCL.
#[derive(Clone, Copy)]
pub(super) struct Opener {
    /// The owner that a new file would get.
    pub uid: u32,
    pub reader: Reader,
    pub mode: OpenMode,
    /// Set for O_TRUNC.
    pub truncator: Option<Author>,
}

impl Opener {
    /// Returns `None` if the file has been removed again.
    pub(super) async fn open_existing(
        self,
        my: &Shared,
        (dir, name): (Ino, &[u8]),
    ) -> Result<Option<(Attr, Handle)>, Errno> {
        let attr = match my.fs.lookup(dir, name).await {
            Err(Errno::NotFound) => return Ok(None),
            found => found?,
        };
        let opened = match self.is_allowed(my, dir, &attr).await {
            Ok(true) => my.fs.open(attr.ino, self.mode).await,
            Ok(false) => return Err(Errno::Stale),
            Err(errno) => Err(errno),
        };
        let handle = match opened {
            Err(Errno::Stale | Errno::NotFound) => return Ok(None),
            opened => opened?,
        };
        let truncation = SetAttr { size: Some(0), ..SetAttr::default() };
        let attr = match self.truncator {
            Some(by) => my.setattr(attr.ino, truncation, by).await,
            None => Ok(attr),
        };
        if attr.is_err() {
            my.fs.release(handle).await;
        }
        attr.map(|attr| Some((attr, handle)))
    }

    /// Fails with [`Errno::Stale`] if the file is gone, or its permissions have changed meanwhile.
    async fn is_allowed(self, my: &Shared, dir: Ino, attr: &Attr) -> Result<bool, Errno> {
        let &Attr { ino, uid, gid, mode, xattrs, .. } = attr;
        // Only the kernel knows whether an executable that it has seen is running.
        let may_run = mode & 0o111 != 0 && my.known.knows(my.nodes.node(ino));
        if attr.kind != FileKind::Regular || may_run || self.reader.squashed(my).is_some() {
            return Ok(false);
        }
        let mut acl = Vec::new();
        if uid != self.uid && xattrs > 0 {
            acl = match my.fs.getxattr(ino, ACCESS_ACL).await {
                Err(Errno::NoAttribute) => Vec::new(),
                acl => acl?,
            };
            // The old mode and a newer ACL together could allow more than either state did.
            let now = my.fs.getattr(ino).await?;
            if (now.uid, now.gid, now.mode, now.xattrs) != (uid, gid, mode, xattrs) {
                return Err(Errno::Stale);
            }
        }
        let is_in_sticky = uid != self.uid && my.fs.getattr(dir).await?.mode & STICKY != 0;
        Ok(self.passes(&Gate { ino, uid, gid, mode, acl }, is_in_sticky))
    }

    fn passes(self, file: &Gate, is_in_sticky: bool) -> bool {
        let writes = self.mode.write || self.truncator.is_some();
        let bits = if self.mode.read { READ } else { 0 } | if writes { WRITE } else { 0 };
        if file.uid == self.uid && file.mode >> 6 & bits == bits {
            return true;
        }
        // O_NOATIME is for the owner, and `fs.protected_regular` applies in sticky directories.
        !self.mode.no_atime && !is_in_sticky && self.reader.passes(file, bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_users_file_is_opened_only_if_the_kernel_would_certainly_allow_it() {
        let mode = OpenMode { read: true, write: true, ..OpenMode::default() };
        let user = Opener { uid: 5, reader: Reader::unseen(Some(5)), mode, truncator: None };
        let file = |uid, mode| Gate { ino: Ino(7), uid, gid: 9, mode, acl: Vec::new() };
        let modes = [0o666, 0o664, 0o606].map(|mode| user.passes(&file(1, mode), false));
        assert_eq!(modes, [true, false, false], "the user's groups are unknown");
        assert!(!user.passes(&file(1, 0o666), true));
        let no_atime = Opener { mode: OpenMode { no_atime: true, ..mode }, ..user };
        let with_idmap = Opener { reader: Reader::unseen(None), ..user };
        for opener in [no_atime, with_idmap] {
            assert!(!opener.passes(&file(1, 0o666), false));
            assert_eq!([0o600, 0o466].map(|it| opener.passes(&file(5, it), false)), [true, false]);
        }
    }
}
