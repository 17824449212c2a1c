//! The mount daemon.

pub(crate) mod background;
pub(crate) mod flush_status;
pub(crate) mod guard;
pub(crate) mod lender;
pub(crate) mod options;
pub(crate) mod successor;
