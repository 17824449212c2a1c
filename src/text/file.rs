//! Reading text files in the encodings that editors save them in.
//!
//! A key, a token or a configuration file may have passed through Notepad or PowerShell, which add
//! a byte order mark or write UTF-16.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, ensure};
use zeroize::Zeroizing;

/// No key, token or configuration file is longer. A device named by mistake may never end.
const BYTES_MAX: usize = 256 << 10;

/// Returns the text with `\n` as line ending. It may be a secret, so no copy stays in freed memory.
pub fn read(path: &Path) -> anyhow::Result<Zeroizing<String>> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(BYTES_MAX + 1));
    File::open(path)
        .and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("{} cannot be read", path.display()))?;
    ensure!(bytes.len() <= BYTES_MAX, "{} is too large: name a small text file", path.display());
    Ok(decode(&bytes))
}

/// Reads a TOML file. Lines pasted from a web page or a word processor have no-break spaces and
/// curly quotes; they are replaced only if that turns an invalid file into a valid one.
pub fn read_toml(path: &Path) -> anyhow::Result<String> {
    let text = read(path)?;
    let plain = text.replace(['\u{a0}', '\u{202f}'], " ").replace(['“', '”', '„'], "\"");
    let is_valid = |text: &str| text.parse::<toml::Table>().is_ok();
    Ok(if !is_valid(&text) && is_valid(&plain) { plain } else { text.to_string() })
}

fn decode(bytes: &[u8]) -> Zeroizing<String> {
    let mut text = Zeroizing::new(String::with_capacity(2 * bytes.len()));
    let mut previous = '\0';
    let push = |c: char| {
        match (previous, c) {
            (_, '\u{feff}') | ('\r', '\n') => {}
            (_, '\r') => text.push('\n'),
            _ => text.push(c),
        }
        previous = c;
    };
    let pairs = bytes.as_chunks::<2>().0.iter();
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        let decoded = char::decode_utf16(pairs.map(move |pair| unit(*pair)));
        decoded.map(|c| c.unwrap_or(char::REPLACEMENT_CHARACTER))
    };
    match (bytes, str::from_utf8(bytes)) {
        // Without a byte order mark, the zero byte of the first character shows the order.
        ([0xff, 0xfe, ..] | [1..=255, 0, ..], _) => utf16(u16::from_le_bytes).for_each(push),
        ([0xfe, 0xff, ..] | [0, 1..=255, ..], _) => utf16(u16::from_be_bytes).for_each(push),
        (_, Ok(utf8)) => utf8.chars().for_each(push),
        (latin1, Err(_)) => latin1.iter().copied().map(char::from).for_each(push),
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_usual_encoding_gives_the_same_text() {
        let expected = "# Büro\na = 1\n";
        for ending in ["\n", "\r\n", "\r"] {
            for mark in ["", "\u{feff}"] {
                let text = format!("{mark}{}", expected.replace('\n', ending));
                let little: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let big: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
                for bytes in [text.as_bytes(), &little, &big] {
                    assert_eq!(*decode(bytes), expected, "{bytes:?}");
                }
            }
        }
        assert_eq!(*decode(b"# B\xfcro\na = 1\n"), expected);
    }

    #[test]
    fn pasted_toml_is_repaired_and_valid_toml_is_left_alone() {
        let file = tempfile::NamedTempFile::new().expect("temporary file");
        let read = |text: &str| {
            std::fs::write(file.path(), text).expect("written");
            read_toml(file.path()).expect("read")
        };
        assert_eq!(read("at =\u{a0}“/mnt”"), "at = \"/mnt\"");
        assert_eq!(read("at = \"/a\u{a0}b\""), "at = \"/a\u{a0}b\"");
    }

    #[test]
    fn a_file_without_end_is_refused() {
        let error = read(Path::new("/dev/zero")).expect_err("it never ends");
        assert!(error.to_string().contains("too large"), "{error}");
    }
}
