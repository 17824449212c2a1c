//! The mount daemon: the process around a [`client`](okapifs_client) and its
//! [`fuse`](okapifs_fuse) adapter. Start reading at [`daemon`].
//!
//! | module | job |
//! |---|---|
//! | [`options`], [`request`] | what to mount, and why this process was started |
//! | [`daemon`], `connect`, `serving` | the life of the process, from connecting to unmounting |
//! | `background` | starts a daemon and waits until it is ready |
//! | [`keeper`], `lifeline` | start a new daemon on the same connection if the daemon dies |
//! | `successor` | starts a new binary during an upgrade |
//! | `handover`, `channel` | pass the kernel connection and the session on to it |
//! | [`flush_status`] | tells `umount` and `suspend` when all data is durable |
//! | [`lender`] | keeps this machine's lent server running |

mod background;
mod channel;
mod connect;
pub mod daemon;
pub mod flush_status;
mod handover;
pub mod keeper;
pub mod lender;
mod lifeline;
pub mod names;
pub mod options;
pub mod request;
pub mod sentinel;
mod serving;
mod successor;
