//! Access control: certificates, client policies and tickets.

mod clones;
mod keys;
mod owners;
pub(super) mod policy;
mod readmission;
mod tickets;
mod trust;
