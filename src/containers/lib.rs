//! Volumes for Docker, Podman and Kubernetes. Start reading at `volumes`.
//!
//! A container volume is an OkapiFS volume. Each machine has one mount, which outlives the process
//! that starts it, and containers get bind mounts of its subdirectories. In Kubernetes, exclusive
//! claims and snapshots get mounts of their own.
//!
//! | module | job |
//! |---|---|
//! | `volumes` | creates, finds, grows and deletes volumes |
//! | `options` | checks the names and options that users give |
//! | `mount` | starts, repairs and upgrades a mount |
//! | `calls` | sockets, deadlines and errors for both protocols |
//! | [`plugin`] | the volume plugin for Docker and Podman |
//! | `csi` | the CSI driver on each Kubernetes node |
//! | `kubernetes` | the controller, which turns claims into CSI calls |

mod calls;
#[cfg(feature = "kubernetes")]
pub mod csi;
#[cfg(feature = "kubernetes")]
pub mod kubernetes;
mod mount;
mod options;
pub mod plugin;
mod volumes;
