//! A machine's configuration: the files, the layout of a node's directory, and which cluster a
//! command applies to. Start reading at [`node_dir`].
//!
//! | module | job |
//! |---|---|
//! | `files` | defines, reads and writes the TOML files |
//! | `overrides`, `values`, `edit` | environment and flags, values with units, in-place edits |
//! | `mirrors` | the schedule of mirrors, and its validator |
//! | [`node_dir`] | the directory of a node, and the members in it |
//! | [`member_disk`] | reaches a member's directory without hanging on a dead disk |
//! | [`address`] | the addresses at which a node's processes listen |
//! | [`reachability`], `warnings` | find addresses and other values that cannot work |
//! | [`turn`] | makes commands that change the configuration wait for each other |
//! | [`find`] | finds the cluster by a flag, a mounted path (`xattr`) or a process (`running`) |

pub mod address;
mod agent_settings;
pub mod edit;
mod files;
pub mod find;
pub mod member_disk;
mod mirrors;
pub mod node_dir;
pub mod overrides;
pub mod reachability;
pub mod running;
pub mod turn;
mod values;
mod warnings;
pub mod xattr;

pub use files::{
    AgentFile, ClientFile, ClusterFile, ConfigFile, MonitorFile, MountEntry, MountsFile, ServerFile,
};
pub use mirrors::{MirrorEntry, MirrorsFile};
pub use warnings::Warnings;
