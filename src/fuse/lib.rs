//! The FUSE adapter: translates kernel requests into calls of [`client::fs`](okapifs_client::fs),
//! and keeps the kernel's caches coherent with other mounts. Start reading at `filesystem`.
//!
//! # The life of a request
//!
//! A program calls `read`. The kernel queues a request on `/dev/fuse` and puts the program to
//! sleep. One of the FUSE threads (one per core, from two to seven)
//! reads the request through the `fuser` crate, which implements the protocol. `fuser` calls a
//! method in `filesystem`. That method converts the arguments (`translate`), makes one call of
//! `client::Fs` and turns the result into the reply. The longer handlers are in `names`, `content`,
//! `listings` and `locks`.
//!
//! Most calls are served from memory, where a task on the async runtime would cost more than the
//! call itself. So each call starts on the FUSE thread (`answer`). If it completes at once, that
//! thread sends the reply. Otherwise the call and its reply move to the runtime, and the thread
//! takes the next request. A reply that is dropped unsent, for example by a panic, is sent as EIO,
//! so a broken handler fails the system call instead of hanging it.
//!
//! A call waits as long as the cluster is unreachable. If the program is killed meanwhile, the
//! request gets EINTR and the call continues in the background (see `watch`). A call must therefore
//! release any resource that it acquired for the program if its reply cannot be delivered: see
//! `Delivery`.
//!
//! # Cache coherence
//!
//! The kernel caches pages, and stale pages are the main source of bugs in a shared filesystem. The
//! rules are numbered as in docs/internals/design.md (*The kernel's caches*):
//!
//! * **K1** FUSE_WRITEBACK_CACHE is never negotiated, because the kernel would then own size and
//!   mtime. The kernel caches attributes and names, including negative entries, for one second and
//!   only under a shared lease (`Fs::tell_attr`, `Fs::tell_name`). This costs one round trip to
//!   this process per second, and none to any other. An open keeps the pages of an earlier open if
//!   they belong to the version that the file has under the lease (`cache_mode`).
//!   FUSE_AUTO_INVAL_DATA makes each `read` of cached pages check the attributes first, and drop
//!   the pages if mtime or size has changed. The file size is also sent separately, because the
//!   kernel may discard the attributes (`file_size`).
//! * **K2** Pages are invalidated on dedicated threads (`invalidate`, `forget`), with no lock held.
//! * **K3, K5** When the monitors recall a lease, everything that the kernel cached under it is
//!   invalidated (`forget`). Nothing that the invalidation has to wait for waits for that lease in
//!   turn.
//! * **K4, K6** A write-only handle bypasses the page cache, which is more than twice as fast,
//!   unless that would leave stale pages under a mapping. `cache_mode` decides.
//!
//! The kernel does not revalidate mapped pages. They are dropped when the lease ends, which is
//! before another mount writes to the file. The client merges the dirty ones into that mount's
//! changes.
//!
//! # Unmounting
//!
//! `umount` writes back mapped pages, waits for running requests and closes the connection. The
//! threads then exit, and [`Mount::run`] returns. Only then does the caller flush the data that
//! `Fs` has buffered (`Fs::shutdown`). The kernel gives a FUSE filesystem no notice of an unmount
//! (FUSE_SYNCFS is for virtiofs and block devices), so **umount(2) returns before the last second
//! of writes has reached the cluster**. The `umount` command waits for those writes if its helper,
//! which calls `okapifs umount`, is installed.
//!
//! # Upgrades and crashes
//!
//! A new process can continue on the same connection (`handover`). The old one stops reading
//! requests (`pause`), and the new one repeats the recorded handshake (`handshake`). After a crash,
//! it also recovers the unanswered requests (`resend`) and corrects its tables (`leftovers`).
//!
//! # Deliberate omissions
//!
//! The adapter leaves permission checks to the kernel (`default_permissions` and POSIX ACLs), apart
//! from those in `reader` and `racing_create`. It does not implement poll, and its only ioctls
//! serve our own commands. The kernel handles locks on directories itself and sends no request for
//! them, so they apply to this host only.

mod adapter;
mod answer;
mod appends;
mod attempts;
mod attributes;
mod cache_mode;
mod capabilities;
mod connection;
mod content;
mod directory;
mod entries;
mod failed_writes;
mod feed;
mod fences;
mod file_size;
mod filesystem;
mod forget;
mod handles;
mod handover;
mod inode_table;
mod interrupts;
mod invalidate;
mod leftovers;
mod listings;
mod locks;
mod mappings;
pub mod metrics;
mod mount;
mod mount_state;
mod mountinfo;
mod mountpoint;
mod moved_dir_table;
mod moved_dirs;
mod names;
mod nfs;
mod notify;
mod opening;
mod pid_file_table;
mod pid_files;
mod pieces;
mod privileges;
mod process;
mod programs;
mod racing_create;
mod reader;
mod reply;
mod retries;
pub mod sentinel;
mod setattr;
mod snapshot_numbers;
mod squash;
mod thread;
mod translate;
mod trusted;
mod watch;
mod workarounds;
mod writes;

pub use self::mountinfo::{MountEntry, disk_of, mounted_at};
pub use capabilities::request_limit;
pub use connection::Connection;
pub use handover::{Adoption, LockWait, Terms};
pub use mount::flags_at;
pub use mount::swap;
pub use mount::{Mount, MountFlags, MountOptions, Unmounted, device_at, reserve, unmount};
pub use mountpoint::{
    MountError, Wanted, clear_dead, is_automounted, is_dead, is_seen, is_there, mountpoints,
    resolve, usable,
};
pub use nfs::refused_export;
pub use translate::Numbers;
pub use workarounds::pause::Paused;
pub use workarounds::resend::{is_connected, wait_for_dead_threads};
