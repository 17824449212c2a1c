//! The group of monitors: connections to peers, membership, and how this monitor joins.

pub(crate) mod forward;
pub(crate) mod join;
pub(crate) mod links;
pub(crate) mod members;
pub(super) mod migration;
pub(crate) mod part_files;
pub(crate) mod parts;
pub(crate) mod peers;
pub(crate) mod ping;
pub(crate) mod restart;
pub(crate) mod retirement;
