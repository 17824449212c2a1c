//! The real implementations of the environment, built on tokio, files and system calls.

pub mod allocator;
pub mod beneath;
pub mod consumption;
pub mod copy;
pub(crate) mod descriptors;
pub mod disk;
pub mod extents;
pub mod files;
pub mod lock;
pub mod log_writer;
pub mod memory;
pub mod mount_sync;
#[cfg(target_env = "gnu")]
pub mod name_service;
pub mod node;
pub mod panics;
mod port;
pub mod priority;
pub mod proc;
mod purge;
pub mod run_socket;
pub mod shared_table;
pub mod side_by_side;
#[cfg(debug_assertions)]
pub(crate) mod traps;

pub use descriptors::raise_descriptor_limit;
pub use node::{Node, node};
pub use port::ReservedPort;
