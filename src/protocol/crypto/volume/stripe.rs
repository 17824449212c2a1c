//! Encrypts a stripe's payload block by block, so that a small read decrypts little.
//! `types::sealed` shows the format.

use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, Tag, UnboundKey};

use super::derive;
use crate::crypto::random;
use crate::types::sealed::TAG_BYTES;
use crate::types::{KeyId, Seal, Secret, limits};

const BLOCK: usize = limits::BLOCK as usize;

/// Decrypts the blocks of one stripe.
pub struct StripeKey(LessSafeKey);

/// Encrypts `content` into `payload`, which is as long as `sealed::payload_bytes` says.
pub fn encrypt((id, key): (KeyId, &Secret), content: &[u8], payload: &mut [u8]) -> Seal {
    let mut seal = Seal { key: id, salt: [0; 16] };
    random::fill(&mut seal.salt);
    let key = StripeKey::new(key, &seal);
    // The memory may have been used for plain text before.
    payload[content.len()..].fill(0);
    let (blocks, tags) = payload.split_at_mut(content.len().next_multiple_of(BLOCK));
    for (number, (block, plain)) in (0..).zip(blocks.chunks_mut(BLOCK).zip(content.chunks(BLOCK))) {
        block[..plain.len()].copy_from_slice(plain);
        let tag = key.apply(number, block);
        tags[number as usize * TAG_BYTES..][..TAG_BYTES].copy_from_slice(tag.as_ref());
    }
    seal
}

impl StripeKey {
    pub fn new(of_contents: &Secret, seal: &Seal) -> Self {
        let key = derive(of_contents, &seal.salt, &[b"stripe"]);
        Self(LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &key.0).expect("32 bytes")))
    }

    /// Decrypts a block in place. Returns false, and leaves garbage, unless the block and its tag
    /// were encrypted at that position.
    #[must_use]
    pub fn decrypt(&self, number: u32, block: &mut [u8], tag: &[u8]) -> bool {
        Tag::try_from(tag).is_ok_and(|tag| {
            self.0.open_in_place_separate_tag(nonce(number), Aad::empty(), tag, block, 0..).is_ok()
        })
    }

    /// Decrypts a block whose tag is lost. GCM XORs a key stream, so encrypting again decrypts.
    pub fn decrypt_unchecked(&self, number: u32, block: &mut [u8]) {
        // The tag must be discarded, because a second tag for the same nonce would allow forgeries.
        let _tag = self.apply(number, block);
    }

    fn apply(&self, number: u32, block: &mut [u8]) -> Tag {
        self.0
            .seal_in_place_separate_tag(nonce(number), Aad::empty(), block)
            .expect("a block is short")
    }
}

fn nonce(block: u32) -> Nonce {
    let mut nonce = [0; NONCE_LEN];
    nonce[..4].copy_from_slice(&block.to_le_bytes());
    Nonce::assume_unique_for_key(nonce)
}
