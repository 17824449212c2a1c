//! Encrypts the data that a mount parks on its machine's disk.
//!
//! The process that parks may have no volume's key, and the cluster is out of reach by then. So a
//! mount draws a key of its own in advance, and *wraps* it with the key of each encrypted volume to
//! which it writes. Only the wraps are stored with the data.

use bincode::{Decode, Encode};

use super::derive;
use crate::crypto::random;
use crate::crypto::seal::SealKey;
use crate::types::{KeyId, Secret};

const WRAP: &str = "parking key";
const DATA: &str = "parked data";

/// A [`ParkingKey`], encrypted with a volume's key.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Wrap {
    pub with: KeyId,
    encrypted: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ParkingKey(Secret);

impl ParkingKey {
    pub fn generate() -> Self {
        Self(random::secret())
    }

    pub fn wrap(&self, with: KeyId, volume_key: &Secret) -> Wrap {
        Wrap { with, encrypted: wrapper(volume_key).encrypt(WRAP, &self.0.0) }
    }

    /// Returns `None` if the wrap is damaged, or was made with another key.
    pub fn from_wrap(wrap: &Wrap, volume_key: &Secret) -> Option<Self> {
        let key = wrapper(volume_key).decrypt(WRAP, &wrap.encrypted).ok()?;
        Some(Self(Secret(key.try_into().ok()?)))
    }

    pub fn encrypt(&self, data: &[u8]) -> Vec<u8> {
        SealKey::of(&self.0).encrypt(DATA, data)
    }

    pub fn decrypt(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        SealKey::of(&self.0).decrypt(DATA, encrypted).ok()
    }
}

fn wrapper(volume_key: &Secret) -> SealKey {
    SealKey::of(&derive(volume_key, &[], &[b"parking"]))
}
