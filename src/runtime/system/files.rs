//! Replaces small files atomically, so that a crash leaves either the old or the new version.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

/// The mode of files that all users may read.
pub const PUBLIC: u32 = 0o644;
/// The mode of programs that all users may run.
pub const EXECUTABLE: u32 = 0o755;
/// Mode of files with secrets.
pub const SECRET: u32 = 0o600;

/// Writes `bytes` to `path`, durably and atomically: to a temporary file beside it, which is synced
/// and renamed, and then the directory is synced. The file never exists with another mode than
/// `mode`, except on filesystems without permissions (exFAT, NTFS), where a secret causes a
/// warning.
///
/// Writers in one directory take turns, even across processes, because mounts that share a
/// configuration all receive the same update at the same moment.
///
/// # Errors
///
/// The message includes the path. The old file is left unchanged, unless syncing the directory
/// fails after the rename. In that case the new file is in place, but a crash may undo the rename.
pub fn write_atomic(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    update_atomic(path, mode, || Ok(Some(bytes))).map(drop)
}

/// Like [`write_atomic`], but calls `content` once it is this writer's turn, so that it can read the
/// file without losing another writer's change. It must not write into the same directory. Returns
/// false if there was nothing to write.
pub fn update_atomic<B: AsRef<[u8]>, E: From<io::Error>>(
    path: &Path,
    mode: u32,
    content: impl FnOnce() -> Result<Option<B>, E>,
) -> Result<bool, E> {
    let with_path = |error: io::Error| {
        io::Error::new(error.kind(), format!("{} cannot be written: {error}", path.display()))
    };
    let dir = File::open(parent(path)).map_err(with_path)?;
    dir.lock().map_err(with_path)?;
    let Some(bytes) = content()? else { return Ok(false) };
    replace(path, bytes.as_ref(), mode).and_then(|()| dir.sync_all()).map_err(with_path)?;
    Ok(true)
}

/// Removes a file. It is not an error if the file does not exist.
///
/// # Errors
///
/// Returns the error of unlink(2), with the path in the message.
pub fn remove_if_exists(path: &Path) -> io::Result<()> {
    match std::fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            let message = format!("{} cannot be removed: {error}", path.display());
            Err(io::Error::new(error.kind(), message))
        }
        _ => Ok(()),
    }
}

/// Makes the entries of a directory durable: files created, renamed or removed there.
///
/// # Errors
///
/// Fails if the directory cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

fn replace(path: &Path, bytes: &[u8], mode: u32) -> io::Result<()> {
    let temporary = temporary_path(path)?;
    // A crash may have left this name, or another user may have made it a link to any file.
    remove_if_exists(&temporary)?;
    let mut file = OpenOptions::new().write(true).create_new(true).mode(mode).open(&temporary)?;
    // The umask may have cleared bits.
    file.set_permissions(std::fs::Permissions::from_mode(mode))?;
    if mode == SECRET && file.metadata()?.permissions().mode() & 0o077 != 0 {
        log::warn!(
            "other users can read the key {}, because its filesystem keeps no permissions: mount that with `-o umask=077`, or use ext4, XFS or btrfs",
            path.display()
        );
    }
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    // A partial file would keep a full disk full.
    written.inspect_err(|_| drop(std::fs::remove_file(&temporary)))?;
    std::fs::rename(&temporary, path)
}

fn temporary_path(path: &Path) -> io::Result<PathBuf> {
    let mut name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?.to_owned();
    name.push(".tmp");
    Ok(path.with_file_name(name))
}

fn parent(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if parent != Path::new("") => parent,
        _ => Path::new("."),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_is_replaced_with_its_mode_and_leaves_nothing_behind() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("node.key");
        std::fs::write(dir.path().join("node.key.tmp"), "left over").expect("written");
        for content in ["first", "second, and longer", "3"] {
            write_atomic(&path, content.as_bytes(), SECRET).expect("written");
            assert_eq!(std::fs::read_to_string(&path).expect("read"), content);
        }
        let mode = std::fs::metadata(&path).expect("there").permissions().mode();
        assert_eq!(mode & 0o7777, SECRET);
        assert_eq!(std::fs::read_dir(dir.path()).expect("listed").count(), 1);
    }

    #[test]
    fn a_link_at_the_temporary_name_is_not_followed() {
        let dir = tempfile::tempdir().expect("temporary directory");
        std::os::unix::fs::symlink("other", dir.path().join("key.tmp")).expect("linked");
        write_atomic(&dir.path().join("key"), b"secret", SECRET).expect("written");
        assert!(!dir.path().join("other").exists());
    }

    #[test]
    fn several_may_write_it_at_the_same_time() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let path = dir.path().join("okapifs.toml");
        std::thread::scope(|scope| {
            for letter in 'a'..='d' {
                let (path, content) = (&path, content_of(&letter.to_string()));
                scope.spawn(move || {
                    for _ in 0..50 {
                        write_atomic(path, content.as_bytes(), PUBLIC).expect("written");
                        let found = std::fs::read_to_string(path).expect("it is always there");
                        assert_eq!(found, content_of(&found), "mixed or cut off");
                    }
                });
            }
        });
    }

    /// Returns the complete content of the writer whose letter `found` begins with.
    fn content_of(found: &str) -> String {
        let letter = found.chars().next().expect("it is never empty");
        letter.to_string().repeat(100 * letter as usize)
    }

    #[test]
    fn an_error_names_the_path() {
        let error =
            write_atomic(Path::new("/proc/none/file"), b"", PUBLIC).expect_err("no such directory");
        assert!(error.to_string().contains("/proc/none/file"), "{error}");
    }
}
