//! GF(2^8) arithmetic for Reed-Solomon, with CPU feature detection at run time.
//!
//! `reed-solomon-erasure` multiplies slices in C code that is compiled for Haswell, and crashes
//! with an illegal instruction on less capable processors. This module provides the same field, but
//! checks the processor's features first.

use reed_solomon_erasure::{Field, galois_8};

/// Returns true if this processor can run the library's SIMD code.
pub fn has_vectors() -> bool {
    #[cfg(target_arch = "x86_64")]
    {
        use std::arch::is_x86_feature_detected as has;
        has!("avx2") && has!("bmi1") && has!("bmi2") && has!("fma") && has!("movbe")
    }
    #[cfg(not(target_arch = "x86_64"))]
    cfg!(target_arch = "aarch64")
}

/// The field GF(2^8). If `VECTORS` is false, it always uses the fallback for processors without
/// SIMD.
#[derive(Debug)]
pub(super) struct Galois<const VECTORS: bool = true>;

impl<const VECTORS: bool> Field for Galois<VECTORS> {
    const ORDER: usize = galois_8::Field::ORDER;
    type Elem = u8;

    fn add(a: u8, b: u8) -> u8 {
        galois_8::add(a, b)
    }

    fn mul(a: u8, b: u8) -> u8 {
        galois_8::mul(a, b)
    }

    fn div(a: u8, b: u8) -> u8 {
        galois_8::div(a, b)
    }

    fn exp(a: u8, n: usize) -> u8 {
        galois_8::exp(a, n)
    }

    fn zero() -> u8 {
        0
    }

    fn one() -> u8 {
        1
    }

    fn nth_internal(n: usize) -> u8 {
        galois_8::Field::nth_internal(n)
    }

    fn mul_slice(factor: u8, input: &[u8], out: &mut [u8]) {
        if VECTORS && has_vectors() {
            return galois_8::mul_slice(factor, input, out);
        }
        out.fill(0);
        Self::mul_slice_add(factor, input, out);
    }

    fn mul_slice_add(factor: u8, input: &[u8], out: &mut [u8]) {
        if VECTORS && has_vectors() {
            return galois_8::mul_slice_xor(factor, input, out);
        }
        let products = &galois_8::MUL_TABLE[usize::from(factor)];
        for (sum, byte) in out.iter_mut().zip(input) {
            *sum ^= products[usize::from(*byte)];
        }
    }
}

#[cfg(test)]
mod tests {
    use reed_solomon_erasure::ReedSolomon;

    use super::*;
    use crate::codec::tests::Random;

    fn written_and_read<Writer: Field<Elem = u8>, Reader: Field<Elem = u8>>() {
        let mut random = Random(0x5eed_0024);
        for (data, parity, length) in [(2, 2, 1), (4, 2, 4096), (4, 4, 5001), (32, 8, 333)] {
            let mut whole: Vec<_> = (0..data + parity).map(|_| random.bytes(length)).collect();
            ReedSolomon::<Writer>::new(data, parity).unwrap().encode(&mut whole).unwrap();
            let mut left: Vec<_> = whole.iter().cloned().map(Some).collect();
            left[..parity].fill(None);
            ReedSolomon::<Reader>::new(data, parity).unwrap().reconstruct(&mut left).unwrap();
            assert!(left.into_iter().flatten().eq(whole), "{data}+{parity}");
        }
    }

    #[test]
    fn parity_of_one_kind_of_processor_is_read_by_the_other() {
        written_and_read::<Galois<true>, Galois<false>>();
        written_and_read::<Galois<false>, Galois<true>>();
    }
}
