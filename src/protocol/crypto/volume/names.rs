//! Encrypts file names, symlink targets and the values of extended attributes. `types::sealed`
//! shows the formats.
//!
//! The monitors must look up names that they cannot read, so equal names need equal ciphertexts.
//! AES-SIV (RFC 5297) provides that. Each ciphertext is bound to its inode or directory: the same
//! plaintext encrypts differently in another one, and a ciphertext that is moved there fails to
//! decrypt.

use aes_siv::KeyInit;
use aes_siv::siv::Aes256Siv;
use data_encoding::BASE64URL_NOPAD as BASE64;
use zeroize::Zeroizing;

use super::derive;
use crate::types::sealed::{NAME_MARK, NAME_PADDING};
use crate::types::{Ino, Secret};

pub struct NameKey(Zeroizing<Vec<u8>>);

impl NameKey {
    pub fn new(of_names: &Secret) -> Self {
        let [mac, ctr] = [b"mac", b"ctr"].map(|half| derive(of_names, &[], &[half]));
        Self(Zeroizing::new([&mac.0[..], &ctr.0[..]].concat()))
    }

    pub fn encrypt_name(&self, dir: Ino, name: &[u8]) -> Vec<u8> {
        let mut padded = name.to_vec();
        padded.resize(name.len().next_multiple_of(NAME_PADDING), 0);
        [&[NAME_MARK], BASE64.encode(&self.encrypt(b"name", dir, &padded)).as_bytes()].concat()
    }

    pub fn decrypt_name(&self, dir: Ino, encrypted: &[u8]) -> Option<Vec<u8>> {
        let encrypted = BASE64.decode(encrypted.strip_prefix(&[NAME_MARK])?).ok()?;
        let mut name = self.decrypt(b"name", dir, &encrypted)?;
        name.truncate(name.iter().rposition(|byte| *byte != 0)? + 1);
        Some(name)
    }

    pub fn encrypt_target(&self, link: Ino, target: &[u8]) -> Vec<u8> {
        BASE64.encode(&self.encrypt(b"target", link, target)).into_bytes()
    }

    pub fn decrypt_target(&self, link: Ino, encrypted: &[u8]) -> Option<Vec<u8>> {
        self.decrypt(b"target", link, &BASE64.decode(encrypted).ok()?)
    }

    pub fn encrypt_value(&self, ino: Ino, name: &[u8], value: &[u8]) -> Vec<u8> {
        self.encrypt(&[b"xattr ", name].concat(), ino, value)
    }

    pub fn decrypt_value(&self, ino: Ino, name: &[u8], encrypted: &[u8]) -> Option<Vec<u8>> {
        self.decrypt(&[b"xattr ", name].concat(), ino, encrypted)
    }

    fn encrypt(&self, what: &[u8], of: Ino, plain: &[u8]) -> Vec<u8> {
        self.cipher().encrypt([what, &of.0.to_le_bytes()], plain).expect("two headers are few")
    }

    fn decrypt(&self, what: &[u8], of: Ino, encrypted: &[u8]) -> Option<Vec<u8>> {
        self.cipher().decrypt([what, &of.0.to_le_bytes()], encrypted).ok()
    }

    fn cipher(&self) -> Aes256Siv {
        Aes256Siv::new_from_slice(&self.0).expect("64 bytes")
    }
}
