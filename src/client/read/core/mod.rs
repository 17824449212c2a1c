//! The read path's decision logic, without I/O.

pub(crate) mod cache;
pub(crate) mod plan;
pub(crate) mod runs;
