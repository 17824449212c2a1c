//! Code that exists only because the kernel or fuser lacks a feature. Each module says when it can
//! be deleted.

pub(super) mod handshake;
pub(super) mod listening;
pub(super) mod pause;
pub(super) mod removals;
pub(super) mod rename_call;
pub(super) mod renames;
pub(crate) mod resend;
pub(crate) mod system_call;
