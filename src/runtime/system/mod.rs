//! The real implementations of the environment, built on tokio, files and system calls.

pub mod allocator;
pub(crate) mod beneath;
pub(crate) mod consumption;
pub(crate) mod copy;
pub(crate) mod credentials;
mod descriptors;
pub(crate) mod disk;
pub(crate) mod extents;
pub(crate) mod files;
pub(crate) mod lock;
pub(crate) mod memory;
pub(crate) mod monitors;
pub(crate) mod mount_sync;
#[cfg(target_env = "gnu")]
pub(crate) mod name_service;
mod node;
pub(crate) mod panics;
mod port;
pub(crate) mod priority;
pub(crate) mod proc;
mod purge;
pub(crate) mod recovery;
pub(crate) mod renewal;
pub mod rpc;
pub(crate) mod run_socket;
pub(crate) mod shared_table;
pub(crate) mod side_by_side;
#[cfg(debug_assertions)]
pub(crate) mod traps;

pub(crate) use credentials::LoadError;
pub use credentials::load_credentials;
pub(crate) use descriptors::raise_descriptor_limit;
pub use node::{Node, node};
pub(crate) use port::ReservedPort;
