//! Text that people read and write: lines, tables, sizes, times and text files.

pub(crate) mod duration;
pub(crate) mod file;
pub(crate) mod path;
pub(crate) mod print;
pub(crate) mod size;
pub(crate) mod volume;
pub(crate) mod when;
pub(crate) mod words;
