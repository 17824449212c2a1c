//! The bootstrap file from which a new cluster's first monitor initializes the replicated state.
//!
//! `okapifs init` creates the certificate authority before any monitor is running to store it. So
//! it writes the initial state to `tls/founding` in the first monitor's directory: the authority
//! (with its key encrypted), the members that were created with it, and the first token. The
//! monitor proposes this as one of its first commands, and removes the file once the command is
//! applied. A monitor that is killed in between proposes it again, which has no effect.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

pub use crate::namespace::trust::{Founding, MemberKey};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::system::files::{SECRET, sync_dir, write_atomic};

/// First byte of the file (*format*).
const VERSION: u8 = 1;

/// Writes the bootstrap file into the monitor directory `dir`. `dir/tls` must exist.
///
/// # Errors
///
/// When the file cannot be written. The message includes the path.
pub fn leave(dir: &Path, founding: &Founding) -> io::Result<()> {
    let mut bytes = vec![VERSION];
    bytes.extend(encode(founding));
    write_atomic(&path(dir), &bytes, SECRET)
}

/// Reads the bootstrap file, or returns `None` if it does not exist.
pub(super) fn find(dir: &Path) -> io::Result<Option<Founding>> {
    let path = path(dir);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let founding = match bytes.split_first() {
        Some((&VERSION, founding)) => decode(founding).ok(),
        _ => None,
    };
    founding.map(Some).ok_or_else(|| {
        let why =
            format!("{} is damaged: create the cluster again with `okapifs init`", path.display());
        io::Error::new(io::ErrorKind::InvalidData, why)
    })
}

/// Removes the bootstrap file, once its content is part of the replicated state.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    fs::remove_file(path(dir))?;
    sync_dir(&dir.join("tls"))
}

fn path(dir: &Path) -> PathBuf {
    dir.join("tls").join("founding")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_founding_file_is_found_until_it_is_removed() {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("tls")).unwrap();
        assert_eq!(find(dir.path()).unwrap(), None);
        let founding = Founding {
            authority: "PEM".to_owned(),
            sealed_key: vec![1, 2],
            members: Vec::new(),
            token: None,
        };
        leave(dir.path(), &founding).unwrap();
        assert_eq!(find(dir.path()).unwrap(), Some(founding));
        fs::write(path(dir.path()), [VERSION, 1]).unwrap();
        assert!(find(dir.path()).unwrap_err().to_string().contains("is damaged"));
        remove(dir.path()).unwrap();
        assert_eq!(find(dir.path()).unwrap(), None);
    }
}
