//! The leader's handling of client requests.

mod chain;
mod delegations;
mod feed;
pub(super) mod glimpse;
mod locks;
mod mutate;
mod order;
mod query;
pub(super) mod recall;
mod sessions;
mod stalled;
mod turn;
