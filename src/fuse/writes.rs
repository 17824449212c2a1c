//! Performs the kernel's writes, and keeps its pages and sizes in step with them.

use std::sync::Arc;
use std::sync::mpsc::SendError;

use bytes::Bytes;
use fuser::{INodeNo, ReplyWrite};
use tokio::runtime::Handle as Runtime;

use super::answer::at_once;
use super::invalidate::Invalidation;
use super::metrics;
use super::mount_state::Shared;
use super::privileges::{Author, ContentChange};
use super::reply::{Answer, Delivery, Reply};
use okapifs_client::fs::{Handle, Place, Route};
use okapifs_protocol::types::{Errno, Ino};

/// A write request without its data.
#[derive(Clone, Copy)]
pub(super) struct Write {
    /// The kernel's number for the file.
    pub(super) node: INodeNo,
    /// The file.
    pub(super) ino: Ino,
    /// The handle used for the write.
    pub(super) handle: Handle,
    /// The offset in bytes.
    pub(super) offset: u64,
    /// The length in bytes.
    pub(super) length: u32,
    /// For a write-back, the kernel may use any handle through which the file is mapped.
    pub(super) route: Route,
    pub(super) thread: u32,
    /// The caller.
    pub(super) by: Author,
    /// Where the data goes: at an offset or at the end.
    pub(super) place: Place,
    /// True if the data must be durable before the reply.
    pub(super) sync: bool,
}

impl Shared {
    /// Performs a write that only needs to copy data. Returns `None` if the write has to wait.
    pub(super) fn try_write(
        &self,
        runtime: &Runtime,
        write: Write,
        data: &[u8],
    ) -> Option<Result<u64, Errno>> {
        let has_nothing_to_lose =
            write.route == Route::WriteBack || self.fs.has_no_privileges(write.ino);
        if !has_nothing_to_lose || write.sync {
            return None;
        }
        at_once(runtime, || self.fs.try_write((write.handle, write.route), write.place, data))
    }

    /// Performs a write that may wait.
    pub(super) async fn write(self: &Arc<Self>, write: Write, data: Bytes) -> Result<u64, Errno> {
        let Write { ino, handle, route, offset, sync, by, .. } = write;
        if route == Route::WriteBack {
            self.fence_mapping(ino, handle).await;
            self.fs.write_back(handle, offset, data).await;
            return Ok(offset);
        }
        let (change, mut place) =
            (ContentChange(&self.fs, ino, by), self.place_of_piece(&write).await);
        loop {
            match self
                .fs
                .write_after(Some(&change), (handle, route), place, data.clone(), sync)
                .await
            {
                Err(Errno::NotTried) if matches!(place, Place::AtEnd(_)) => {
                    place = self.place_by_call(&write).await?;
                }
                written => return written,
            }
        }
    }

    /// Replies through `send` that data was written up to `end`, at the requested offset. The
    /// kernel applies that to its file size unless the request was abandoned.
    pub(super) fn send_reached<R: Answer>(
        &self,
        reply: Reply<R>,
        (node, end): (INodeNo, u64),
        send: impl FnOnce(R),
    ) {
        let told = reply.send(|reply| {
            self.known.wrote_up_to(node, end);
            send(reply);
            self.known.delivered(node);
        });
        if told == Delivery::Abandoned {
            self.known.may_reach(node, end);
        }
    }

    /// Replies to a write after dropping the pages that it left stale. `result` holds the offset at
    /// which the data was written.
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
        let Write { node, ino, handle, offset, length: written, route, .. } = write;
        let from_mapping = route == Route::WriteBack;
        let length = u64::from(written);
        metrics::WRITTEN.add(length);
        let end = offset + length;
        // The next piece of an append needs this before the reply.
        self.known.may_reach(node, end);
        let as_asked = (at == offset).then_some(at);
        let (my, question) = (Arc::clone(self), reply.question());
        let answer = move || match as_asked {
            Some(_) if !from_mapping => {
                my.send_reached(reply, (node, end), |reply| reply.written(written));
            }
            _ => _ = reply.send(|reply| reply.written(written)),
        };
        let stale = self.open_files.lock().stale_after_write(ino, handle, as_asked, length);
        match stale {
            Some(range) if !from_mapping => {
                question.begin_to_wait();
                let counted = self.pause.count_call();
                let answer = Box::new(move || {
                    answer();
                    drop(counted);
                });
                let invalidation = Invalidation { node, range, answer };
                if let Err(SendError(unsent)) = self.invalidations.send(invalidation) {
                    (unsent.answer)();
                }
            }
            _ => answer(),
        }
    }
}
