//! Handlers for FUSE requests that look up, create and rename names.

use fuser::{INodeNo, ReplyEmpty, ReplyEntry, Request};

use super::adapter::Adapter;
use super::answer::{answer, or_refuse};
use super::inode_table::NameKey;
use super::metrics::Kind;
use super::reader::Reader;
use super::reply::Answer;
use super::translate;
use crate::client::fs::{Caller, NewInode};
use crate::types::{Attr, Errno};
use crate::wire::mutations::RenameMode;

/// A name in a directory.
type Name<'a> = (INodeNo, &'a [u8]);

pub(super) fn lookup(on: &Adapter, by: &Request, (dir, name): Name<'_>, reply: ReplyEntry) {
    let (dir, name) = (on.ino(dir), name.to_vec());
    let (thread, reader) = (by.pid(), Reader::of(by));
    let drops = on.mine.removals.drops(thread, dir, &name);
    on.mine.lost_renames.forget(thread);
    on.begin(Kind::Lookup, by, reply, move |my, reply| async move {
        let found = my.fs.lookup_for_use(dir, &name).await;
        // If the kernel has no such entry left to drop, the program would get the error. Another
        // mount may have replaced the file, or its recall may just be pruning the entry.
        let has_entry = |attr: &Attr| {
            !my.fs.is_referred(attr.ino)
                && my.known.has_name(my.nodes.node(attr.ino), NameKey::of(dir, &name))
        };
        if drops && found.as_ref().is_ok_and(has_entry) {
            return reply.error(Errno::Stale);
        }
        if let Ok(attr) = &found
            && let Err(errno) = reader.may_find(&my.fs, dir, attr).await
        {
            return reply.error(errno);
        }
        if let Ok(attr) = &found
            && let Err(errno) = my.check_rename_target(thread, (dir, &name), attr).await
        {
            return reply.error(errno);
        }
        if let Ok(attr) = &found {
            my.tell_growth(attr).await;
        }
        answer!(reply, my.found((dir, &name), found), |entry| my.send_entry(reply, &entry));
    });
}

pub(super) fn make(
    on: &Adapter,
    by: &Request,
    caller: Caller,
    (dir, name): Name<'_>,
    new: NewInode,
    reply: ReplyEntry,
) {
    let (dir, name) = (on.ino(dir), name.to_vec());
    on.change(Kind::Change, by, reply, vec![(dir, Some(name.clone()))], |my, reply| async move {
        let made = my.fs.make(caller, dir, &name, new).await;
        answer!(reply, made, |attr| my.send_entry(reply, &my.named((dir, &name), &attr)));
    });
}

pub(super) fn rename(
    on: &Adapter,
    by: &Request,
    (dir, name): Name<'_>,
    (new_dir, new_name): Name<'_>,
    (flags, whiteout): (u32, Option<Caller>),
    reply: ReplyEmpty,
) {
    let mode = or_refuse!(reply, translate::rename_mode(flags));
    let (dir, name) = (on.ino(dir), name.to_vec());
    let (new_dir, new_name) = (on.ino(new_dir), new_name.to_vec());
    let changed = vec![(dir, Some(name.clone())), (new_dir, Some(new_name.clone()))];
    let thread = by.pid();
    let names = (NameKey::of(dir, &name), NameKey::of(new_dir, &new_name));
    if on.mine.lost_renames.has(thread, names) {
        reply.refuse(Errno::NotFound);
        return on.mine.lost_renames.forget(thread);
    }
    on.mine.lost_renames.forget(thread);
    if whiteout.is_some() {
        on.mine.removals.serves_overlayfs();
    }
    on.change(Kind::Change, by, reply, changed, move |my, reply| async move {
        let renamed = async {
            let _renaming = my.known.renaming(names.0);
            if mode.replaces() {
                my.keep_referred((thread, new_dir, new_name.clone())).await?;
            }
            let renamed = match whiteout {
                Some(owner) => {
                    let names = [(dir, name.as_slice()), (new_dir, new_name.as_slice())];
                    my.fs.rename_with_whiteout(names, owner, mode.replaces()).await
                }
                None => my.fs.rename(dir, &name, new_dir, &new_name, mode).await,
            };
            my.unless_removed(&[dir, new_dir], renamed).await
        };
        answer!(reply, renamed.await, |()| {
            my.moved_to(new_dir, &new_name);
            if mode == RenameMode::Exchange {
                my.moved_to(dir, &name);
            }
            reply.ok();
        });
    });
}
