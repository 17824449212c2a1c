//! Refuses the changes of programs that have lost a lock.
//!
//! `flock LOCK job` never uses the lock's descriptor again, so its failure alone would not keep the
//! job from overwriting the next holder's work. While a descriptor that has lost an exclusive lock
//! is open, each process that has it may change nothing, and neither may their descendants. The
//! same holds for the process group that has lost a name which it created with O_EXCL, and for
//! a server that has lost the lock on its [PID file](super::pid_files).
//!
//! The kernel does not say who has changed a mapped page. So a file is **tainted** if such a program
//! could write to it through a mapping, and its pages are then parked instead of written back.
//!
//! The processes are found in `/proc`. A mount without a lost lock looks nothing up.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use rustix::fs::Mode;
use rustix::io::Errno;
use rustix::process::{Pid, test_kill_process_group};
use tokio::sync::MutexGuard;
use tokio::time::timeout;

use super::mount_state::Shared;
use super::trusted::{Lost, Tainted};
use okapifs_client::fs::Handle;
use okapifs_protocol::types::Ino;
use okapifs_runtime::system::proc;
use okapifs_runtime::task;

/// Reading a process's mappings waits for its `munmap`, which can wait for the write-back in turn.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns `None` if the group is outside this PID namespace. rustix cannot report that.
pub(super) fn group_of(thread: u32) -> Option<u32> {
    // SAFETY: getpgid takes no pointer.
    let group = unsafe { libc::getpgid(thread.cast_signed()) };
    (thread > 0 && group > 0).then_some(group.cast_unsigned())
}

impl Shared {
    fn lost(&self) -> Lost {
        let locks = &self.fs.locks;
        Lost { handles: locks.wal.lost_writers(), groups: locks.creators.lost_groups() }
    }

    /// Returns true if the thread may make changes, as far as that is known without `/proc`.
    pub(super) fn is_trusted(&self, thread: u32) -> bool {
        let lost = self.lost();
        lost == Lost::default() || self.trusted.contains(&lost, thread)
    }

    /// Returns true if the thread may change nothing. Thread 0 is one that this mount cannot see.
    pub(super) async fn is_fenced(self: &Arc<Self>, thread: u32) -> bool {
        if self.is_trusted(thread) {
            return false;
        }
        let my = Arc::clone(self);
        task::blocking(move || my.examine(thread)).await.unwrap_or(true)
    }

    /// Fails the handle through which the kernel writes mapped pages back, if the file is tainted.
    pub(super) async fn fence_mapping(self: &Arc<Self>, ino: Ino, handle: Handle) {
        if self.lost() == Lost::default() {
            return;
        }
        let (my, numbers) = (Arc::clone(self), self.numbers(ino));
        let is_clean = task::spawn(async move {
            let tainted = my.tainted().await;
            let lacks_it = |files: &BTreeSet<u64>| !numbers.iter().any(|it| files.contains(it));
            tainted.lost == Lost::default() || tainted.files.as_ref().is_some_and(lacks_it)
        });
        if !matches!(timeout(SEARCH_TIMEOUT, is_clean).await, Ok(Ok(true))) {
            self.fs.fail_handle(handle);
        }
    }

    /// Taints a file that a fenced thread opens for reading and writing.
    pub(super) async fn fence_open(self: &Arc<Self>, ino: Ino, thread: u32) {
        if self.is_fenced(thread).await
            && let Some(files) = &mut self.tainted().await.files
        {
            files.insert(self.nodes.node(ino).0);
        }
    }

    /// Returns the tainted files. It searches all processes once whenever the lost locks change.
    pub(super) async fn tainted(self: &Arc<Self>) -> MutexGuard<'_, Tainted> {
        let mut tainted = self.tainted.lock().await;
        let (my, lost) = (Arc::clone(self), self.lost());
        if tainted.lost != lost {
            let files = task::blocking(move || my.search()).await.ok().flatten();
            *tainted = Tainted { lost, files };
        }
        tainted
    }

    fn search(&self) -> Option<BTreeSet<u64>> {
        let unseen = self.fs.opened_by(|thread| thread == 0);
        let mut files = BTreeSet::from_iter(unseen.into_iter().map(|ino| self.nodes.node(ino).0));
        for pid in proc::processes().ok()?.into_iter().filter(|pid| self.examine(*pid)) {
            let open = proc::open_files(pid, &self.device, Mode::RUSR | Mode::WUSR);
            files.extend(
                open.into_iter().chain(proc::mapped_for_writing(pid, &self.device)).flatten(),
            );
        }
        Some(files)
    }

    /// Returns the inode numbers under which `/proc` may show a file.
    pub(super) fn numbers(&self, ino: Ino) -> [u64; 2] {
        [self.nodes.node(ino).0, ino.narrow()]
    }

    fn examine(&self, thread: u32) -> bool {
        let creators = &self.fs.locks.creators;
        for group in creators.lost_groups() {
            let id = Pid::from_raw(group.cast_signed());
            if id.is_none_or(|id| test_kill_process_group(id) == Err(Errno::SRCH)) {
                creators.group_ended(group);
            }
        }
        let (lost, lineage) = (self.lost(), proc::lineage(thread));
        let is_fenced = (thread == 0 && lost != Lost::default())
            || lineage.iter().filter_map(|pid| group_of(*pid)).any(|it| lost.groups.contains(&it))
            || lost.handles.keys().any(|handle| self.guards_one_of(*handle, &lineage))
            || BTreeSet::from_iter(lost.handles.values())
                .into_iter()
                .any(|ino| self.holds(&lineage, *ino, &lost));
        if !is_fenced {
            self.trusted.insert(lost, thread);
        }
        is_fenced
    }

    /// Returns true if one of these processes has a descriptor that has lost its lock on the file.
    ///
    /// `/proc` names a descriptor's file, but not its handle. The file may have been opened again
    /// since, as by the job's next run. Then the nearest process that opened it decides.
    fn holds(&self, lineage: &[u32], ino: Ino, lost: &Lost) -> bool {
        let process = |thread: Option<u32>| proc::status(thread?).map(|it| it.tgid.cast_unsigned());
        let openers = self.fs.openers(ino).into_iter();
        let (stale, fresh): (Vec<_>, Vec<_>) =
            openers.partition(|(handle, _)| lost.handles.contains_key(handle));
        let [stale, fresh] = [stale, fresh]
            .map(|all| Vec::from_iter(all.into_iter().filter_map(|(_, thread)| process(thread))));
        let numbers = self.numbers(ino);
        let has_it_open = |pid: &u32| match proc::open_files(pid, &self.device, Mode::empty()) {
            Some(files) => files.iter().any(|number| numbers.contains(number)),
            None => stale.contains(pid),
        };
        (0..lineage.len()).any(|at| {
            let opener =
                lineage[at..].iter().find(|pid| stale.contains(pid) || fresh.contains(pid));
            opener.is_none_or(|pid| stale.contains(pid)) && has_it_open(&lineage[at])
        })
    }
}
