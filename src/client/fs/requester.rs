//! The thread on whose behalf a change is made. It decides whether the change may be deferred, and
//! whose mapped pages an unlock writes back.

tokio::task_local! {
    static CURRENT: Requester;
}

#[derive(Clone, Copy, Debug, Default)]
pub struct Requester {
    /// The thread's ID, or 0 if it is unknown.
    pub thread: u32,
    /// The NFS server's clients outlive a crash of this machine, and expect every change of
    /// metadata to be durable.
    pub is_nfs_server: bool,
    /// True if an NFS or Samba server locks a SQLite index for one of its clients.
    pub serves_sqlite_index: bool,
}

impl Requester {
    /// Runs a call on behalf of this thread.
    pub fn run<F: Future>(self, call: F) -> impl Future<Output = F::Output> {
        CURRENT.scope(self, call)
    }

    pub(crate) fn current() -> Self {
        CURRENT.try_get().unwrap_or_default()
    }
}
