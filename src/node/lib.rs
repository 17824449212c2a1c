//! Provisions a node, and starts and stops its processes.
//!
//! | modules | job |
//! |---|---|
//! | [`create`], [`join`], [`prepare`] | write the directory of `okapifs init`, `join` and `up` |
//! | [`new_monitor`], [`new_server`], [`lend`], `enroll` | add a member to an existing machine |
//! | [`recover`], [`rejoin`], [`disks`] | bring a machine back after monitors or boot disks are lost |
//! | [`locked_volume`] | empty a volume whose key is lost |
//! | `ports`, [`listen`], [`listen_checks`], `domains` | check and assign addresses and failure domains |
//! | [`agent`], [`units`], [`systemd`] | run the agent, and tell it which processes the node has |
//! | `absence`, `drive` | tell a dead disk from a missing one, and read its serial number |
//! | `notify` | run a program when the cluster's health changes |
//! | [`mirrors`] | follow the schedule of mirrors |
//! | [`mount`] | the mount daemon, its keeper, and its replacement during an upgrade |
//! | `run_*` | run one process from its configuration file |
//! | [`readiness`], [`deadline`], [`upgrade`], [`stop`], [`shutdown`] | wait for, restart and stop the node's processes |

mod absence;
pub(crate) mod agent;
pub(crate) mod create;
pub(crate) mod deadline;
pub(crate) mod disks;
mod domains;
mod drive;
mod enroll;
pub(crate) mod fast_server;
pub(crate) mod join;
pub(crate) mod lend;
pub(crate) mod listen;
pub(crate) mod listen_checks;
pub(crate) mod locked_volume;
pub(crate) mod mirrors;
pub(crate) mod mount;
pub(crate) mod moved_disks;
pub(crate) mod new_monitor;
pub(crate) mod new_server;
mod notify;
pub(crate) mod old_cluster;
mod pool;
mod ports;
pub(crate) mod prepare;
pub(crate) mod readiness;
pub(crate) mod recover;
pub(crate) mod rejoin;
pub(crate) mod run_janitor;
pub(crate) mod run_lent_server;
pub(crate) mod run_monitor;
pub(crate) mod run_server;
pub(crate) mod shutdown;
pub(crate) mod stop;
pub(crate) mod systemd;
pub(crate) mod units;
pub(crate) mod upgrade;
