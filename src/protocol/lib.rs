//! # OkapiFS: a distributed filesystem for small clusters
//!
//! OkapiFS is a distributed filesystem that 3 to 100 machines mount as one shared directory. Data
//! is split into stripes, erasure coded and spread over the machines' disks, as in RAID 5. Any one
//! machine (or any m, if configured) can be switched off at any moment without data loss and
//! without hanging programs.
//!
//! Read `docs/internals/design.md` first. It explains how OkapiFS works and why, and names the
//! module for each part. This page is a map of the source folders.
//!
//! ```text
//!   cp, cat, git …                                    okapifs status, check …
//!        │ kernel, /dev/fuse                                 │
//!   ┌────┴────────────┐  metadata, leases      ┌─────────────┴───────────┐
//!   │ client  (mount) ├───────────────────────►│ monitors (Raft group)   │
//!   │ fuse → client   │◄──── recalls ──────────┤ namespace over log + KV │
//!   └────┬────────────┘                        └─────────────▲───────────┘
//!        │ shards: put, get                                  │ heartbeats, orders to delete
//!   ┌────▼──────────┐  ┌───────────────┐  ┌───────────────┐  │
//!   │ server        │  │ server        │  │ server        ├──┘
//!   └───────────────┘  └───────────────┘  └───────────────┘
//! ```
//!
//! # Folders
//!
//! Each folder imports only from the folders above it in this list, which `tests/tidy.rs` enforces.
//! `monitor`, `server` and `client` never import one another; they communicate through the messages
//! in `wire`.
//!
//! | folder | contents | start reading at |
//! |---|---|---|
//! | [`types`] | identifiers, units, limits, the errno table | [`types::Extent`] |
//! | [`codec`] | erasure coding, checksums, the shard format | [`codec::shard`] |
//! | [`crypto`] | the cluster's CA, certificates, TLS settings, tickets | [`crypto`] |
//! | [`wire`] | messages and frames | [`wire::metadata`] |
//! | [`env`] | clock, randomness, disk and network: real implementations and seeded simulations | [`env`] |
//! | [`monitor`] | the namespace (pure), the Raft log, the key-value store, the service | [`monitor::namespace`] |
//! | [`server`] | the shard store, the service | [`server::store`] |
//! | [`client`] | write buffer, packing, placement, reading (pure cores), the filesystem | [`client`] |
//! | [`fuse`] | the adapter between the kernel and [`client`] | [`fuse`] |
//! | `host` | one machine's agent, configuration and terminal | `host` |
//! | `tools` | the work of commands such as `status`, `restore`, `mirror` and `recover` | `tools` |
//! | `node` | provisioning of a node, the startup of its processes, and the mount daemon | `node` |
//! | `containers` | volumes for Docker, Podman and Kubernetes | `containers` |
//! | `gui` | the web UI and its HTTP API | `gui` |
//! | `sim` | the deterministic simulator of a whole cluster (tests only) | `sim` |
//! | [`cli`] | the command line, with one file per command | [`cli`] |
//!
//! # Public items
//!
//! OkapiFS is a program, not a library. The public modules exist for `main.rs`, the tests and the
//! benchmarks, and are hidden from the documentation: read them with `cargo doc
//! --document-private-items`. All other items are crate-private, and any item may change.

pub mod cli;
#[doc(hidden)]
pub mod client;
#[doc(hidden)]
pub mod codec;
mod containers;
#[doc(hidden)]
pub mod crypto;
#[doc(hidden)]
pub mod env;
#[doc(hidden)]
pub mod fuse;
mod gui;
mod host;
#[doc(hidden)]
pub mod monitor;
mod node;
#[doc(hidden)]
pub mod server;
#[cfg(test)]
mod sim;
mod tools;
#[doc(hidden)]
pub mod types;
#[doc(hidden)]
pub mod wire;
