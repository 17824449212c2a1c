//! The keys of encrypted volumes, and who has each. Every arrow is HKDF-SHA256, and cannot be followed backwards.
//!
//! ```text
//!   master key ─┬─ volume, birth ─▶ key of contents ── salt ─▶ key of one stripe    AES-256-GCM
//!               └─ volume ────────▶ key of names                                    AES-256-SIV
//! ```
//!
//! | key | on a disk | in memory |
//! |---|---|---|
//! | master | in the file of `okapifs key save`; a part on each monitor that votes | of the leader, while it leads; of a monitor that passes `key save` on |
//! | of contents, of names | nowhere | of mounts and janitors that use the volume; of monitors while they pass it on |
//! | of a stripe | nowhere | of who seals or reads it |
//!
//! Keys of volumes are derived and not stored, so the file and the shards are all that a rescue needs: it does not depend on a backup
//! of the metadata that is younger than the newest key.
//!
//! **No nonce is used twice with one key.** The key of a stripe seals one payload, once: [`stripe::seal`] draws its 128 bits of salt
//! itself. The nonce is the number of the block. SIV has no nonce, and tells only whether two things in one place are equal.

pub(crate) mod names;
pub(crate) mod stripe;

use data_encoding::HEXLOWER_PERMISSIVE as HEX;
use ring::hkdf::{HKDF_SHA256, Salt};
use zeroize::Zeroizing;

use crate::types::{ClusterId, KeyId, Secret, VolumeId};

const FILE_MARK: &str = "okapifs-master-key-1";

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MasterKey(pub(crate) Secret);

#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub(crate) enum KeyFileError {
    #[error("that is no key: give the file that `okapifs key save` has written")]
    NoKey,
    #[error("that key is damaged or mistyped: compare it with another copy")]
    Damaged,
}

/// The labels differ in their first bytes, and what follows them has one length (*format*).
fn derive(from: &Secret, salt: &[u8], purpose: &[&[u8]]) -> Secret {
    let mut key = Secret::default();
    let extracted = Salt::new(HKDF_SHA256, salt).extract(&from.0);
    let filled = extracted.expand(purpose, HKDF_SHA256).and_then(|out| out.fill(&mut key.0));
    filled.expect("as long as the hash");
    key
}

impl MasterKey {
    pub(crate) fn of_contents(&self, id: KeyId) -> Secret {
        derive(&self.0, &[], &[b"contents", &id.volume.0.to_le_bytes(), &id.birth.0.to_le_bytes()])
    }

    pub(crate) fn of_names(&self, volume: VolumeId) -> Secret {
        derive(&self.0, &[], &[b"names", &volume.0.to_le_bytes()])
    }

    /// Tells this key from others, and nothing else of it.
    pub(crate) fn fingerprint(&self) -> u128 {
        let derived = derive(&self.0, &[], &[b"fingerprint"]);
        u128::from_be_bytes(*derived.0.first_chunk().expect("32 bytes"))
    }

    /// Text, so that it can be printed and typed again: a mark, the cluster, the key, its fingerprint.
    pub(crate) fn to_file(&self, cluster: ClusterId) -> Zeroizing<String> {
        let before = format!("{FILE_MARK}\n{:032x}", cluster.0);
        let key = Zeroizing::new(HEX.encode(&self.0.0));
        Zeroizing::new(
            [&before, key.as_str(), &format!("{:032x}\n", self.fingerprint())].join("\n"),
        )
    }

    pub(crate) fn from_file(text: &str) -> Result<(ClusterId, Self), KeyFileError> {
        let words: Vec<&str> = text.trim_start_matches('\u{feff}').split_whitespace().collect();
        let [FILE_MARK, cluster, digits, fingerprint] = words[..] else {
            return Err(KeyFileError::NoKey);
        };
        let number = |digits| u128::from_str_radix(digits, 16).map_err(|_| KeyFileError::Damaged);
        let mut key = Self(Secret::default());
        let is_read = digits.len() == 64 && HEX.decode_mut(digits.as_bytes(), &mut key.0.0).is_ok();
        if !is_read || key.fingerprint() != number(fingerprint)? {
            return Err(KeyFileError::Damaged);
        }
        Ok((ClusterId(number(cluster)?), key))
    }
}

#[cfg(test)]
mod tests;
