//! The wire protocol: the messages that processes exchange.
//!
//! Connections use TLS over TCP, except that processes of one user on one host use a Unix socket.
//! They carry **frames** ([`frame`]), each with a fixed prefix, a small encoded header, and a raw
//! payload for bulk data that bypasses the encoder. The first frame in each direction is a
//! [`hello`]. The later messages depend on the two ends:
//!
//! * Clients and servers to monitors: [`metadata`]. Within it, [`mutations`], [`deferred_ops`] and
//!   [`queries`] cover the namespace, [`leases`] the caching of replies, [`locks`] waiting for
//!   locks, [`servers`] the servers' reports, [`backup`] metadata backups, [`compaction`] the
//!   janitor, [`feed`] the change feed, and [`trust`] joining and client permissions.
//! * Administrative commands to monitors: [`admin`], [`events`] for the event log, [`activity`] for
//!   `who` and `top`, and [`retention`] for protected volumes.
//! * Monitors to monitors: [`peers`].
//! * To servers: [`shards`].
//! * To agents: [`agent`].
//!
//! [`encode`] and [`decode`] hide the encoding, so only one file ([`codec`]) knows which crate
//! implements it.

#![allow(missing_docs, reason = "a field that its name and type explain needs no sentence")]

pub mod activity;
pub mod admin;
pub mod agent;
pub mod backup;
pub mod claims;
mod codec;
pub mod compaction;
pub mod containers;
pub mod deferred_ops;
pub mod events;
pub mod feed;
#[cfg(any(test, feature = "testing"))]
pub mod formats;
pub mod frame;
pub mod hello;
pub mod holders;
pub mod keys;
pub mod leases;
pub mod lending;
pub mod locks;
pub mod lost_attrs;
pub mod machines;
pub mod metadata;
pub mod mirrors;
pub mod mutations;
mod op_properties;
pub mod path;
pub mod peers;
pub mod queries;
pub mod quotas;
pub mod recovery;
pub mod registry;
pub mod retention;
pub mod scan;
pub mod servers;
pub mod shards;
pub mod survey;
pub mod trust;

pub use codec::{DecodeError, decode, encode, encode_behind, try_encode};
pub use codec::{decode_unbounded, encode_unbounded};
