//! The read path's decision logic, without I/O. See [`client::core`](crate::client::core).

pub(in crate::client) mod cache;
pub(in crate::client) mod plan;
pub(in crate::client) mod runs;
