//! Encrypts secrets that are stored where others might read them.
//!
//! The certificate authority's key is part of the replicated state, so that any monitor can issue
//! certificates and no particular one is required. A backup of a monitor's directory, or a log file
//! that is sent elsewhere, must not reveal that key. So it is encrypted with a second key, which is
//! kept next to the state in a separate file that only the monitors have.
//!
//! ```text
//! version:1  nonce:12  ciphertext (as long as the secret)  tag:16        AES-256-GCM
//! ```
//!
//! The secret's `purpose` is authenticated with it, so a secret that was encrypted for another
//! purpose fails to decrypt.

use std::fmt;

use data_encoding::HEXLOWER_PERMISSIVE;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};

use super::random;

const VERSION: u8 = 1;
const KEY_BYTES: usize = 32;
const HEAD_BYTES: usize = 1 + NONCE_LEN;

/// A key that encrypts and decrypts secrets.
#[derive(Clone, PartialEq, Eq)]
pub struct SealKey([u8; KEY_BYTES]);

/// The reason why a secret cannot be decrypted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum SealError {
    /// The text is not a key.
    #[error(
        "that is not a sealing key, which has 64 hexadecimal digits; copy it again from another monitor"
    )]
    NoKey,
    /// The secret was encrypted with another key, or is damaged.
    #[error("the sealing key belongs to another cluster: copy it again from another monitor")]
    OtherKey,
    /// The secret was encrypted by a later version.
    #[error("the secret was sealed by a later version of okapifs: update this one")]
    OtherVersion,
}

impl SealKey {
    /// Generates a random key.
    pub fn generate() -> Self {
        let mut key = [0; KEY_BYTES];
        random::fill(&mut key);
        Self(key)
    }

    pub(crate) fn of(secret: &crate::types::Secret) -> Self {
        Self(secret.0)
    }

    /// The key as it is written to a file: 64 hexadecimal digits.
    pub fn to_hex(&self) -> String {
        HEXLOWER_PERMISSIVE.encode(&self.0)
    }

    /// Parses the output of [`Self::to_hex`], ignoring surrounding whitespace.
    pub fn from_hex(text: &str) -> Result<Self, SealError> {
        let digits = text.trim().as_bytes();
        if digits.len() != 2 * KEY_BYTES {
            return Err(SealError::NoKey);
        }
        let mut key = [0; KEY_BYTES];
        HEXLOWER_PERMISSIVE.decode_mut(digits, &mut key).map_err(|_| SealError::NoKey)?;
        Ok(Self(key))
    }

    pub(crate) fn encrypt(&self, purpose: &str, secret: &[u8]) -> Vec<u8> {
        let mut nonce = [0; NONCE_LEN];
        // A key encrypts only a few secrets, so random nonces do not collide.
        random::fill(&mut nonce);
        let mut encrypted = vec![VERSION];
        encrypted.extend_from_slice(&nonce);
        let mut body = secret.to_vec();
        let nonce = Nonce::assume_unique_for_key(nonce);
        self.cipher()
            .seal_in_place_append_tag(nonce, Aad::from(purpose.as_bytes()), &mut body)
            .expect("a secret is shorter than 64 GiB");
        encrypted.append(&mut body);
        encrypted
    }

    /// Decrypts a secret that was [encrypted](Self::encrypt) for the same purpose.
    pub(crate) fn decrypt(&self, purpose: &str, encrypted: &[u8]) -> Result<Vec<u8>, SealError> {
        if encrypted.first().is_some_and(|version| *version != VERSION) {
            return Err(SealError::OtherVersion);
        }
        let (head, body) = encrypted.split_at_checked(HEAD_BYTES).ok_or(SealError::OtherKey)?;
        let nonce = Nonce::try_assume_unique_for_key(&head[1..]).expect("a nonce is that long");
        let mut body = body.to_vec();
        let secret = self
            .cipher()
            .open_in_place(nonce, Aad::from(purpose.as_bytes()), &mut body)
            .map_err(|_| SealError::OtherKey)?;
        Ok(secret.to_vec())
    }

    fn cipher(&self) -> LessSafeKey {
        let key = UnboundKey::new(&AES_256_GCM, &self.0);
        LessSafeKey::new(key.expect("the key has the cipher's length"))
    }
}

/// Omits the key.
impl fmt::Debug for SealKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealKey")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_decrypts_with_its_key_for_its_purpose_only() {
        let (key, other) = (SealKey::generate(), SealKey::generate());
        let encrypted = key.encrypt("ca", b"secret");
        assert_eq!(key.decrypt("ca", &encrypted), Ok(b"secret".to_vec()));
        assert_eq!(key.decrypt("else", &encrypted), Err(SealError::OtherKey));
        assert_eq!(other.decrypt("ca", &encrypted), Err(SealError::OtherKey));
        for at in 0..encrypted.len() {
            let mut damaged = encrypted.clone();
            damaged[at] ^= 1;
            key.decrypt("ca", &damaged).expect_err("damaged");
        }
        for length in 0..encrypted.len() {
            key.decrypt("ca", &encrypted[..length]).expect_err("cut off");
        }
        assert_ne!(encrypted, key.encrypt("ca", b"secret"), "a nonce is never used twice");
    }

    #[test]
    fn a_key_is_read_as_it_is_written() {
        let key = SealKey::generate();
        assert_eq!(SealKey::from_hex(&format!("{}\n", key.to_hex())), Ok(key.clone()));
        assert_eq!(SealKey::from_hex(&key.to_hex()[1..]), Err(SealError::NoKey));
        assert_eq!(SealKey::from_hex(&"g".repeat(64)), Err(SealError::NoKey));
        assert_eq!(SealKey::from_hex(&"é".repeat(32)), Err(SealError::NoKey));
        assert!(!format!("{key:?}").contains(&key.to_hex()));
    }
}
