//! The mount daemon: the process around a [`client`](crate::client) and its
//! [`fuse`](crate::fuse) adapter.
//!
//! | module | job |
//! |---|---|
//! | [`options`], [`request`] | what to mount, and why this process was started |
//! | [`daemon`], `connect` | the life of the process, from connecting to unmounting |
//! | `background` | starts a daemon and waits until it is ready |
//! | [`guard`] | unblocks programs and mounts again if the daemon is killed |
//! | `successor` | hands the mountpoint to a new binary during an upgrade |
//! | [`flush_status`] | tells `umount` and `suspend` when all data is durable |
//! | [`lender`] | keeps this machine's lent server running |

mod background;
mod connect;
pub(crate) mod daemon;
pub(crate) mod flush_status;
pub(crate) mod guard;
pub(crate) mod lender;
pub(crate) mod options;
pub(crate) mod request;
mod successor;
