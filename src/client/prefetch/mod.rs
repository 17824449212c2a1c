//! Predictors of a program's next accesses.
//!
//! A program that reads one file or block at a time would wait for a monitor or a server each time.
//! Each predictor recognizes one pattern of access, so that the client can fetch ahead. None
//! changes the result of a call, and none fetches for a program that picks scattered files.
//!
//! | predictor | workload | prefetches |
//! |---|---|---|
//! | [`readahead`] | reading a large file in sequence | the next part of the file |
//! | [`neighbours`] | `tar -c` or `grep -r` over small files | files that were written with them |
//! | [`in_order`] | the same in a directory of thousands of files | the next files of the listing |
//! | [`misses`] | `git status`, make, rsync on a cold mount | the directory's names and attributes |
//! | [`walk`] | `rm -r` over many directories | delegations for the next directories |
//!
//! All five are pure. [`streams`](super::read::streams) acts on [`readahead`], and
//! [`reader`](super::read::reader) on [`neighbours`] for data. [`scans`] acts on the others, and on
//! [`neighbours`] for extent maps.

mod in_order;
mod misses;
pub(super) mod neighbours;
pub(super) mod readahead;
pub(super) mod scans;
mod walk;
