//! Decides whether a new stripe should go to the fast servers.
//!
//! A hard disk is good at streams, and a stream would displace the small files from an SSD.

use okapifs_runtime::knob;

const STREAM_BYTES: u64 = 1 << 20;
const SLOW_STREAM_BYTES: u64 = 64 << 10;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Tier {
    Fast,
    Main,
}

/// A run of bytes that was written to one file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Written {
    pub(crate) offset: u64,
    pub(crate) length: u64,
}

impl Tier {
    /// A stripe is fast unless most of its bytes are streamed. A slow download is flushed in short
    /// pieces, perhaps into a preallocated file. Unlike for a database's log, no caller waits.
    pub(crate) fn of(pieces: &[Written], is_awaited: bool) -> Self {
        let stream_bytes = knob(STREAM_BYTES, SLOW_STREAM_BYTES);
        let is_streamed = |&&Written { offset, length }: &&Written| {
            let is_in_large_file = offset + length > stream_bytes;
            length >= stream_bytes || length >= SLOW_STREAM_BYTES && is_in_large_file && !is_awaited
        };
        let streamed: u64 = pieces.iter().filter(is_streamed).map(|piece| piece.length).sum();
        let all: u64 = pieces.iter().map(|piece| piece.length).sum();
        if 2 * streamed > all { Self::Main } else { Self::Fast }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_and_slow_downloads_bypass_the_fast_servers() {
        let kib = |offset: u64, length: u64| Written { offset: offset << 10, length: length << 10 };
        let (copy, append, small_file) = (kib(0, 1024), kib(5000, 400), kib(0, 900));
        assert_eq!(
            [Tier::of(&[copy, small_file], true), Tier::of(&[append], false)],
            [Tier::Main; 2]
        );
        assert_eq!(Tier::of(&[append], true), Tier::Fast);
        for pieces in [&[kib(5000, 4)][..], &[small_file, small_file, copy]] {
            assert_eq!(Tier::of(pieces, false), Tier::Fast, "{pieces:?}");
        }
    }
}
