//! The parts that belong to one machine, and that all commands build on.
//!
//! | folder | contents |
//! |---|---|
//! | [`text`] | parsing of sizes and times, and all printing |
//! | [`agent`] | the supervisor that decides which processes run on this node, and runs them |
//! | [`config`] | configuration files, a node's directory, and finding the cluster |

pub(crate) mod agent;
pub(crate) mod config;
pub(crate) mod text;
