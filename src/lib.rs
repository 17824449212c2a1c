//! # OkapiFS: a few machines, one directory
//!
//! A filesystem for 3 to 100 machines that mount it as one directory. What is written is cut into stripes,
//! given parity and spread over the machines' disks, RAID-5 style, so that any one of them (or any m, if you
//! choose so) can be switched off at any moment and nothing is lost and nothing hangs.
//!
//! `docs/design.md` says how it works and why, and names the module for each part: read it first. This page is
//! the map of the folders.
//!
//! ```text
//!   cp, cat, git …                                    okapifs status, check …
//!        │ kernel, /dev/fuse                                 │
//!   ┌────┴────────────┐  names, maps, leases   ┌─────────────┴───────────┐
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
//! Each imports only what is above it in this list; `tests/tidy.rs` holds them to it. `monitor`, `server` and
//! `client` never import one another: they meet in `wire`.
//!
//! | folder | what is in it | start reading at |
//! |---|---|---|
//! | [`types`] | identities, units, limits, the errno table | [`types::Extent`] |
//! | [`codec`] | erasure code, checksums, the bytes of a shard | [`codec::shard`] |
//! | [`crypto`] | the cluster's CA, certificates, TLS settings, tickets | [`crypto`] |
//! | [`wire`] | messages and frames | [`wire::metadata`] |
//! | [`env`] | clock, randomness, disk, network: the real ones and their seeded twins | [`env`] |
//! | [`monitor`] | the namespace (pure), the Raft log, the store, the service | [`monitor::namespace`] |
//! | [`server`] | the store of shards, the service | [`server::store`] |
//! | [`client`] | write buffer, packing, placing, reading (pure cores), the filesystem | [`client`] |
//! | [`fuse`] | the translator between the kernel and [`client`] | [`fuse`] |
//! | [`agent`] | which processes should run on this node, and running them | [`agent`] |
//! | `past` | versions of files, by what `.snapshot` shows | `past` |
//! | `gui` | the pages for a browser, and what they ask | `gui` |
//! | [`rescue`] | files from the disks of servers alone, offline | [`rescue`] |
//! | [`cli`] | one file a command | [`cli`] |

mod agent;
pub mod cli;
pub mod client;
pub mod codec;
pub mod crypto;
pub mod env;
pub mod fuse;
mod gui;
pub mod monitor;
mod past;
mod rescue;
pub mod server;
pub mod types;
pub mod wire;
