//! Code that several benchmarks share.

#![allow(dead_code, reason = "each benchmark uses only a part of this module")]

pub(crate) mod client;
pub(crate) mod driver;
pub(crate) mod lane;
pub(crate) mod processes;
pub(crate) mod waits;
