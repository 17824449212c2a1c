//! The checkers, by whose names a failed run says which promise it has broken.

use std::fmt::Display;

use okapifs_runtime::sim::run;

/// The kinds of promises that a run can break.
#[derive(Clone, Copy, Debug)]
pub(super) enum Checker {
    /// A read returned bytes or a size that the writes before it cannot explain.
    Content,
    /// No order of the calls on a tree explains their answers.
    Names,
    /// Two locks conflicted, a free lock was refused, a lock vanished without an error or outlived
    /// its program, or a lock call overtook a deferred operation.
    Locks,
    /// A snapshot did not show the file as it was, or changed afterwards.
    Snapshots,
    /// A change of a claim's old holder landed after a new one had started, or a synced one is
    /// lost.
    Holds,
    /// The change feed lost, repeated or reordered a change without a gap, or revealed too much.
    Feed,
    /// A call failed or a change was lost without a documented reason, or a loss went unreported.
    Errors,
    /// A single fault, or a stop that the cluster had allowed, delayed a call for longer than the manual says.
    Latency,
    /// The cluster did not make progress after all faults were healed.
    Liveness,
    /// A shard that a stripe names would not survive a power cut, a rewrite has lowered parity, or
    /// `status` claims too much or does not explain a stuck rebuild.
    Redundancy,
    /// Data has moved up to a fast server, moving does not end, or a fast server stays too full or
    /// has a metadata backup.
    Tiers,
    /// A passing shortage has dropped history or failed a write, a mirror could not run, or the way
    /// out of a shortage or a loss does not work.
    Space,
    /// A monitor applied a Raft entry that was not durable on a majority of the voters.
    Durability,
    /// The monitors' states differ, or contradict themselves.
    State,
    /// A monitor's disk has the plaintext of an encrypted name.
    Secrets,
    /// A mount's journal differs from its live state, so a crash would lose or revive something.
    Journal,
    /// Something is still allocated after all files were removed.
    Leaks,
    /// A process panicked, or exited although its disk works.
    Crash,
}

impl Checker {
    /// Ends the run as failed.
    pub(super) fn fail(self, what: impl Display) -> ! {
        run::fail(format_args!("{self:?}"), what)
    }
}
