//! The other monitors: how they are reached, who of them is a member, and how this one becomes one.

pub(crate) mod forward;
pub(crate) mod join;
pub(crate) mod links;
pub(crate) mod members;
pub(crate) mod part_files;
pub(crate) mod parts;
pub(crate) mod peers;
pub(crate) mod restart;
#[cfg(test)]
mod tests;
