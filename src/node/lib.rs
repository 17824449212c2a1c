//! Provisions a node, and starts and stops its processes. Start reading at [`create`].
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
//! | `run_*` | run one process from its configuration file |
//! | [`readiness`], [`deadline`], [`upgrade`], [`stop`], [`shutdown`] | wait for, restart and stop the node's processes |

mod absence;
pub mod agent;
pub mod create;
pub mod deadline;
pub(crate) mod disks;
mod domains;
mod drive;
mod enroll;
pub mod fast_server;
pub mod invalid_files;
pub mod join;
pub mod lend;
pub mod listen;
pub mod listen_checks;
pub mod locked_volume;
pub mod mirrors;
pub mod moved_disks;
pub mod new_monitor;
pub mod new_server;
mod notify;
pub mod old_cluster;
pub mod parked;
mod pool;
mod ports;
pub mod prepare;
pub mod readiness;
pub mod recover;
pub mod rejoin;
pub mod run_janitor;
pub mod run_lent_server;
pub mod run_monitor;
pub mod run_server;
pub mod shutdown;
pub mod stop;
pub mod systemd;
pub mod units;
pub mod upgrade;
