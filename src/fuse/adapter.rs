//! The [`Adapter`] type, through which each method in [`filesystem`](super::filesystem) starts a
//! call of [`Fs`](crate::client::fs::Fs).

use std::future::Future;
use std::sync::Arc;

use fuser::{INodeNo, Request};
use tokio::runtime::Handle as Runtime;

use super::answer::begin;
use super::metrics::{Kind, Wait};
use super::mount_state::Shared;
use super::reply::{Answer, Reply};
use crate::types::Ino;

/// The object that receives the kernel's FUSE requests.
pub(super) struct Adapter {
    pub(super) mine: Arc<Shared>,
    /// Runs the calls that do not complete at once.
    pub(super) runtime: Runtime,
    pub(super) allows_idmap: bool,
}

impl Adapter {
    pub(super) fn ino(&self, node: INodeNo) -> Ino {
        self.mine.nodes.ino(node)
    }

    /// Starts a call that replies to the request `by`.
    pub(super) fn begin<R: Answer, F: Future<Output = ()> + Send + 'static>(
        &self,
        kind: Kind,
        by: &Request,
        reply: R,
        call: impl FnOnce(Arc<Shared>, Reply<R>) -> F,
    ) {
        let reply = Reply::new(by, reply, &self.mine.watch, Wait::begin(kind));
        let question = reply.question();
        begin(&self.runtime, &self.mine.pause, &question, call(Arc::clone(&self.mine), reply));
    }

    /// Like [`Self::begin`], for a call that changes the inodes in `changed`, or the given names in
    /// them. If the program dies during the call, the kernel assumes that the call failed, so its
    /// cached attributes and names are invalidated afterwards.
    pub(super) fn change<R: Answer, F: Future<Output = ()> + Send + 'static>(
        &self,
        kind: Kind,
        by: &Request,
        reply: R,
        changed: Vec<(Ino, Option<Vec<u8>>)>,
        call: impl FnOnce(Arc<Shared>, Reply<R>) -> F,
    ) {
        self.begin(kind, by, reply, |my, reply| {
            let asked = reply.question();
            let call = call(Arc::clone(&my), reply);
            async move {
                call.await;
                if asked.is_abandoned() {
                    my.fs.changed_unseen(changed).await;
                }
            }
        });
    }
}
