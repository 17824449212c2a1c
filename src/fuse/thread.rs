//! Reads the credentials of the thread that has made a request from `/proc`.
//!
//! A request carries no supplementary groups and no capabilities. On a mount with the option
//! `idmap`, it does not carry the caller's user and group either.

use std::fs;

use okapifs_runtime::system::proc;
use procfs::process::Status;

/// CAP_DAC_OVERRIDE and CAP_DAC_READ_SEARCH.
const READS_EVERYTHING: u64 = 0b110;
/// CAP_DAC_OVERRIDE.
const WRITES_EVERYTHING: u64 = 0b010;
/// CAP_FOWNER and CAP_FSETID.
const SETS_IDS: u64 = 0b1_1000;

/// The IDs with which a thread accesses files.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Thread {
    pub(super) uid: u32,
    /// The primary group and the supplementary ones.
    pub(super) groups: Vec<u32>,
    capabilities: u64,
    id: u32,
}

impl Thread {
    /// Returns `None` if the thread is not visible to this process, or belongs to the kernel. A
    /// thread of the NFS server acts for a user, but `/proc` shows it as root.
    pub(super) fn of(id: u32) -> Option<Self> {
        Self::new(id, proc::status(id)?)
    }

    fn new(id: u32, status: Status) -> Option<Self> {
        // Only a thread in user space has memory of its own.
        status.vmsize?;
        let groups = std::iter::once(status.fgid).chain(status.groups).collect();
        Some(Self { uid: status.fuid, groups, capabilities: status.capeff, id })
    }

    /// Returns true if it may read every file, like a backup program with a capability.
    pub(super) fn reads_everything(&self) -> bool {
        self.has_any(READS_EVERYTHING)
    }

    pub(super) fn writes_everything(&self) -> bool {
        self.has_any(WRITES_EVERYTHING)
    }

    /// Returns true if it has a capability for the mode of a file with this owner and group. Root in
    /// a container has that for the IDs of its user namespace.
    pub(super) fn may_set_ids_of(&self, uid: u32, gid: u32) -> bool {
        let is_mapped = |name, id| {
            fs::read_to_string(proc::dir(self.id).join(name)).is_ok_and(|map| maps_to(&map, id))
        };
        self.has_any(SETS_IDS)
            || self.capabilities & SETS_IDS != 0
                && is_mapped("uid_map", uid)
                && is_mapped("gid_map", gid)
    }

    /// Any user can have capabilities in a user namespace of their own, so those do not count.
    fn has_any(&self, capabilities: u64) -> bool {
        let namespace = |process: &str| fs::read_link(format!("/proc/{process}/ns/user")).ok();
        self.capabilities & capabilities != 0
            && namespace(&self.id.to_string()).is_some_and(|it| Some(it) == namespace("self"))
    }
}

/// Returns true if another user namespace's `uid_map` or `gid_map` contains this ID of ours.
fn maps_to(map: &str, id: u32) -> bool {
    map.lines().any(|line| {
        let numbers = Vec::from_iter(line.split_whitespace().flat_map(str::parse::<u64>));
        matches!(numbers[..], [_, first, count] if (first..first + count).contains(&id.into()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_user_namespace_has_only_the_ids_that_it_maps() {
        let map = "         0       1000          1\n         1     100000      65536\n";
        let mapped = [0, 1000, 1001, 165_535, 165_536].map(|id| maps_to(map, id));
        assert_eq!(mapped, [false, true, false, true, false]);
    }

    #[test]
    fn a_thread_has_its_filesystem_ids_unless_it_is_the_kernels() {
        let mut status = proc::status("self").unwrap();
        (status.fuid, status.fgid, status.groups, status.capeff) = (5, 7, vec![4, 70_010], 10);
        let thread = Thread { uid: 5, groups: vec![7, 4, 70_010], capabilities: 10, id: 1 };
        assert_eq!(Thread::new(1, status.clone()), Some(thread));
        status.vmsize = None;
        assert_eq!(Thread::new(1, status), None);
    }
}
