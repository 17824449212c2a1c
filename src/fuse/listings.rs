//! The handler for READDIRPLUS, which lists a directory with attributes.
//! [`directory`](super::directory) buffers the listings.

use std::ffi::OsStr;
use std::iter;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use fuser::{FileHandle, INodeNo, ReplyDirectoryPlus, Request};

use super::adapter::Adapter;
use super::directory::Row;
use super::entries::{Entry, NOTHING};
use super::metrics::Kind;
use super::reader::Reader;
use super::reply::Delivery;
use okapifs_client::fs::Fs;

/// Lists entries with their attributes. The kernel always asks for attributes at the start of a
/// directory, and later if a program has looked at the attributes of entries.
pub(super) fn read_plus(
    on: &Adapter,
    by: &Request,
    (node, FileHandle(handle)): (INodeNo, FileHandle),
    offset: u64,
    reply: ReplyDirectoryPlus,
) {
    let (dir, thread, reader) = (on.ino(node), by.pid(), Reader::of(by));
    on.begin(Kind::List.on(dir), by, reply, move |my, reply| async move {
        if let Err(errno) = reader.may_list(&my, dir).await {
            return reply.error(errno);
        }
        let (mut told, mut is_first) = (Vec::new(), true);
        let (mut position, mut notified) = (offset, None);
        let read = loop {
            let mut grown = None;
            let read = my.directories.read(&my.fs, handle, position, true, |row| {
                // New attributes would make the kernel drop the ACLs that it has cached with the
                // old ones. If it already has the attributes of all entries, end the reply after
                // the first entry. The kernel then asks for the rest without attributes. (Overlayfs
                // expects one entry in the first reply.)
                if offset == 0 && told.len() == 1 && is_told(&my.fs, row) {
                    return true;
                }
                // The notification can wait for a stalled read, and attributes that are already in
                // the reply could be recalled meanwhile. So a file that needs one must come first.
                if let Some(attr) = row.attr
                    && notified != Some(attr.ino)
                    && my.has_untold_growth(attr, thread)
                {
                    grown = told.is_empty().then(|| attr.clone());
                    return true;
                }
                let name = OsStr::from_bytes(row.name);
                // The lookup can be counted only once the entry is known to fit into the reply.
                let (named, _listing) = (Some((row.dir, row.name)), my.listing.read());
                let entry = match row.attr {
                    Some(attr) => my.entry(named, attr),
                    // The kernel ignores the attributes of "." and "..". Any other entry without
                    // attributes was removed after its name was read, but an empty reply would
                    // signal the end of the directory.
                    None if row.is_dot() || is_first => {
                        let node = if row.is_dot() { my.nodes.node(row.ino) } else { NOTHING };
                        Entry::bare(node, row.kind, Duration::ZERO)
                    }
                    None => return false,
                };
                let Entry { attr, name_for, attr_for } = &entry;
                let is_full = reply.is_full(|reply| {
                    let (next, generation) = (row.next, my.nodes.generation(attr.ino));
                    reply.add_with_ttls(next, name, attr_for, name_for, attr, generation)
                });
                if !is_full {
                    (is_first, position) = (false, row.next);
                    if let Some(listed) = row.attr {
                        my.looked_up(named, listed);
                        told.push(attr.ino);
                    }
                }
                is_full
            });
            let read = read.await;
            let Some(attr) = grown else { break read };
            my.tell_growth(&attr, thread).await;
            notified = Some(attr.ino);
        };
        let delivery = match read {
            Ok(()) => reply.send(ReplyDirectoryPlus::ok),
            Err(errno) => {
                reply.error(errno);
                Delivery::Abandoned
            }
        };
        if delivery == Delivery::Abandoned {
            told.into_iter().for_each(|node| my.forget(node, 1));
        }
    });
}

/// Returns true if the kernel will keep this entry and the following ones cached for a while.
fn is_told(fs: &Fs, row: &Row<'_>) -> bool {
    let rest = row.rest.iter().map(|entry| entry.ino);
    iter::once(row.ino).chain(rest).all(|ino| fs.is_told(row.dir, ino))
}
