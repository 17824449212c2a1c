//! A machine's configuration: the files, the layout of a node's directory, and which cluster a
//! command applies to.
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

pub(crate) mod address;
mod agent_settings;
pub(crate) mod edit;
mod files;
pub(crate) mod find;
pub(crate) mod member_disk;
mod mirrors;
pub(crate) mod node_dir;
pub(crate) mod overrides;
pub(crate) mod reachability;
pub(crate) mod running;
pub(crate) mod turn;
mod values;
mod warnings;
pub(crate) mod xattr;

pub(crate) use files::{
    AgentFile, ClientFile, ClusterFile, ConfigFile, MonitorFile, MountEntry, MountsFile, ServerFile,
};
pub(crate) use mirrors::{MirrorEntry, MirrorsFile};
pub(crate) use warnings::Warnings;
