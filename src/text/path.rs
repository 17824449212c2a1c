//! Prints paths so that no name can pass for another, for two names, or for a message.

use std::ffi::OsString;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use serde_json::Value;

/// Returns a plain path as it is. Any other is put in double quotes, with escapes such as `\n`,
/// `\u{202e}` and, for a byte that is not UTF-8, `\xFF`.
pub fn quoted(path: &Path) -> String {
    let escaped = format!("{path:?}");
    match path.to_str() {
        Some("") => ".".to_owned(),
        Some(text) if escaped.len() == text.len() + 2 && !text.contains(' ') => text.to_owned(),
        _ => escaped,
    }
}

/// Reverses [`quoted`].
pub fn unquoted(text: &str) -> Option<PathBuf> {
    let Some(inner) = text.strip_prefix('"') else { return Some(text.into()) };
    let (mut chars, mut bytes) = (inner.strip_suffix('"')?.chars(), Vec::new());
    while let Some(first) = chars.next() {
        let char = match (first == '\\').then(|| chars.next()).flatten() {
            None => first,
            Some('n') => '\n',
            Some('r') => '\r',
            Some('t') => '\t',
            Some('u') => {
                let hex = String::from_iter(chars.by_ref().skip(1).take_while(|it| *it != '}'));
                char::from_u32(u32::from_str_radix(&hex, 16).ok()?)?
            }
            Some('x') => {
                bytes
                    .push(u8::from_str_radix(&String::from_iter(chars.by_ref().take(2)), 16).ok()?);
                continue;
            }
            Some(escaped) => escaped,
        };
        bytes.extend(char.encode_utf8(&mut [0; 4]).bytes());
    }
    Some(OsString::from_vec(bytes).into())
}

/// Quotes a path so that it can be pasted into a shell, as ls(1) does.
pub fn for_shell(path: &Path) -> String {
    let is_visible = |c: char| {
        let reorders_text = matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
        c == ' ' || !(c.is_control() || c.is_whitespace() || reorders_text)
    };
    match path.to_str().filter(|text| text.chars().all(is_visible)) {
        Some(text) if text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c)) => {
            text.to_owned()
        }
        Some(text) => format!("'{}'", text.replace('\'', r"'\''")),
        None => format!("$'{}'", path.as_os_str().as_bytes().escape_ascii()),
    }
}

/// Adds a path to a JSON object. JSON has no strings of bytes, so a path that is not UTF-8 is also
/// added in hex, as `FIELD_hex`.
pub fn insert(object: &mut Value, field: &str, path: &Path) {
    let path = if path.as_os_str().is_empty() { Path::new(".") } else { path };
    object[field] = path.to_string_lossy().into();
    if path.to_str().is_none() {
        object[format!("{field}_hex")] = HEXLOWER.encode(path.as_os_str().as_bytes()).into();
    }
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;

    use super::*;

    #[test]
    fn paths_are_quoted_for_a_shell() {
        let shown = |bytes: &[u8]| for_shell(Path::new(OsStr::from_bytes(bytes)));
        assert_eq!(shown("photos/Zoë.jpg".as_bytes()), "photos/Zoë.jpg");
        assert_eq!(shown("it's $e\u{301}".as_bytes()), "'it'\\''s $e\u{301}'");
        assert_eq!(shown(b"a\n'\xff"), r"$'a\n\'\xff'");
        assert_eq!(shown("a\u{202e}".as_bytes()), r"$'a\xe2\x80\xae'");
    }

    #[test]
    fn unusual_names_are_quoted() {
        let shown = |bytes: &[u8]| {
            let path = Path::new(OsStr::from_bytes(bytes));
            assert_eq!(unquoted(&quoted(path)).as_deref(), Some(path));
            quoted(path)
        };
        assert_eq!(shown("photos/Zoë.jpg".as_bytes()), "photos/Zoë.jpg");
        assert_eq!(shown(b"a -> b"), r#""a -> b""#);
        assert_eq!(shown(b"a\nremoved b"), r#""a\nremoved b""#);
        assert_eq!(shown(b"\"a\""), r#""\"a\"""#);
        assert_eq!(shown(b"\x1b[2J\xff"), r#""\u{1b}[2J\xFF""#);
        assert_eq!(shown("a\u{202e}b\u{a0}".as_bytes()), r#""a\u{202e}b\u{a0}""#);
    }
}
