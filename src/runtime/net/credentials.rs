//! Loads and saves the credentials in a `tls` directory: `ca.crt`, `node.crt` and `node.key`.
//!
//! A monitor also has `seal.key` there, which encrypts the certificate authority's key in the
//! replicated state.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use super::recovery;
use crate::system::files::{PUBLIC, SECRET, write_atomic};
use okapifs_protocol::crypto::seal::{SealError, SealKey};
use okapifs_protocol::crypto::{Credentials, CredentialsError, Issued};

const AUTHORITY: &str = "ca.crt";
const CERTIFICATE: &str = "node.crt";
const KEY: &str = "node.key";
const SEAL_KEY: &str = "seal.key";

/// Why the certificates of a directory cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(
        "{} is missing: name a directory that `okapifs init` or `okapifs up` has made, or copy the file \
         there",
        .0.display()
    )]
    Missing(PathBuf),
    /// A file exists but cannot be read.
    #[error("{} cannot be read: {error}", .path.display())]
    Unreadable { path: PathBuf, error: io::Error },
    /// The files are readable, but are invalid or do not match each other.
    #[error("the certificates in {} cannot be used: {error}", .dir.display())]
    Unusable { dir: PathBuf, error: CredentialsError },
    /// The sealing key's file does not contain a valid key.
    #[error("{}: {error}", .path.display())]
    SealKey { path: PathBuf, error: SealError },
}

/// Loads a member's credentials from `dir/tls`.
pub fn load_credentials(dir: &Path) -> Result<Credentials, LoadError> {
    load(&dir.join("tls"))
}

/// Loads credentials from the files directly in `dir`.
pub fn load(dir: &Path) -> Result<Credentials, LoadError> {
    let authority = read(dir.join(AUTHORITY))?;
    let certificate = read(dir.join(CERTIFICATE))?;
    let key = read(dir.join(KEY))?;
    let credentials = Credentials::from_pem(&authority, &certificate, &key)
        .map_err(|error| LoadError::Unusable { dir: dir.to_owned(), error })?;
    credentials.set_home(dir);
    recovery::reload(&credentials);
    Ok(credentials)
}

/// Writes credentials where [`load`] finds them, the key readable by its owner only. Makes `dir`,
/// not its parents.
pub fn save(dir: &Path, authority_pem: &str, issued: &Issued) -> io::Result<()> {
    match fs::create_dir(dir) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => {
            let message = format!("{} cannot be created: {error}", dir.display());
            return Err(io::Error::new(error.kind(), message));
        }
        _ => {}
    }
    write_atomic(&dir.join(KEY), issued.key_pem.as_bytes(), SECRET)?;
    write_atomic(&dir.join(CERTIFICATE), issued.cert_pem.as_bytes(), PUBLIC)?;
    write_atomic(&dir.join(AUTHORITY), authority_pem.as_bytes(), PUBLIC)
}

/// Replaces the certificate in `dir`. Two processes may do so at the same time.
///
/// # Errors
///
/// If the key file cannot be opened or locked, or [`write_atomic`] fails. The old certificate stays
/// in place, unless syncing the directory fails after the rename. In that case the new certificate
/// is in place, but a crash may undo the rename.
pub fn save_certificate(dir: &Path, cert_pem: &str) -> io::Result<()> {
    let path = dir.join(CERTIFICATE);
    // Lock the key file, because it is never replaced. The lock lasts until this function returns.
    let lock = File::open(dir.join(KEY))?;
    lock.lock()?;
    write_atomic(&path, cert_pem.as_bytes(), PUBLIC)
}

/// Gives the member in `dir` a certificate for its old key from an authority that may be new. The
/// authority is written last, so a member that still has the old one is certified again.
pub fn recertify(dir: &Path, authority_pem: &str, cert_pem: &str) -> io::Result<()> {
    recovery::forget(dir)?;
    save_certificate(dir, cert_pem)?;
    write_atomic(&dir.join(AUTHORITY), authority_pem.as_bytes(), PUBLIC)
}

/// Reads the certificate in `dir`, in PEM format.
pub(crate) fn read_certificate(dir: &Path) -> Result<String, LoadError> {
    read(dir.join(CERTIFICATE))
}

/// Loads the sealing key of the monitor in `dir`. Returns `None` if it has no key yet.
pub fn load_seal_key(dir: &Path) -> Result<Option<SealKey>, LoadError> {
    let path = dir.join("tls").join(SEAL_KEY);
    match read(path.clone()) {
        Ok(text) => {
            SealKey::from_hex(&text).map(Some).map_err(|error| LoadError::SealKey { path, error })
        }
        Err(LoadError::Missing(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Writes the sealing key where [`load_seal_key`] finds it, readable by its owner only.
pub fn save_seal_key(dir: &Path, key: &SealKey) -> io::Result<()> {
    write_atomic(&dir.join("tls").join(SEAL_KEY), format!("{}\n", key.to_hex()).as_bytes(), SECRET)
}

fn read(path: PathBuf) -> Result<String, LoadError> {
    match fs::read_to_string(&path) {
        Ok(text) => Ok(text),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Err(LoadError::Missing(path)),
        Err(error) => Err(LoadError::Unreadable { path, error }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::crypto::{Authority, Role};
    use okapifs_protocol::types::{ClusterId, Timestamp};

    #[test]
    fn saved_credentials_load_and_a_missing_or_bad_key_is_reported() {
        let now = Timestamp { seconds: 1_790_000_000, nanos: 0 };
        let authority = Authority::create(ClusterId(3), now).expect("an authority");
        let issued = authority.issue(Role::Server, "a", now).expect("issued");
        let dir = tempfile::tempdir().expect("temporary directory");
        save(&dir.path().join("tls"), authority.cert_pem(), &issued).expect("saved");

        let loaded = load_credentials(dir.path()).expect("loaded");
        assert_eq!(loaded.identity().name, "a");

        fs::remove_file(dir.path().join("tls/node.key")).expect("removed");
        let error = load_credentials(dir.path()).expect_err("no key").to_string();
        assert!(error.contains("tls/node.key is missing"), "{error}");
        fs::write(dir.path().join("tls/node.key"), "garbage").expect("written");
        let error = load_credentials(dir.path()).expect_err("bad key").to_string();
        assert!(error.contains("private key cannot be read"), "{error}");
    }
}
