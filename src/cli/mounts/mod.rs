//! What a mount is told when it starts, and how other commands talk to it.

pub(crate) mod background;
pub(crate) mod flush_status;
pub(crate) mod lender;
pub(crate) mod options;
pub(crate) mod successor;
pub(crate) mod xattr;
