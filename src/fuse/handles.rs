//! Resolves file handles, for an NFS server and for open_by_handle_at(2).
//!
//! A handle holds an inode's number, which is the same on every machine and is never reused. When
//! the kernel does not have that inode, it looks up `.` in it, even if it is no directory. It then
//! connects a directory to the tree by looking up `..` until it reaches one that it knows.
//!
//! The guards for databases recognize their files by name, so the mount asks for a file's name.

use fuser::{INodeNo, ReplyEntry, Request};

use super::adapter::Adapter;
use super::answer::answer;
use super::metrics::Kind;
use okapifs_client::fs::Fs;
use okapifs_protocol::types::{Attr, Errno, FileKind, Ino};

#[derive(Clone, Copy)]
pub(super) enum Wanted {
    Itself,
    Parent,
}

pub(super) fn find(on: &Adapter, by: &Request, node: INodeNo, wanted: Wanted, reply: ReplyEntry) {
    let ino = on.ino(node);
    on.begin(Kind::Lookup.on(ino), by, reply, move |my, reply| async move {
        answer!(reply, named(&my.fs, ino, wanted).await, |(attr, name)| {
            my.looked_up(None, &attr);
            if let Some((dir, name)) = &name {
                my.fs.learn_name(attr.ino, (*dir, name));
            }
            my.send_entry(reply, &my.entry(None, &attr));
        });
    });
}

/// Returns the attributes, and the directory and name of a regular file.
async fn named(fs: &Fs, ino: Ino, wanted: Wanted) -> Result<(Attr, Option<(Ino, Vec<u8>)>), Errno> {
    let attr = attributes(fs, ino, wanted).await?;
    if attr.kind != FileKind::Regular {
        return Ok((attr, None));
    }
    let name = fs.first_name(attr.ino).await?;
    // The attributes may have changed during that query.
    Ok((fs.getattr(attr.ino).await?, name))
}

async fn attributes(fs: &Fs, ino: Ino, wanted: Wanted) -> Result<Attr, Errno> {
    let ino = match wanted {
        Wanted::Parent if ino != fs.root() => fs.readdir(ino, 0, 1, false).await?.parent,
        Wanted::Parent | Wanted::Itself => ino,
    };
    // The handle is from outside the subdirectory that is mounted. The kernel would mistake the
    // cluster's root for the mount's, because both have the number 1.
    if ino.present() == Ino::ROOT && ino != fs.root() {
        return Err(Errno::Stale);
    }
    fs.getattr(ino).await
}
