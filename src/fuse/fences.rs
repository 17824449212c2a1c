//! Refuses the changes of programs that have lost a lock.
//!
//! `flock LOCK job` never uses the lock's descriptor again, so its failure alone would not keep the
//! job from overwriting the next holder's work. While a descriptor that has lost an exclusive lock
//! is open, each process that has it may change nothing, and neither may their descendants. The
//! same holds for the process group that has lost a name which it created with O_EXCL.
//!
//! The processes are found in `/proc`. A mount without a lost lock looks nothing up.

use std::collections::BTreeSet;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::process::{Pid, getpgid, test_kill_process_group};

use super::mount_state::Shared;
use super::trusted::Lost;
use okapifs_client::fs::Handle;
use okapifs_protocol::types::Ino;
use okapifs_runtime::system::proc;
use okapifs_runtime::task;

pub(super) fn group_of(thread: u32) -> Option<u32> {
    let group = getpgid(Some(Pid::from_raw(thread.cast_signed())?)).ok()?;
    Some(group.as_raw_nonzero().get().cast_unsigned())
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

    /// Fails the handle through which the kernel writes mapped pages back, if its opener is fenced.
    /// The pages are then parked.
    pub(super) async fn fence_mapping(self: &Arc<Self>, ino: Ino, handle: Handle) {
        if self.lost() == Lost::default() {
            return;
        }
        let opener = self.fs.openers(ino).into_iter().find(|(open, _)| *open == handle);
        if self.is_fenced(opener.and_then(|(_, thread)| thread).unwrap_or(0)).await {
            self.fs.fail_handle(handle);
        }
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
            || group_of(thread).is_some_and(|group| lost.groups.contains(&group))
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
        let numbers = [self.nodes.node(ino).0, ino.narrow()];
        let has_it_open = |pid: &u32| match proc::open_files(pid, &self.device) {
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
