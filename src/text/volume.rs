//! Parses the settings of a volume, for `okapifs volume` and for container engines.

use super::{duration, size, words};
use okapifs_protocol::types::{Limit, StorageClass};

pub fn bytes(text: &str) -> Result<Limit, String> {
    if words::is_unlimited(text) { Ok(Limit::None) } else { size::parse(text).map(Limit::AtMost) }
}

pub fn files(text: &str) -> Result<Limit, String> {
    if words::is_unlimited(text) { Ok(Limit::None) } else { size::count(text).map(Limit::AtMost) }
}

pub fn days(text: &str) -> Result<u32, String> {
    let days = Some(duration::days(text)?).filter(|days| *days <= 3650);
    days.ok_or_else(|| "history is kept for ten years at most: write 3650d or less".to_owned())
}

/// `volume list` prints `any` for a volume without a class.
pub fn class(text: &str) -> Result<StorageClass, String> {
    match words::tidy(text).to_lowercase().as_str() {
        "any" => Ok(StorageClass::NONE),
        name => name.parse(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_may_be_lifted() {
        for text in ["none", "off", "Unlimited"] {
            assert_eq!((bytes(text), files(text)), (Ok(Limit::None), Ok(Limit::None)));
        }
        assert_eq!(bytes("1.5G"), Ok(Limit::AtMost(3 << 29)));
        bytes("").expect_err("nothing");
        assert_eq!((files("7"), files("7K")), (Ok(Limit::AtMost(7)), Ok(Limit::AtMost(7000))));
        assert_eq!(["off", "none", "30d", "7"].map(days), [0, 0, 30, 7].map(Ok));
        assert!(["d", "11y", "unlimited"].into_iter().all(|text| days(text).is_err()));
        assert_eq!((class("any"), class("SSD")), (Ok(StorageClass::NONE), "ssd".parse()));
    }
}
