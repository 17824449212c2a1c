//! Deferred operations: metadata changes that a mount completes locally in a delegated directory,
//! and sends to the monitors a moment later.
//!
//! `tar`, `cp -r`, `git clone` and builds work in directories that they have just created, and
//! would wait for the monitors' disks once per file. No other client knows the contents of a new
//! directory. The mount that creates it therefore holds a delegation until another client accesses
//! it. The mount changes names and attributes there immediately, and sends these **deferred
//! operations** shortly afterwards.
//!
//! `rm -r` works in existing directories. After a few removals in a row, the mount requests a
//! delegation for those too, and gets it if no other client knows anything about them. In an
//! existing directory the mount defers only removals and renames, because a new name may be a lock
//! file that other clients know about. Once a whole directory has been removed, the same request
//! also asks for the directories that [come next](crate::prefetch).
//!
//! `chmod -R` gets delegations of existing directories in a similar way, but may defer only changes
//! of attributes under them.
//!
//! * Every other change by this mount waits until all earlier deferred operations are saved, and a
//!   query waits for those that affect its result. The cache therefore remains only a cache:
//!   anything that it evicts can be queried again.
//! * No operation is deferred while a change to the same inode or directory is in flight, even if
//!   that change's program was killed and the kernel has released its lock.
//! * A deferred operation never replaces anything, and always names its inode. It can therefore be
//!   replayed after a lost session without harming other clients.
//!
//! | file | role |
//! |---|---|
//! | [`delegations`] (pure) | decides whether an operation may be deferred, and what waits for it |
//! | [`bursts`] (pure) | finds the threads that set the attributes of many files |
//! | [`local`] | the operations on names that try to defer their change |
//! | [`attrs`] | the same for attributes |
//! | [`quota`] | reserves inodes in volumes with a file quota |
//! | [`queue`] | shares that state between tasks, and wakes them |
//! | [`sender`] | sends the operations in batches, and returns idle delegations |
//!
//! The metadata cache predicts each operation's result (`metadata_cache/deferred_ops.rs`).
//! [`reconnect`](super::reconnect) replays refused operations together with unsaved data, and
//! [`losses`](crate::losses) remembers the names that were lost.

mod attrs;
mod bursts;
pub(super) mod delegations;
mod local;
pub(super) mod queue;
pub(crate) mod quota;
pub(super) mod sender;
