//! This monitor's access to the certificate authority, with which it issues and renews
//! certificates.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::namespace::query;
use crate::store::{Read, Store, StoreError};
use okapifs_protocol::crypto::{self, Authority, AuthorityError, Credentials, Identity};
use okapifs_runtime::net::credentials::{self, LoadError};

/// How often a monitor checks whether its own certificate is due for renewal. It polls because the
/// clock may be changed at any time.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Issues certificates on behalf of the cluster's authority.
pub(crate) struct Issuer {
    dir: PathBuf,
    pub(crate) credentials: Credentials,
    authority: OnceLock<Arc<Authority>>,
    /// True if the failure to renew has already been logged.
    has_warned: AtomicBool,
}

/// Why a monitor cannot issue certificates.
#[derive(Debug, thiserror::Error)]
pub(crate) enum IssuerError {
    #[error("there is no sealing key in {}: copy tls/seal.key from another monitor", .0.display())]
    NoSealKey(PathBuf),
    #[error("the cluster's certificate authority is not part of its state")]
    NoAuthority,
    #[error(transparent)]
    SealKey(#[from] LoadError),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl Issuer {
    /// `dir` is the monitor's data directory.
    pub(crate) fn new(dir: &Path, credentials: Credentials) -> Self {
        Self {
            dir: dir.to_owned(),
            credentials,
            authority: OnceLock::new(),
            has_warned: AtomicBool::new(false),
        }
    }

    /// Returns the authority. Its key is decrypted on first use, because a joining monitor gets the
    /// sealing key only when it is admitted.
    pub(crate) fn authority(&self, state: &dyn Read) -> Result<Arc<Authority>, IssuerError> {
        if let Some(authority) = self.authority.get() {
            return Ok(Arc::clone(authority));
        }
        let sealed = query::authority(state)?.ok_or(IssuerError::NoAuthority)?;
        let no_key = || IssuerError::NoSealKey(self.dir.join("tls"));
        let key = credentials::load_seal_key(&self.dir)?.ok_or_else(no_key)?;
        let opened = Authority::decrypt(&sealed.certificate, &sealed.sealed_key, &key)?;
        Ok(Arc::clone(self.authority.get_or_init(|| Arc::new(opened))))
    }

    /// Renews this monitor's own certificate if it is due. If that fails, the old certificate stays
    /// in use, and callers report any problem with it when they connect.
    pub(crate) fn renew_own(&self, state: &dyn Read) {
        let now = self.credentials.now();
        if !self.credentials.validity().is_due(now) {
            return;
        }
        let issued = self.issue_own(state);
        let has_warned = self.has_warned.swap(issued.is_err(), Ordering::Relaxed);
        match issued {
            Ok(certificate) => self.take(&certificate),
            Err(_) if has_warned => {}
            Err(error) => log::warn!("this monitor's certificate is not renewed: {error}"),
        }
    }

    fn issue_own(&self, state: &dyn Read) -> Result<String, IssuerError> {
        let Identity { role, name, .. } = self.credentials.identity();
        let request = crypto::Request::from_der(&self.credentials.request()?)?;
        let authority = self.authority(state)?;
        Ok(authority.sign(&request, *role, name, self.credentials.now())?)
    }

    fn take(&self, certificate: &str) {
        match self.credentials.replace(certificate) {
            Ok(()) => log::info!("this monitor's certificate was renewed"),
            Err(error) => log::error!("this monitor's new certificate cannot be used: {error}"),
        }
        let saved = credentials::save_certificate(&self.dir.join("tls"), certificate);
        if let Err(error) = saved {
            log::warn!("the new certificate is in memory only: {error}");
        }
    }

    /// Keeps this monitor's own certificate valid, for as long as it is polled.
    pub(crate) async fn keep_renewed(&self, store: &dyn Store) {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            self.renew_own(store);
        }
    }
}
