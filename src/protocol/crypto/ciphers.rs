//! Chooses the cipher of a TLS connection.
//!
//! AES-GCM is the fastest cipher on a processor with instructions for AES and for carry-less
//! multiplication. Without either, it is several times slower than ChaCha20. Proxmox's default
//! processor type and the Raspberry Pi 4 are such cases, so a connection uses ChaCha20 if either
//! end prefers it.

use std::sync::Arc;

use rustls::crypto::ring::cipher_suite::{
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::crypto::{CryptoProvider, ring};

/// The cipher that one end prefers. Every end accepts both.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Cipher {
    AesGcm,
    ChaCha20,
}

impl Cipher {
    /// Returns the faster cipher on this processor.
    pub fn fastest() -> Self {
        let has_instructions = cfg_select! {
            target_arch = "x86_64" => {
                is_x86_feature_detected!("aes") && is_x86_feature_detected!("pclmulqdq")
            }
            // This feature includes the multiplication.
            target_arch = "aarch64" => { std::arch::is_aarch64_feature_detected!("aes") }
            _ => { false }
        };
        if has_instructions { Self::AesGcm } else { Self::ChaCha20 }
    }

    /// Returns a provider that lists this cipher first. The process-wide default is never used,
    /// because any dependency could have set it.
    #[expect(deprecated, reason = "aws-lc-rs would add 0.1 s to the start of each command")]
    pub(super) fn provider(self) -> Arc<CryptoProvider> {
        let (aes_128, aes_256) = (TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384);
        let cipher_suites = match self {
            Self::AesGcm => vec![aes_128, aes_256, TLS13_CHACHA20_POLY1305_SHA256],
            Self::ChaCha20 => vec![TLS13_CHACHA20_POLY1305_SHA256, aes_128, aes_256],
        };
        Arc::new(CryptoProvider { cipher_suites, ..ring::default_provider() })
    }
}
