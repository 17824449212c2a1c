//! The mount daemon: the process around a [`client`](crate::client) and its
//! [`fuse`](crate::fuse) adapter.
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
pub(crate) mod daemon;
pub(crate) mod flush_status;
mod handover;
pub(crate) mod keeper;
pub(crate) mod lender;
mod lifeline;
pub(crate) mod names;
pub(crate) mod options;
pub(crate) mod request;
mod serving;
mod successor;
