//! Encodes and decodes the paths that the server exchanges with the pages.
//!
//! A file name is a byte string, which JSON and JavaScript cannot represent. So paths are sent
//! percent-encoded, and the readable form of a name is used only for display.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::str::FromStr;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};

use super::failure::Failure;

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'/').remove(b'.').remove(b'-').remove(b'_');

pub(super) fn encode(path: impl AsRef<Path>) -> String {
    percent_encode(path.as_ref().as_os_str().as_bytes(), ENCODED).to_string()
}

pub(super) fn decode(text: &str) -> PathBuf {
    OsString::from_vec(percent_decode_str(text).collect()).into()
}

/// Returns a name for display. Control characters and text direction marks are replaced, because
/// they could disguise one name as another.
pub(super) fn readable(name: &OsStr) -> String {
    let turns = |c| matches!(c, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    name.to_string_lossy().replace(|c: char| c.is_control() || turns(c), "\u{fffd}")
}

/// The query string of a request. axum's own extractor would convert the bytes to text.
pub(super) struct Params(String);

impl<S: Sync> FromRequestParts<S> for Params {
    type Rejection = !;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Result<Self, !> {
        Ok(Self(parts.uri.query().unwrap_or_default().to_owned()))
    }
}

impl Params {
    fn all(&self, key: &str) -> impl Iterator<Item = &str> {
        let pairs = self.0.split('&').map(|pair| pair.split_once('=').unwrap_or((pair, "")));
        pairs.filter_map(move |(name, value)| (name == key).then_some(value))
    }

    pub(super) fn texts(&self, key: &str) -> impl Iterator<Item = String> {
        self.all(key).map(|value| percent_decode_str(value).decode_utf8_lossy().into_owned())
    }

    pub(super) fn text(&self, key: &str) -> Option<String> {
        self.texts(key).find(|text| !text.is_empty())
    }

    pub(super) fn has(&self, key: &str) -> bool {
        self.all(key).next().is_some()
    }

    /// Parses a number. An omitted parameter counts as 0.
    pub(super) fn number<N: FromStr + Default>(&self, key: &str) -> Result<N, Failure> {
        let parsed = self.text(key).map_or(Ok(N::default()), |text| text.parse());
        parsed.map_err(|_| Failure::malformed(format!("write a number after {key}=")))
    }

    pub(super) fn path(&self) -> Result<PathBuf, Failure> {
        self.all("path").next().map(decode).ok_or_else(|| Failure::malformed("add ?path=PATH"))
    }

    /// Returns the values of all `name` parameters. Each must be a single path component.
    pub(super) fn names(&self) -> Result<BTreeSet<OsString>, Failure> {
        self.all("name").map(plain_name).collect()
    }
}

/// Decodes the name of a folder's entry.
pub(super) fn plain_name(encoded: &str) -> Result<OsString, Failure> {
    let name = decode(encoded);
    match name.file_name() == Some(name.as_os_str()) {
        true => Ok(name.into_os_string()),
        false => Err(Failure::malformed("write each name without a slash")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_byte_comes_back() {
        let bytes = (0..=255).chain(*b"%41&path=x+y");
        let path = PathBuf::from(OsString::from_vec(bytes.collect()));
        let params = Params(format!("at=&path={}&download", encode(&path)));
        assert_eq!(params.path().unwrap().as_os_str(), path.as_os_str());
        assert!(params.has("download") && params.text("at").is_none());
    }

    #[test]
    fn no_name_looks_like_another() {
        assert_eq!(readable("a\u{202e}gpj.exe\n".as_ref()), "a\u{fffd}gpj.exe\u{fffd}");
        assert_eq!(readable("صور 👩‍🔬".as_ref()), "صور 👩‍🔬");
    }
}
