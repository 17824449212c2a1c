//! A growable byte buffer for one run of written data.
//!
//! Sequential writes fill one stripe-sized buffer after another, so those buffers come from a pool
//! ([`buffers`]). Small runs use small vectors, which the allocator recycles well enough.

use okapifs_protocol::codec::buffers;
use okapifs_protocol::types::limits::STRIPE_BYTES_MAX;

/// A run that grows beyond this size counts as a stream, and gets a stripe-sized buffer.
const SMALL_MAX: usize = 256 << 10;
const WHOLE: usize = STRIPE_BYTES_MAX as usize;

/// The bytes of a run, at most a whole stripe.
#[derive(Debug)]
pub(crate) enum RunBuffer {
    Small(Vec<u8>),
    /// A stream: a stripe-sized buffer, and the number of bytes written to it.
    Stream(buffers::Buffer, usize),
}

impl Default for RunBuffer {
    fn default() -> Self {
        Self::Small(Vec::new())
    }
}

impl RunBuffer {
    /// Creates an empty buffer with the capacity of a whole stripe.
    pub(crate) fn stream() -> Self {
        Self::Stream(buffers::Buffer::new(WHOLE), 0)
    }

    /// Appends `data`, and moves the run to a stripe-sized buffer once it becomes a stream.
    pub(crate) fn append(&mut self, data: &[u8]) {
        if let Self::Small(bytes) = self {
            if bytes.len() + data.len() <= SMALL_MAX {
                bytes.extend_from_slice(data);
                return;
            }
            let mut stream = Self::stream();
            stream.extend(bytes.len()).copy_from_slice(bytes);
            *self = stream;
        }
        self.extend(data.len()).copy_from_slice(data);
    }

    pub(crate) fn pad_to(&mut self, length: usize) {
        let missing = length.saturating_sub(self.len());
        self.extend(missing).fill(0);
    }

    pub(crate) fn truncate(&mut self, length: usize) {
        match self {
            Self::Small(bytes) => bytes.truncate(length),
            Self::Stream(_, written) => *written = length.min(*written),
        }
    }

    /// Returns the bytes for overwriting in place.
    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        match self {
            Self::Small(bytes) => bytes,
            Self::Stream(buffer, written) => &mut buffer[..*written],
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.as_ref().len()
    }

    fn extend(&mut self, count: usize) -> &mut [u8] {
        let from = self.len();
        match self {
            Self::Small(bytes) => bytes.resize(from + count, 0),
            Self::Stream(_, written) => *written += count,
        }
        &mut self.bytes_mut()[from..]
    }
}

impl AsRef<[u8]> for RunBuffer {
    fn as_ref(&self) -> &[u8] {
        match self {
            Self::Small(bytes) => bytes,
            Self::Stream(buffer, written) => &buffer[..*written],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_buffer_keeps_its_bytes_when_it_becomes_a_stream() {
        let mut growing = RunBuffer::default();
        growing.append(&[1; 1000]);
        assert!(matches!(growing, RunBuffer::Small(_)));
        growing.append(&vec![2; SMALL_MAX]);
        assert!(matches!(growing, RunBuffer::Stream(..)));
        growing.truncate(SMALL_MAX);
        growing.pad_to(WHOLE);
        assert_eq!(growing.len(), WHOLE);
        let bytes = growing.as_ref();
        assert_eq!([bytes[999], bytes[1000], bytes[SMALL_MAX - 1]], [1, 2, 2]);
        assert!(bytes[SMALL_MAX..].iter().all(|byte| *byte == 0), "not what was there last");
    }
}
