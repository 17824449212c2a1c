//! The write path's decision logic, without I/O. See [`client::core`](crate::client::core).

pub(in crate::client) mod backlog;
pub(in crate::client) mod budget;
pub(in crate::client) mod buffer;
pub(in crate::client) mod commit_queue;
pub(crate) mod cut;
pub(in crate::client) mod full_servers;
pub(in crate::client) mod pack;
pub(in crate::client) mod placement;
pub(crate) mod replay;
pub(in crate::client) mod run_buffer;
pub(in crate::client) mod stripe_write;
pub(crate) mod tier;
