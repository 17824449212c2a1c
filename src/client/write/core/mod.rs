//! The write path's decision logic, without I/O.

pub(crate) mod backlog;
pub(crate) mod budget;
pub(crate) mod buffer;
pub(crate) mod commit_queue;
pub(crate) mod cut;
pub(crate) mod derives;
pub(crate) mod full;
pub(crate) mod full_servers;
pub(crate) mod pack;
pub(crate) mod placement;
pub(crate) mod replay;
pub(crate) mod run_buffer;
pub(crate) mod stripe_write;
pub(crate) mod tier;
