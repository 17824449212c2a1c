//! The key hierarchy of encrypted volumes. Each arrow is a one-way derivation with HKDF-SHA256.
//!
//! ```text
//!   master key ─┬─ volume, birth ─▶ key of contents ── salt ─▶ key of one stripe    AES-256-GCM
//!               └─ volume ────────▶ key of names                                    AES-256-SIV
//! ```
//!
//! | key | on disk | in memory |
//! |---|---|---|
//! | master | in the file from `okapifs key save`; one share on each voting monitor | on the leader, while it leads; on a monitor that forwards `key save` |
//! | contents, names | nowhere | on mounts and janitors that use the volume; on monitors while they forward it |
//! | stripe | nowhere | in the process that encrypts or reads the stripe |
//!
//! Volume keys are derived, not stored, so a rescue needs only the key file and the shards. It does
//! not need a metadata backup that is newer than the newest key.
//!
//! **No nonce is used twice with the same key.** A stripe key encrypts only one payload, once,
//! because [`stripe::encrypt`] generates the 128-bit salt itself. The nonce is the block number.
//! SIV has no nonce, and reveals only whether two values in the same place are equal.

pub mod names;
pub mod parking;
pub mod stripe;

use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use ring::hkdf::{HKDF_SHA256, Salt};
use zeroize::Zeroizing;

use crate::types::{ClusterId, KeyId, Secret, VolumeId};

const FILE_MARK: &str = "okapifs-master-key-1";
/// Hexadecimal digits in the file: 32 of the cluster, 64 of the key, 32 of its fingerprint.
const FILE_DIGITS: usize = 128;

#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MasterKey(pub Secret);

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum KeyFileError {
    #[error("this file holds no key: name the file that `okapifs key save` wrote")]
    NoKey,
    #[error("that key is damaged or mistyped: compare it with another copy")]
    Damaged,
}

/// Derives a key for a purpose. Purposes cannot collide, because their labels differ in the first
/// bytes, and the data after each label has a fixed length (*format*).
fn derive(from: &Secret, salt: &[u8], purpose: &[&[u8]]) -> Secret {
    let mut key = Secret::default();
    let extracted = Salt::new(HKDF_SHA256, salt).extract(&from.0);
    let filled = extracted.expand(purpose, HKDF_SHA256).and_then(|out| out.fill(&mut key.0));
    filled.expect("as long as the hash");
    key
}

impl MasterKey {
    pub fn of_contents(&self, id: KeyId) -> Secret {
        derive(&self.0, &[], &[b"contents", &id.volume.0.to_le_bytes(), &id.birth.0.to_le_bytes()])
    }

    pub fn of_names(&self, volume: VolumeId) -> Secret {
        derive(&self.0, &[], &[b"names", &volume.0.to_le_bytes()])
    }

    /// Returns a value that identifies this key without revealing anything else about it.
    pub fn fingerprint(&self) -> u128 {
        let derived = derive(&self.0, &[], &[b"fingerprint"]);
        u128::from_be_bytes(*derived.0.first_chunk().expect("32 bytes"))
    }

    /// Returns the key file: a marker, the cluster, the key and its fingerprint. It is text, so
    /// that it can be printed and typed in again.
    pub fn to_file(&self, cluster: ClusterId) -> Zeroizing<String> {
        let before = format!("{FILE_MARK}\n{:032x}", cluster.0);
        let key = Zeroizing::new(HEX.encode(&self.0.0));
        Zeroizing::new(
            [&before, key.as_str(), &format!("{:032x}\n", self.fingerprint())].join("\n"),
        )
    }

    /// Parses a key file, even one that was typed in from paper. It searches for 64 digits that are
    /// followed by their fingerprint, so surrounding text does no harm.
    pub fn from_file(text: &str) -> Result<(ClusterId, Self), KeyFileError> {
        let digits = hex_digits(text);
        let number = |digits: &[u8]| u128::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        let found = digits.windows(FILE_DIGITS).find_map(|window| {
            let mut key = Self(Secret::default());
            HEX.decode_mut(&window[32..96], &mut key.0.0).ok()?;
            let cluster = ClusterId(number(&window[..32])?);
            (key.fingerprint() == number(&window[96..])?).then_some((cluster, key))
        });
        let mut marks = text.as_bytes().windows(FILE_MARK.len());
        let has_mark = marks.any(|word| word.eq_ignore_ascii_case(FILE_MARK.as_bytes()));
        found.ok_or(match has_mark || digits.len() > FILE_DIGITS / 2 {
            true => KeyFileError::Damaged,
            false => KeyFileError::NoKey,
        })
    }
}

/// Returns the digits of all hexadecimal words, without labels (`Key:`) and line numbers (`2.`).
/// O, I and l are read as the digits that they resemble.
fn hex_digits(text: &str) -> Zeroizing<Vec<u8>> {
    let digit = |c: char| match c {
        'O' | 'o' => Some(b'0'),
        'I' | 'i' | 'l' | 'L' => Some(b'1'),
        _ => u8::try_from(c).ok().filter(u8::is_ascii_hexdigit),
    };
    let is_label = |word: &str| word.ends_with([':', '.', ')']) && word.len() <= 3;
    let mut digits = Zeroizing::new(Vec::with_capacity(text.len()));
    let words = text.split_whitespace().filter(|word| !is_label(word));
    for word in words.flat_map(|word| word.split(|c: char| !c.is_alphanumeric())) {
        if word.chars().all(|c| digit(c).is_some()) {
            digits.extend(word.chars().filter_map(digit));
        }
    }
    digits
}

#[cfg(test)]
mod tests;
