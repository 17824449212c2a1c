//! The pages for a browser: files, their past, and whether all is well.
//!
//! One process serves one user, the one who runs it, and the kernel checks its file accesses as it does for `cp`. So there are no
//! accounts and no second system of rights. What is left to get right is that nobody else can use the process:
//!
//! | who else | what keeps them out | where |
//! |---|---|---|
//! | other machines, and sites whose name leads to 127.0.0.1 | only loopback, and only by its own names | `serve` |
//! | whoever sees a link later | it is good once, for ten minutes | `sessions` |
//! | other users, who see links in `ps` and get cookies on their own ports | the other end of a connection is its owner's | `peer` |
//! | other pages in the same browser | changes only from the same origin | `serve` |
//! | whoever names or writes a file | names are text, contents run nothing | `assets/`, `download` |
//! | whoever makes a link | no path leads out of its mount | `mounts` |
//!
//! What it says of the cluster it gets from a [`Host`], in the sentences of the commands. The pages are plain ES modules in
//! `assets/`; docs/browser.md lists what they ask.

mod app;
mod assets;
mod changes;
mod cluster;
mod download;
mod failure;
mod host;
mod latest;
mod listing;
mod mounts;
mod params;
mod peer;
mod serve;
mod sessions;
mod traffic;
mod upload;

pub(crate) use host::{Host, Moved, Question};
pub(crate) use serve::Server;
