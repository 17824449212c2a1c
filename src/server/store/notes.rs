//! Small human-readable text files next to the shards, each with a checksum on its last line.
//!
//! A server can recover without any of them: a missing or damaged note is recreated.

use std::io;

use okapifs_runtime::disk::{Access, Disk, is_damage, retry_read};

/// The server never writes a longer note.
const BYTES_MAX: u64 = 4096;

/// Reads a note. Returns `None` if it is missing or repeated attempts cannot read it.
pub(crate) fn read(disk: &dyn Disk, path: &str) -> io::Result<Option<String>> {
    unless_damaged(path, try_read(disk, path))
}

/// Like [`read`], but fails if the note cannot be read.
pub(crate) fn try_read(disk: &dyn Disk, path: &str) -> io::Result<Option<String>> {
    let bytes = retry_read(|| {
        let file = disk.open(path, Access::Cached)?;
        let length = file.length()?.min(BYTES_MAX);
        file.read(0, length as usize)
    });
    match bytes {
        Ok(bytes) => Ok(Some(String::from_utf8_lossy(&bytes).into_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Treats a note that the disk cannot read as missing.
pub(crate) fn unless_damaged<T>(path: &str, read: io::Result<Option<T>>) -> io::Result<Option<T>> {
    match read {
        Err(error) if is_damage(&error) => {
            log::error!("the file {path} can no longer be read: {error}");
            Ok(None)
        }
        read => read,
    }
}

/// Creates or replaces a note durably.
pub(super) fn write(disk: &dyn Disk, path: &str, text: &str) -> io::Result<()> {
    let temporary = format!("{path}.tmp");
    let file = disk.create(&temporary, Access::Cached)?;
    file.write(0, text.as_bytes())?;
    file.sync()?;
    disk.rename(&temporary, path)?;
    disk.sync_dir("")
}

/// Adds a checksum to these lines.
pub(crate) fn sealed(lines: String) -> String {
    let crc = crc_fast::crc32_iscsi(lines.as_bytes());
    format!("{lines}crc {crc:08x}\n")
}

/// Returns a note's lines without the checksum, or `None` if the checksum does not match.
pub(crate) fn unsealed(text: &str) -> Option<&str> {
    let (lines, _) = text.split_at_checked(text.rfind("crc ")?)?;
    (sealed(lines.to_owned()) == text).then_some(lines)
}
