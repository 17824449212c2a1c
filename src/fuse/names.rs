//! Handlers for FUSE requests that look up, create and rename names.

use fuser::{INodeNo, ReplyEmpty, ReplyEntry, Request};

use super::adapter::Adapter;
use super::answer::{answer, or_refuse};
use super::attempts::Attempts;
use super::inode_table::NameKey;
use super::metrics::Kind;
use super::pid_files;
use super::reader::Reader;
use super::reply::Answer;
use super::translate;
use super::workarounds::removals::Step;
use okapifs_client::fs::{Caller, NewInode};
use okapifs_protocol::types::{Attr, Errno, FileKind};

/// A name in a directory.
type Name<'a> = (INodeNo, &'a [u8]);

pub(super) fn lookup(on: &Adapter, by: &Request, (dir, name): Name<'_>, reply: ReplyEntry) {
    let (dir, name) = (on.ino(dir), name.to_vec());
    let (thread, reader) = (by.pid(), Reader::of(by));
    let removal = on.mine.removals.looks_up(thread, dir, &name);
    on.mine.lost_renames.forget(thread);
    on.begin(Kind::Lookup.on(dir), by, reply, move |my, reply| async move {
        let named = (dir, name.as_slice());
        my.follow_moved_dir(thread, Some(named)).await;
        // If the kernel has no such entry left to drop, the program would get the error. Another
        // mount may have replaced the file, or its recall may just be pruning the entry.
        let has_entry = |attr: &Attr| {
            !my.fs.needs_pin(attr)
                && !my.fs.is_referred(attr.ino)
                && !my.fs.is_contended(dir)
                && my.fs.cached_ino(dir, &name) == Some(attr.ino)
                && my.known.has_name(my.nodes.node(attr.ino), NameKey::of(dir, &name))
        };
        let mut attempts = Attempts::begin();
        loop {
            let attr = match my.fs.lookup(dir, &name).await {
                Ok(attr) if removal == Some(Step::Begun) && has_entry(&attr) => {
                    return reply.error(Errno::Stale);
                }
                Ok(attr) => attr,
                Err(Errno::NotFound) => return my.send_missing(reply, named),
                Err(errno) => return reply.error(errno),
            };
            let checked = async {
                reader.may_find(&my, dir, &attr).await?;
                my.check_rename_target(thread, named, &attr).await
            };
            if let Err(errno) = checked.await {
                return reply.error(errno);
            }
            my.note_moved_dir(thread, named, &attr).await;
            my.tell_growth(&attr, thread).await;
            // The lookup is counted before the lease is checked, so a later recall pins the file.
            my.looked_up(Some(named), &attr);
            let is_protected = !my.fs.needs_pin(&attr) || my.fs.pin_for_use(attr.ino).await;
            if is_protected || attempts.gives_up() {
                let cached_name = removal.is_none().then_some(named);
                return my.send_entry(reply, &my.entry(cached_name, &attr));
            }
            my.forget(my.nodes.node(attr.ino), 1);
        }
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
    // A device with the number 0 is a whiteout, which any user may create.
    let is_device = matches!(new.kind, FileKind::CharDevice | FileKind::BlockDevice);
    if is_device && new.rdev != 0 && Reader::of(by).squashed(&on.mine).is_some() {
        return reply.refuse(Errno::NotPermitted);
    }
    let (dir, name) = (on.ino(dir), name.to_vec());
    on.change(Kind::Change, by, reply, vec![(dir, Some(name.clone()))], |my, reply| async move {
        let made = my.fs.make(caller, dir, &name, new).await;
        answer!(reply, made, |attr| my.send_entry(reply, &my.new_entry(Some((dir, &name)), &attr)));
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
    let (thread, reader) = (by.pid(), Reader::of(by));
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
            if let Some(squash) = reader.squashed(&my).filter(|_| dir != new_dir) {
                Box::pin(squash.may_move_out(&my.fs, dir, &name)).await?;
            }
            let _renaming = my.known.renaming(names.0);
            let _unlinking = match mode.replaces() {
                true => my.keep_referred((thread, new_dir, new_name.clone())).await?,
                false => None,
            };
            let names = [(dir, name.as_slice()), (new_dir, new_name.as_slice())];
            let moving = my.fs.move_entries(names, mode, whiteout);
            let renamed = match names.into_iter().find(|(_, name)| *name == pid_files::NAME) {
                Some(name) => Box::pin(my.unless_pid_file_is_in_use(thread, name, moving)).await,
                None => moving.await,
            };
            my.unless_removed(&[dir, new_dir], renamed).await
        };
        answer!(reply, renamed.await, |moved| {
            for (ino, (key, dir, name)) in
                moved.into_iter().zip([(names.1, new_dir, &new_name), (names.0, dir, &name)])
            {
                my.known.renamed(my.nodes.node(ino), key);
                my.fs.learn_name(ino, (dir, name));
                my.squash.iter().for_each(|squash| squash.found(ino, dir, false));
            }
            reply.ok();
        });
    });
}
