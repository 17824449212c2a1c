//! Message encoding: bincode with fixed-width little-endian integers. No other file depends on the
//! choice of encoder.
//!
//! Data from the network or a disk is decoded with a size limit. A length prefix above
//! [`FRAME_HEADER_MAX`] bytes is refused before anything is allocated for it. Without the limit, a
//! 32-byte packet could abort a process.

use bincode::config::{Config, Configuration, Fixint, Limit, LittleEndian};
use bincode::{Decode, Encode};

use crate::types::limits::FRAME_HEADER_MAX;

const LIMIT: usize = FRAME_HEADER_MAX as usize;
const CONFIG: Configuration<LittleEndian, Fixint, Limit<LIMIT>> = bincode::config::standard()
    .with_little_endian()
    .with_fixed_int_encoding()
    .with_limit::<LIMIT>();

/// The input cannot be decoded: it is truncated, too long, or from another version.
#[derive(Debug, thiserror::Error)]
#[error("undecodable message or record: {0}")]
pub struct DecodeError(String);

/// Encodes a message or a record.
///
/// # Panics
///
/// When the value encodes to more than [`FRAME_HEADER_MAX`] bytes: senders bound their batches.
pub fn encode<T: Encode>(value: &T) -> Vec<u8> {
    try_encode(value).expect("messages and records are bounded by their senders")
}

/// Like [`encode`], for values whose size the sender has not limited. Returns `None` if the
/// encoding is too long.
pub fn try_encode<T: Encode>(value: &T) -> Option<Vec<u8>> {
    // The encoder does not enforce the limit, and a longer encoding could never be decoded.
    bincode::encode_to_vec(value, CONFIG).ok().filter(|bytes| bytes.len() <= LIMIT)
}

/// Appends an encoded record to an in-memory buffer, in one pass and without a second buffer.
///
/// # Panics
///
/// If a length in the record does not fit the encoding. Lengths are checked when a record arrives.
pub fn encode_behind<T: Encode>(buffer: &mut impl std::io::Write, value: &T) {
    bincode::encode_into_std_write(value, buffer, CONFIG).expect("memory takes everything");
}

/// Decodes what [`encode`] wrote. All of `bytes` must be used up.
pub fn decode<T: Decode<()>>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_all(bytes, CONFIG)
}

fn decode_all<T: Decode<()>>(bytes: &[u8], config: impl Config) -> Result<T, DecodeError> {
    let (value, used) = bincode::decode_from_slice(bytes, config)
        .map_err(|error| DecodeError(error.to_string()))?;
    if used == bytes.len() {
        Ok(value)
    } else {
        Err(DecodeError(format!("{} bytes too many", bytes.len() - used)))
    }
}

/// Encodes a value of any length, for another process on this machine.
pub fn encode_unbounded<T: Encode>(value: &T) -> Vec<u8> {
    bincode::encode_to_vec(value, CONFIG).expect("memory takes everything")
}

/// Decodes what [`encode_unbounded`] wrote. The writer must be trusted.
pub fn decode_unbounded<T: Decode<()>>(bytes: &[u8]) -> Result<T, DecodeError> {
    decode_all(bytes, CONFIG.with_no_limit())
}

/// Decodes a value from generated input. For each read, `number` receives the width in bytes and
/// returns the number to decode.
#[cfg(any(test, feature = "testing"))]
pub(super) fn dictate<T: Decode<()>>(number: impl FnMut(usize) -> u32) -> Result<T, NoValue> {
    struct ValueSource<F>(F);
    impl<F: FnMut(usize) -> u32> bincode::de::read::Reader for ValueSource<F> {
        fn read(&mut self, bytes: &mut [u8]) -> Result<(), bincode::error::DecodeError> {
            let number = (self.0)(bytes.len()).to_le_bytes();
            bytes.fill(0);
            let width = bytes.len().min(number.len());
            bytes[..width].copy_from_slice(&number[..width]);
            Ok(())
        }
    }
    use bincode::error::{AllowedEnumVariants::Range, DecodeError::UnexpectedVariant};
    bincode::decode_from_reader(ValueSource(number), CONFIG).map_err(|error| match error {
        UnexpectedVariant { type_name, allowed: Range { min, max }, .. } => {
            NoValue::Variant { of: type_name, all: *min..=*max }
        }
        other => NoValue::Value(other.to_string()),
    })
}

/// The reason why [`dictate`] failed.
#[cfg(any(test, feature = "testing"))]
#[derive(Debug, thiserror::Error)]
pub(super) enum NoValue {
    /// The number is not a variant of the enum being decoded.
    #[error("{of} has the variants {all:?}")]
    Variant { of: &'static str, all: std::ops::RangeInclusive<u32> },
    /// The number is invalid for a type other than an enum.
    #[error("{0}")]
    Value(String),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_round_trip_and_truncated_or_padded_input_is_refused() {
        let value = (7u64, b"name".to_vec(), Some(3u8));
        let bytes = encode(&value);
        assert_eq!(decode::<(u64, Vec<u8>, Option<u8>)>(&bytes).expect("round trip"), value);
        decode::<(u64, Vec<u8>, Option<u8>)>(&bytes[..bytes.len() - 1]).expect_err("cut off");
        let longer = [bytes.as_slice(), &[0]].concat();
        decode::<(u64, Vec<u8>, Option<u8>)>(&longer).expect_err("trailing byte");
    }

    #[test]
    fn a_value_too_large_to_decode_is_not_encoded() {
        let fits = vec![7u8; LIMIT - 8];
        assert_eq!(decode::<Vec<u8>>(&encode(&fits)).expect("round trip"), fits);
        assert_eq!(try_encode(&vec![7u8; LIMIT - 7]), None);
    }

    #[test]
    fn a_huge_length_is_refused_before_it_is_allocated() {
        let mut bytes = vec![0xff; 8];
        bytes.extend([0; 24]);
        decode::<Vec<u64>>(&bytes).expect_err("2^64 elements");
        bytes[..8].copy_from_slice(&(1u64 << 40).to_le_bytes());
        decode::<Vec<u8>>(&bytes).expect_err("a terabyte");
    }
}
