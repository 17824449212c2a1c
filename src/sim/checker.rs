//! The checkers, by whose names a failed run says which promise it has broken.

use std::fmt::Display;

use okapifs_runtime::sim::run;

/// The promises that a run must keep.
#[derive(Clone, Copy, Debug)]
pub(super) enum Checker {
    /// Reads, sizes and modes are linearizable. A write that was synced, or read by another mount,
    /// is never lost. Other writes are lost only with their whole mount or its session, and are
    /// parked if the mount lives. A mount reads its own writes unless it has recorded a loss. A
    /// replay overwrites nothing of other mounts, and applies nothing that was written under a lost
    /// lock. A file in use outlives its name. A file that is replaced by a rename has all of its
    /// old content or all of its new content.
    Content,
    /// Changes, lookups and listings are linearizable, also through the kernel's cache. No change
    /// is applied twice. An unsaved change is lost only with its whole mount or its session. fsync
    /// reports that loss, and the changes that were waiting fail. A crash or a replay keeps a
    /// prefix of a directory's changes, and with `dirsync` all of its names. An operation that may
    /// not be deferred is saved when it returns. The monitors store the attributes that a mount has
    /// predicted, and file quotas hold.
    Names,
    /// Two processes never hold conflicting locks, and two mounts never share the lock of a WAL
    /// database. A free lock is granted, and `F_GETLK` finds a held one. No lock vanishes without
    /// an error, or survives a conflicting grant or its program's exit. A lock call saves the
    /// deferred operations before it.
    Locks,
    /// A named snapshot contains all earlier writes and modes, and never changes, even after the
    /// janitor has rewritten its data. A `chmod` closes the file's old versions at once. Nested
    /// volumes are at one moment, and history survives wrong dates and tight monitors.
    Snapshots,
    /// No change of a claim's old holder lands after a new one has started, and none that it has
    /// synced is lost.
    Holds,
    /// A watcher gets every change once and in order, or is told of the gap. It gets no ciphertext,
    /// and no name from outside its directory.
    Feed,
    /// A call fails with EIO only after a lost session that has cost a change or a lock, or after
    /// 30 s without enough shards. A change of names that has waited for a replay fails if the
    /// replay has lost anything. If the programs avoid conflicts, an outage costs no lock and no
    /// change. `okapifs sync` reports a lost name.
    Errors,
    /// When one machine or link fails at a time, and no mount fails, every call returns within 4 s.
    /// When a mount that only reads fails, calls on the others return within 3.5 s, or 4.5 s if the
    /// leader fails with it.
    Latency,
    /// All calls return within 60 s after the last fault, and full redundancy returns.
    Liveness,
    /// `status` counts every stripe that lacks parity or has a shard on a server that is not up.
    /// When it reports full redundancy, every shard would survive a power cut. Each monitor's
    /// counts of shards agree with a walk over its state. No rewrite lowers parity. A shard on a
    /// dead or drained server is rebuilt within two minutes of becoming due, or `status` says why
    /// not.
    Redundancy,
    /// No data moves up to a fast server, and none of them has a metadata backup. All moving ends,
    /// even while servers are full. Once the main servers have space, each fast server is at most
    /// 80 % full.
    Tiers,
    /// History gives way only for a real shortage or a waiting writer, and only while that helps.
    /// No command or reboot causes ENOSPC. A mirror gets its snapshot within 30 s, and keeps it.
    /// Deleting half of the data ends ENOSPC within two minutes. Deleting the files and snapshots
    /// that `check` lists ends the error about lost data.
    Space,
    /// Every Raft entry is on the synced part of a majority of the voters' disks before any monitor
    /// applies it.
    Durability,
    /// The monitors end with the same state, and it passes the consistency check. The usage of each
    /// user and group always equals a recount.
    State,
    /// No monitor's log has the plaintext of an encrypted name, link target or attribute.
    Secrets,
    /// An idle mount's journal matches its live state, except for the FUSE adapter's tables.
    Journal,
    /// After all files and snapshots are removed, no stripe or shard is left. An idle mount has no
    /// lock delegation and no reserved inodes. An unmount leaves no courtesy record.
    Leaks,
    /// No process panics, and none exits unless its disk has failed.
    Crash,
}

impl Checker {
    /// Ends the run as failed.
    pub(super) fn fail(self, what: impl Display) -> ! {
        run::fail(format_args!("{self:?}"), what)
    }
}
