//! Text that people read and write: lines, tables, sizes, times and text files.
//!
//! All output of the commands goes through [`mod@print`], so start reading there.

pub mod duration;
pub mod file;
pub mod path;
pub mod print;
pub mod size;
pub mod time_of_day;
pub mod volume;
pub mod when;
pub mod words;
