//! Storage classes: the names that an administrator gives to kinds of storage, such as `ssd`.

use std::fmt;
use std::str::FromStr;

use bincode::{Decode, Encode};

const BYTES_MAX: usize = 16;
/// The text form of "no class".
const NONE: &str = "none";

/// A label that servers have and volumes ask for, such as `ssd` or `archive`. The default is no
/// class. A volume without a class uses any *main server*, which is one that is neither
/// [lent](Self::LENT) nor fast.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Hash, Encode, Decode)]
pub struct StorageClass([u8; BYTES_MAX]);

impl Default for StorageClass {
    fn default() -> Self {
        Self::NONE
    }
}

impl StorageClass {
    /// No class.
    pub const NONE: Self = Self([0; BYTES_MAX]);
    /// The class of servers on computers that are sometimes switched off (`okapifs lend`).
    pub const LENT: Self = Self(*b"lent\0\0\0\0\0\0\0\0\0\0\0\0");

    /// The class of the servers that take small writes (`okapifs server add --fast`). No user can
    /// choose this name, and no class [takes](Self::takes) it, so it adds no capacity.
    pub const FAST: Self = Self(*b"+fast\0\0\0\0\0\0\0\0\0\0\0");

    /// Returns true if a volume of this class may keep data on a server of the class `server`.
    pub fn takes(self, server: Self) -> bool {
        server != Self::FAST && (self == server || (self == Self::NONE && server != Self::LENT))
    }

    /// Returns true if a server of this class is neither lent nor fast.
    pub fn is_main(self) -> bool {
        Self::NONE.takes(self)
    }

    /// Returns true if volumes of these two classes may have data on the same server.
    pub fn overlaps(self, other: Self) -> bool {
        self.takes(other) || other.takes(self)
    }

    /// Its name, if there is one.
    pub fn name(self) -> Option<String> {
        (self != Self::NONE).then(|| self.to_string())
    }
}

impl fmt::Display for StorageClass {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if *self == Self::NONE {
            return f.write_str(NONE);
        }
        let name = self.0.split(|byte| *byte == 0).next().unwrap_or_default();
        write!(f, "{}", name.escape_ascii())
    }
}

impl FromStr for StorageClass {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text == NONE {
            return Ok(Self::NONE);
        }
        let is_named =
            |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
        if text.is_empty() || text.len() > BYTES_MAX || !text.bytes().all(is_named) {
            return Err(format!(
                "{text:?} is not a class: write up to {BYTES_MAX} lower-case letters, digits and -, or {NONE}"
            ));
        }
        let mut name = [0; BYTES_MAX];
        name[..text.len()].copy_from_slice(text.as_bytes());
        Ok(Self(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_are_read_as_they_are_written() {
        for text in ["ssd", "none", "sixteen-letters-"] {
            assert_eq!(text.parse::<StorageClass>().unwrap().to_string(), text);
        }
        for text in ["", "SSD", "a b", "seventeen-letters", "\u{e9}"] {
            assert!(text.parse::<StorageClass>().is_err(), "{text:?}");
        }
    }

    #[test]
    fn the_class_none_accepts_any_server_that_is_not_lent() {
        let [none, ssd, tape] = ["none", "ssd", "tape"].map(|text| text.parse().unwrap());
        let taken = |asked: StorageClass| [none, ssd, tape].map(|server| asked.takes(server));
        assert_eq!(taken(none), [true; 3]);
        assert_eq!(taken(ssd), [false, true, false]);
        let lent = "lent".parse().unwrap();
        assert_eq!([none, ssd, lent].map(|asked| asked.takes(lent)), [false, false, true]);
    }
}
