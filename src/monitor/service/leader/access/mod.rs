//! Who may do what: certificates, policies and tickets.

mod keys;
mod owners;
mod policy;
mod tickets;
mod trust;
