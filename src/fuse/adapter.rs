//! The [`Adapter`] type, through which each method in [`filesystem`](super::filesystem) starts a
//! call of [`Fs`](okapifs_client::fs::Fs).

use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use fuser::{INodeNo, Request};
use tokio::runtime::Handle as Runtime;

use super::answer::begin;
use super::failed_writes::Writer;
use super::metrics::{Kind, Subject, Wait};
use super::mount_state::Shared;
use super::nfs::NfsServer;
use super::reader::Reader;
use super::reply::{Answer, Reply};
use okapifs_client::fs::Requester;
use okapifs_client::journal::requests::Call;
use okapifs_protocol::types::{Errno, Ino};
use okapifs_protocol::wire::activity::Load;

/// The object that receives the kernel's FUSE requests.
pub(super) struct Adapter {
    pub(super) mine: Arc<Shared>,
    /// Runs the calls that do not complete at once.
    pub(super) runtime: Runtime,
    pub(super) allows_idmap: bool,
    pub(super) nfs_server: NfsServer,
}

impl Adapter {
    pub(super) fn ino(&self, node: INodeNo) -> Ino {
        self.mine.nodes.ino(node)
    }

    /// Starts a call that replies to the request `by`.
    pub(super) fn begin<R: Answer, F: Future<Output = ()> + Send + 'static>(
        &self,
        subject: Subject,
        by: &Request,
        reply: R,
        call: impl FnOnce(Arc<Shared>, Reply<R>) -> F,
    ) {
        self.admit(subject, by, reply, None, call);
    }

    /// Starts a call in its turn, unless it keeps crashing the mount. A write has a `writer`.
    fn admit<R: Answer, F: Future<Output = ()> + Send + 'static>(
        &self,
        subject: Subject,
        by: &Request,
        reply: R,
        writer: Option<Writer>,
        call: impl FnOnce(Arc<Shared>, Reply<R>) -> F,
    ) {
        self.start(subject, by, reply, |my, reply| {
            let question = reply.question();
            // Dropping the work answers with EIO, so the failure must be recorded first.
            let mut work = Box::pin(call(Arc::clone(&my), reply));
            async move {
                let reconnected = async { Box::pin(my.fs.session.when_reconnected()).await };
                if question
                    .call
                    .run(subject.kind == Kind::Lock, reconnected, &mut work)
                    .await
                    .is_err()
                {
                    log::error!("a call keeps crashing the mount, and fails; please report this");
                    if writer.is_some() {
                        my.failed_writes.record(writer);
                    }
                }
            }
        });
    }

    /// Like [`Self::begin`], for attributes or free space. `umount` asks the root for them, so
    /// those requests do not wait for the end of a restart.
    pub(super) fn inspect<R: Answer, F: Future<Output = ()> + Send + 'static>(
        &self,
        node: INodeNo,
        by: &Request,
        reply: R,
        call: impl FnOnce(Arc<Shared>, Reply<R>) -> F,
    ) {
        let subject = Kind::Lookup.on(self.ino(node));
        match node {
            INodeNo::ROOT => self.start(subject, by, reply, call),
            _ => self.begin(subject, by, reply, call),
        }
    }

    fn start<R: Answer, F: Future<Output = ()> + Send + 'static>(
        &self,
        subject: Subject,
        by: &Request,
        reply: R,
        call: impl FnOnce(Arc<Shared>, Reply<R>) -> F,
    ) {
        // Reads and writes are counted with their bytes, and their fast paths do not come here.
        if !matches!(subject.kind, Kind::Read | Kind::Write) {
            let syncs = u64::from(subject.kind == Kind::Sync);
            let load = Load { syncs, other_calls: 1 - syncs, ..Load::default() };
            self.mine.fs.activity.count((by.pid(), by.uid()), subject.ino, subject.handle, load);
        }
        let reply = Reply::new(
            by,
            self.arrive(by),
            reply,
            &self.mine.watch,
            &self.mine.retries,
            Wait::begin(subject),
        );
        let question = reply.question();
        let call = Box::pin(call(Arc::clone(&self.mine), reply));
        begin(&self.runtime, &self.mine.pause, &question, call);
    }

    /// Fails if the caller is an NFS server that would serve stale data.
    pub(super) fn admit_opener(&self, by: &Request) -> Result<(), Errno> {
        self.nfs_server.admit(&self.mine.fs, by.pid())
    }

    pub(super) fn arrive(&self, by: &Request) -> Call {
        self.mine.fs.session.requests.arrive(by.request_id().0)
    }

    /// Returns true if the request may be answered without [`Self::begin`].
    pub(super) fn may_skip_queue(&self, by: &Request) -> bool {
        self.mine.fs.session.requests.may_skip_queue(by.request_id().0)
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
        let written = changed.first().filter(|_| matches!(kind, Kind::Write));
        let is_nfs_server = written.is_none() && self.nfs_server.has_thread(by.pid());
        let admitted = if is_nfs_server { self.admit_opener(by) } else { Ok(()) };
        let reader = Reader::of(by);
        let requester = Requester { thread: by.pid(), is_nfs_server, ..Requester::default() };
        let subject = kind.on(changed[0].0);
        self.admit(subject, by, reply, written.map(|(ino, _)| (by.pid(), *ino)), |my, reply| {
            let asked = reply.question();
            let call = requester.run(call(Arc::clone(&my), reply));
            async move {
                let is_write_back = asked.is_write_back.load(SeqCst);
                if !is_write_back && my.is_fenced(requester.thread).await {
                    let thread = requester.thread;
                    log::warn!("thread {thread} gets EIO, because its program has lost a lock");
                    return asked.fail(Errno::Io);
                }
                if let Err(errno) = admitted.and(may_change_names(&my, reader, &changed).await) {
                    return asked.fail(errno);
                }
                call.await;
                if asked.is_abandoned() {
                    my.fs.changed_unseen(changed).await;
                }
            }
        });
    }
}

async fn may_change_names(
    my: &Shared,
    by: Reader,
    changed: &[(Ino, Option<Vec<u8>>)],
) -> Result<(), Errno> {
    for (dir, name) in changed {
        if let Some(name) = name
            && let Some(squash) = by.squashed(my)
        {
            Box::pin(squash.may_change_name(&my.fs, *dir, name)).await?;
        }
    }
    Ok(())
}
