//! The read path's decision logic, without I/O. See [`client::core`](crate::core).

pub(crate) mod cache;
pub(crate) mod plan;
pub(crate) mod runs;
