//! Container volumes, tested against real engines on simulated hosts.

#[cfg(feature = "kubernetes")]
pub(crate) mod csi;
#[cfg(feature = "kubernetes")]
pub(crate) mod kubernetes;
pub(crate) mod plugin;
mod site;
