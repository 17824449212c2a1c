//! Text that people read and write: lines, tables, sizes, times, text files, client permissions.

pub(crate) mod consent;
pub(crate) mod duration;
pub(crate) mod file;
pub(crate) mod policy;
pub(crate) mod print;
pub(crate) mod size;
pub(crate) mod when;
pub(crate) mod words;
