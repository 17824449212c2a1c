//! The parts of the encrypted volume format that need no key: key identifiers, and the layout and
//! length of ciphertexts.
//!
//! ```text
//! payload of a stripe   d encrypted blocks, then ⌈d/256⌉ blocks of their tags, 16 bytes each
//! name                  "=" base64url(tag:16, the name padded with zeros to a multiple of 16)
//! symlink target        base64url(tag:16, the target)
//! value of an xattr     tag:16, the value
//! ```

use std::fmt;

use bincode::{Decode, Encode};
use serde::{Deserialize, Serialize};
use zeroize::Zeroize;

use super::acl::{ACCESS_ACL, DEFAULT_ACL};
use super::limits::{BLOCK, NAME_MAX, STRIPE_BYTES_MAX};
use super::{Ino, OpSeq, VolumeId};

/// The length of the authentication tag of a block, a name or a value.
pub const TAG_BYTES: usize = 16;
/// Longest payload of any stripe.
pub(crate) const PAYLOAD_BYTES_MAX: u32 = payload_bytes(STRIPE_BYTES_MAX);

pub(crate) const NAME_MARK: u8 = b'=';
pub(crate) const NAME_PADDING: usize = 16;
const TAGS_PER_BLOCK: u32 = BLOCK / TAG_BYTES as u32;

/// The parts of a volume that are encrypted.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode, Serialize, Deserialize,
)]
#[serde(rename_all = "kebab-case")]
pub enum Sealing {
    /// The contents of files.
    Contents,
    /// Contents, names, symlink targets and values of extended attributes.
    ContentsAndNames,
}

/// Identifies one of a volume's content keys.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode)]
pub struct KeyId {
    pub volume: VolumeId,
    /// The command that made this key the volume's current key.
    pub birth: OpSeq,
}

/// The key and salt with which a stripe was encrypted.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Encode, Decode)]
pub struct Seal {
    pub key: KeyId,
    /// Random for each payload, so that each has its own key.
    pub salt: [u8; 16],
}

/// The bytes of a key. They are never printed, and wiped when they are dropped.
#[derive(Clone, PartialEq, Eq, Default, Encode, Decode)]
pub struct Secret(pub [u8; 32]);

impl Drop for Secret {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// Returns the length of the encrypted payload for this many bytes of content.
pub const fn payload_bytes(content: u32) -> u32 {
    let blocks = content.div_ceil(BLOCK);
    (blocks + blocks.div_ceil(TAGS_PER_BLOCK)) * BLOCK
}

/// Returns the offset of the tags in an encrypted payload of that length.
pub fn content_bytes(payload: u32) -> u32 {
    let blocks = payload / BLOCK;
    (blocks - blocks.div_ceil(TAGS_PER_BLOCK + 1)) * BLOCK
}

/// Returns the length of the plaintext of an encrypted name or target.
pub fn text_bytes(text: &[u8]) -> usize {
    (text.len() * 3 / 4).saturating_sub(TAG_BYTES)
}

/// Returns true if this has the form of an encrypted name.
pub fn is_name(name: &[u8]) -> bool {
    let [NAME_MARK, text @ ..] = name else { return false };
    let length = text_bytes(text);
    (1..=NAME_MAX.next_multiple_of(NAME_PADDING)).contains(&length)
        && length.is_multiple_of(NAME_PADDING)
        && text.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(byte))
}

/// Returns true if this attribute's value is encrypted in a volume that encrypts names. Monitors
/// have to read ACLs, and the volume's own directory is older than its key.
pub fn covers_xattr(volume: VolumeId, ino: Ino, name: &[u8]) -> bool {
    ino != volume.directory() && name != ACCESS_ACL && name != DEFAULT_ACL
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_length_of_a_payload_tells_where_its_tags_begin() {
        for content in (1..=STRIPE_BYTES_MAX).step_by(BLOCK as usize - 1) {
            assert_eq!(content_bytes(payload_bytes(content)), content.next_multiple_of(BLOCK));
        }
        assert_eq!(PAYLOAD_BYTES_MAX, 2056 * BLOCK);
    }
}
