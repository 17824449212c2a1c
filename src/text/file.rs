//! Reads the small text files that people edit: keys, tokens and configuration.

use std::fs::File;
use std::io::Read;
use std::path::Path;

use anyhow::{Context, bail, ensure};
use zeroize::Zeroizing;

/// No key, token or configuration file is longer. A device named by mistake may never end.
const BYTES_MAX: usize = 256 << 10;

/// Returns the text with `\n` as line ending. It may be a secret, so it is erased when dropped.
pub fn read(path: &Path) -> anyhow::Result<Zeroizing<String>> {
    let (text, has_errors) = read_lossy(path)?;
    // UTF-16 without a byte order mark can be valid UTF-8, but it has zero bytes.
    let is_bad = |it: char| it == '\0' || has_errors && it == char::REPLACEMENT_CHARACTER;
    if let Some(at) = text.lines().position(|line| line.contains(is_bad)) {
        let (path, line) = (path.display(), at + 1);
        bail!("{path}, line {line}: this is not UTF-8 text; save the file as UTF-8");
    }
    Ok(text)
}

/// Like [`read`], but replaces invalid bytes with U+FFFD. Also returns whether there were any.
pub fn read_lossy(path: &Path) -> anyhow::Result<(Zeroizing<String>, bool)> {
    let mut bytes = Zeroizing::new(Vec::with_capacity(BYTES_MAX + 1));
    File::open(path)
        .and_then(|file| file.take(BYTES_MAX as u64 + 1).read_to_end(&mut bytes))
        .with_context(|| format!("{} cannot be read", path.display()))?;
    ensure!(bytes.len() <= BYTES_MAX, "{} is too large: name a small text file", path.display());
    // A byte order mark, which Notepad and PowerShell write, overrides UTF-8.
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(&bytes);
    Ok((with_newlines(&Zeroizing::new(text.into_owned())), has_errors))
}

/// Unlike `str::replace`, this never grows its buffer, which would leave a copy in freed memory.
fn with_newlines(text: &str) -> Zeroizing<String> {
    let mut plain = Zeroizing::new(String::with_capacity(text.len()));
    for (at, character) in text.char_indices() {
        match character {
            '\r' if text[at..].starts_with("\r\n") => {}
            '\r' => plain.push('\n'),
            _ => plain.push(character),
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn saved_as(bytes: &[u8]) -> anyhow::Result<Zeroizing<String>> {
        let file = tempfile::NamedTempFile::new().expect("temporary file");
        std::fs::write(file.path(), bytes).expect("written");
        read(file.path())
    }

    fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    #[test]
    fn every_declared_encoding_and_line_ending_gives_the_same_text() {
        let expected = "# Büro \u{fffd}\na = 1\n";
        for ending in ["\n", "\r\n", "\r"] {
            let text = expected.replace('\n', ending);
            let marked = format!("\u{feff}{text}");
            let [little, big] = [u16::to_le_bytes, u16::to_be_bytes].map(|it| utf16(&marked, it));
            for bytes in [text.as_bytes(), marked.as_bytes(), &little, &big] {
                assert_eq!(*saved_as(bytes).expect("read"), expected, "{bytes:?}");
            }
        }
    }

    #[test]
    fn any_other_encoding_is_refused_with_its_first_bad_line() {
        let unmarked = utf16("a = 1\n", u16::to_le_bytes);
        for (bytes, line) in [(&b"a = 1\r\n# B\xfcro\r\n"[..], 2), (&unmarked, 1)] {
            let error = saved_as(bytes).expect_err("the encoding is unknown").to_string();
            assert!(error.contains(&format!("line {line}: this is not UTF-8")), "{error}");
        }
    }

    #[test]
    fn a_file_without_end_is_refused() {
        let error = read(Path::new("/dev/zero")).expect_err("it never ends");
        assert!(error.to_string().contains("too large"), "{error}");
    }
}
