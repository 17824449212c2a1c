//! The web UI, which shows files, their history and the cluster's health. Start reading at `serve`.
//!
//! Each process serves only the user who runs it, and the kernel checks its file accesses as it
//! does for `cp`. So there are no accounts and no second permission system. The remaining task is
//! to keep other parties from using the process:
//!
//! | threat | defense | where |
//! |---|---|---|
//! | other machines, and sites whose name resolves to 127.0.0.1 | it listens only on loopback, and accepts only its own host names | `serve` |
//! | a link that leaks later | a link works once, for ten minutes | `sessions` |
//! | other users, who see links in `ps` and receive cookies on their own ports | the peer socket must belong to the owner | `peer` |
//! | other pages in the same browser | changes must come from the same origin | `serve` |
//! | malicious file names or contents | names are shown as text, and contents cannot run code | `assets/`, `download` |
//! | malicious symlinks | no path can leave its mount | `mounts` |
//!
//! Cluster information comes from [`machine`], in the same wording as the commands use. The pages
//! are plain ES modules in `assets/`, and docs/reference/http-api.md lists the requests that they
//! make.

mod app;
mod archive;
mod assets;
mod changes;
mod cluster;
mod download;
mod failure;
mod latest;
pub mod links;
mod listing;
mod long_changes;
pub mod machine;
mod mounts;
mod params;
mod peer;
mod restoring;
mod serve;
mod sessions;
mod sizes;
mod tar;
mod traffic;
mod upload;

pub use serve::Server;
