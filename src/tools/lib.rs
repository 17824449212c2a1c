//! The work of the commands that inspect, back up and repair a cluster. Start reading at [`admin`].
//!
//! | folder | contents |
//! |---|---|
//! | [`admin`] | administrative requests, and the sentences and tables that report the answers |
//! | [`restore`] | file history, based on the contents of `.snapshot` |
//! | [`survey`] | the differences between two snapshots of a tree, and the sizes of its directories |
//! | [`mirror`] | a plain copy of a tree in another filesystem |
//! | [`activity`] | the locks, waits and load of the programs on all machines |
//! | [`watch`] | following the changes below a directory, and raising inotify events for them |
//! | [`metrics`] | collection and export of this machine's metrics |
//! | [`owners`] | the names of users and groups on this machine |
//! | [`recover`] | finding the newest state after the monitors are lost, and founding a new group on it |
//! | [`rescue`] | offline recovery of files from the servers' disks alone |

pub mod activity;
pub mod admin;
pub mod metrics;
pub mod mirror;
pub mod owners;
pub mod recover;
pub mod rescue;
pub mod restore;
pub mod survey;
pub mod watch;
