//! Computes CRC32C with the processor's instruction alone.
//!
//! `crc-fast` uses that instruction only together with carry-less multiplication, and otherwise
//! falls back on tables. Proxmox's default processor type and the Raspberry Pi 4 have the
//! instruction, but not the multiplication.

#[cfg(target_arch = "aarch64")]
use std::arch::aarch64::{__crc32cb as add_byte, __crc32cd as add_word};
#[cfg(target_arch = "x86_64")]
use std::arch::x86_64::{_mm_crc32_u8 as add_byte, _mm_crc32_u64 as add_word};

/// Returns the CRC32C of `data`, or `None` if `crc-fast` is the better choice on this processor.
pub(super) fn crc32c(data: &[u8]) -> Option<u32> {
    let (has_instruction, has_multiplication) = features();
    // SAFETY: the processor has the instruction.
    (has_instruction && !has_multiplication).then(|| unsafe { compute(data) })
}

#[cfg(target_arch = "x86_64")]
fn features() -> (bool, bool) {
    (is_x86_feature_detected!("sse4.2"), is_x86_feature_detected!("pclmulqdq"))
}

#[cfg(target_arch = "aarch64")]
fn features() -> (bool, bool) {
    use std::arch::is_aarch64_feature_detected;
    (is_aarch64_feature_detected!("crc"), is_aarch64_feature_detected!("aes"))
}

#[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
#[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
fn compute(data: &[u8]) -> u32 {
    let (words, rest) = data.as_chunks();
    let mut crc = 0xffff_ffff;
    for word in words {
        crc = add_word(crc, u64::from_le_bytes(*word));
    }
    #[cfg(target_arch = "x86_64")]
    let mut crc = crc as u32;
    for byte in rest {
        crc = add_byte(crc, *byte);
    }
    !crc
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_instruction_agrees_with_the_library() {
        let (has_instruction, _) = features();
        let data = crate::codec::tests::Random(1).bytes(4096);
        for start in (0..9).chain(4070..=4096) {
            let (data, expected) = (&data[start..], crc_fast::crc32_iscsi(&data[start..]));
            assert!(crc32c(data).is_none_or(|crc| crc == expected), "{start}");
            if has_instruction {
                // SAFETY: the processor has the instruction.
                assert_eq!(unsafe { compute(data) }, expected, "{start}");
            }
        }
    }
}
