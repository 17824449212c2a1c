//! The data that OkapiFS stores and sends. This crate does no I/O, and all others build on it.
//!
//! | module | contents | start reading at |
//! |---|---|---|
//! | [`types`] | identifiers, units, limits, the errno table | [`types::Extent`] |
//! | [`codec`] | erasure coding, checksums, the shard format | [`codec::shard`] |
//! | [`crypto`] | the cluster's CA, certificates, TLS settings, tickets | [`crypto`] |
//! | [`wire`] | messages and frames | [`wire::metadata`] |

pub mod codec;
pub mod crypto;
pub mod types;
pub mod wire;
