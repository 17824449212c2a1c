//! Merges a written-back block into a file that may have changed since the kernel read it.

use bincode::{Decode, Encode};

use super::pages::padded;
use okapifs_protocol::types::Errno;

/// A written-back block that is not in its file yet.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub(crate) struct Patch {
    pub(crate) base: Base,
    /// It is short at the end of the file.
    pub(crate) new: Vec<u8>,
}

/// The content that a program has changed into [`Patch::new`].
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub(crate) enum Base {
    /// A whole block.
    Known(Vec<u8>),
    Unknown,
    /// The block replaces whatever the file has.
    Ignored,
    /// The block will be parked, and programs get this error.
    Refused(Errno),
}

impl Patch {
    pub(crate) fn refusal(&self) -> Option<Errno> {
        match self.base {
            Base::Refused(errno) => Some(errno),
            _ => None,
        }
    }

    pub(crate) fn padded(&self) -> Vec<u8> {
        padded(&self.new).into_owned()
    }

    /// Returns the file's block with the changed bytes, or `None` if that could overwrite another
    /// writer's change. Bytes beyond the end of the file were truncated away.
    pub(crate) fn merged_into(&self, stored: &[u8]) -> Option<Vec<u8>> {
        let length = stored.len().min(self.new.len());
        let (mut merged, new) = (stored.to_vec(), &self.new[..length]);
        let old = match &self.base {
            Base::Known(old) => &old[..length],
            Base::Ignored => &stored[..length],
            Base::Unknown | Base::Refused(_) => return stored.starts_with(new).then_some(merged),
        };
        if stored.starts_with(old) {
            merged[..length].copy_from_slice(new);
            return Some(merged);
        }
        let mut has_conflict = false;
        for ((byte, old), new) in merged.iter_mut().zip(old).zip(new) {
            has_conflict |= (old != new) & (byte != old) & (byte != new);
            *byte = if old == new { *byte } else { *new };
        }
        (!has_conflict).then_some(merged)
    }

    /// Returns the part that remains once an earlier content, `done`, is merged or parked.
    pub(super) fn after(self, done: &[u8]) -> Option<Self> {
        let base = match self.base {
            _ if self.new == done => return None,
            Base::Known(_) | Base::Unknown => Base::Known(padded(done).into_owned()),
            base => base,
        };
        Some(Self { base, ..self })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_bytes_are_merged_and_only_over_their_old_or_new_value() {
        let known = || Base::Known(padded(b"abcd").into_owned());
        for (base, stored, expected) in [
            (known(), "abcd", Some("aXcd")),
            (known(), "abcYZ", Some("aXcYZ")),
            (known(), "YXcd", Some("YXcd")),
            (known(), "aYcd", None),
            (known(), "Y", Some("Y")),
            (Base::Unknown, "abcd", None),
            (Base::Unknown, "aXcde", Some("aXcde")),
            (Base::Ignored, "YYYYY", Some("aXcdY")),
        ] {
            let merged = Patch { base, new: b"aXcd".to_vec() }.merged_into(stored.as_bytes());
            assert_eq!(merged.as_deref(), expected.map(str::as_bytes), "into {stored}");
        }
    }

    #[test]
    fn a_second_write_back_is_based_on_the_merged_one() {
        let patch = Patch { base: Base::Known(padded(b"a").into_owned()), new: b"a".to_vec() };
        assert_eq!(patch.clone().after(b"a"), None);
        assert_eq!(patch.after(b"b").unwrap().merged_into(b"b").unwrap(), b"a");
    }
}
