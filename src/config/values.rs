//! Parses sizes, durations and percentages in configuration files. Each is a number, or a string in
//! the form that users type.

use serde::de::{Deserialize, Deserializer, Error};
use toml::Value;

use okapifs_text::{duration, size, words};

pub(super) fn size<'de, D: Deserializer<'de>>(file: D) -> Result<Option<u64>, D::Error> {
    read(
        file,
        |text| if words::is_unlimited(text) { Ok(None) } else { size::parse(text).map(Some) },
    )
}

pub(super) fn seconds<'de, D: Deserializer<'de>>(file: D) -> Result<Option<u64>, D::Error> {
    read(file, duration::seconds).map(Some)
}

pub(super) fn days<'de, D: Deserializer<'de>>(file: D) -> Result<Option<u32>, D::Error> {
    read(file, duration::days).map(Some)
}

pub(super) fn per_cent<'de, D: Deserializer<'de>>(file: D) -> Result<Option<u64>, D::Error> {
    read(file, words::per_cent).map(Some)
}

fn read<'de, D: Deserializer<'de>, T>(
    file: D,
    parse: impl Fn(&str) -> Result<T, String>,
) -> Result<T, D::Error> {
    let text = match Value::deserialize(file)? {
        Value::String(text) => text,
        Value::Float(number) => number.to_string(),
        other => other.to_string(),
    };
    parse(&text).map_err(D::Error::custom)
}
