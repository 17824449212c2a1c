//! The leader's handling of administrative commands, status and health.

pub(super) mod activity;
mod claims;
mod containers;
mod exposure;
pub(crate) mod health;
mod losses;
mod mirrors;
mod requests;
pub(crate) mod status;
