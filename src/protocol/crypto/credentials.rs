//! A process's certificate and private key, and the TLS configurations built from them.
//!
//! Clones share their state. After the certificate is replaced, every clone uses the new one for
//! new outgoing and incoming connections. Existing connections continue.
//!
//! Only TLS 1.3 is allowed, and both ends must present a certificate. Session resumption is
//! disabled, so every connection verifies the certificate again. That is cheap, because connections
//! last for hours and a handshake takes half a millisecond.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::RwLock;
use rustls::client::{Resumption, WebPkiServerVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::time_provider::{DefaultTimeProvider, TimeProvider};
use rustls::version::TLS13;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio::sync::watch;

use super::authority::AuthorityError;
use super::ciphers::Cipher;
use super::identity::{Identity, IdentityError, Role, cluster_of_authority};
use super::request::{key_of_certificate, request_of};
use super::token::Fingerprint;
use super::validity::Validity;
use super::verifier::{MemberVerifier, UndatedVerifier};
use crate::types::{ClusterId, KeyHash, SignedNotice, Timestamp};

/// A process's certificate and private key, and the authority's certificate with which it verifies
/// its peers. Cheap to clone.
#[derive(Clone)]
pub struct Credentials(Arc<Inner>);

struct Inner {
    identity: Identity,
    key_hash: KeyHash,
    authority: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    time: Arc<dyn TimeProvider>,
    current: RwLock<Current>,
    /// The directory from which the credentials were loaded.
    home: OnceLock<PathBuf>,
    /// The recovery that this member follows; see `runtime::net::recovery`.
    recovery: watch::Sender<Option<SignedNotice>>,
}

/// The state that is derived from the current certificate.
struct Current {
    validity: Validity,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

/// Why certificates cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// The authority's certificate is damaged, or is not a cluster authority's certificate.
    #[error("the authority's certificate cannot be used: {0}")]
    Authority(IdentityError),
    /// The process's own certificate is damaged, or is not a member's certificate.
    #[error("the certificate cannot be used: {0}")]
    Certificate(IdentityError),
    /// The process's own key is damaged, or is not a private key.
    #[error("the private key cannot be read: copy it again, or have a new certificate issued")]
    Key,
    /// The certificate was issued by another cluster's authority.
    #[error(
        "the certificate is for another cluster: it is for {certificate}, and the authority is for \
         {authority}; take both from the same cluster"
    )]
    OtherCluster {
        /// The cluster in the process's certificate.
        certificate: ClusterId,
        /// The cluster in the authority's certificate.
        authority: ClusterId,
    },
    /// The new certificate belongs to another member.
    #[error("the new certificate belongs to {new}, not to {old}: have a new one issued")]
    OtherMember { old: Box<Identity>, new: Box<Identity> },
    /// The certificate and the key are each valid, but TLS rejects them as a pair.
    #[error("the certificate and the private key do not belong together: {0}")]
    Mismatch(String),
}

impl Credentials {
    /// Loads the authority's certificate, and a certificate and key from
    /// [`Authority::issue`](super::Authority::issue), all in PEM.
    ///
    /// Expiry is not checked until the first connection.
    pub fn from_pem(ca_pem: &str, cert_pem: &str, key_pem: &str) -> Result<Self, CredentialsError> {
        Self::with_clock(ca_pem, cert_pem, key_pem, Arc::new(DefaultTimeProvider))
    }

    /// Like [`Self::from_pem`], but uses `time` to check certificates' validity and to report the
    /// time to peers.
    pub fn with_clock(
        ca_pem: &str,
        cert_pem: &str,
        key_pem: &str,
        time: Arc<dyn TimeProvider>,
    ) -> Result<Self, CredentialsError> {
        let authority = certificate(ca_pem).map_err(CredentialsError::Authority)?;
        let certificate = certificate(cert_pem).map_err(CredentialsError::Certificate)?;
        let key =
            PrivateKeyDer::from_pem_slice(key_pem.as_bytes()).map_err(|_| CredentialsError::Key)?;

        let cluster = cluster_of_authority(&authority).map_err(CredentialsError::Authority)?;
        let identity =
            Identity::of_certificate(&certificate).map_err(CredentialsError::Certificate)?;
        if identity.cluster != cluster {
            return Err(CredentialsError::OtherCluster {
                certificate: identity.cluster,
                authority: cluster,
            });
        }
        let key_hash = key_of_certificate(&certificate)
            .ok_or(CredentialsError::Certificate(IdentityError::Unreadable))?;
        let current =
            Current::new(identity.role, &authority, certificate, &key, &time, Cipher::fastest())?;
        let current = RwLock::new(current);
        let (home, recovery) = (OnceLock::new(), watch::Sender::new(None));
        Ok(Self(Arc::new(Inner {
            identity,
            key_hash,
            authority,
            key,
            time,
            current,
            home,
            recovery,
        })))
    }

    /// Switches to a new certificate (in PEM) for the same member and key.
    ///
    /// # Errors
    ///
    /// [`CredentialsError`] if the certificate is for another member or another key. The old
    /// certificate then stays in use.
    pub fn replace(&self, cert_pem: &str) -> Result<(), CredentialsError> {
        let Inner { identity, authority, key, time, current, .. } = &*self.0;
        let certificate = certificate(cert_pem).map_err(CredentialsError::Certificate)?;
        let new = Identity::of_certificate(&certificate).map_err(CredentialsError::Certificate)?;
        if new != *identity {
            let (old, new) = (Box::new(identity.clone()), Box::new(new));
            return Err(CredentialsError::OtherMember { old, new });
        }
        let replacement =
            Current::new(identity.role, authority, certificate, key, time, Cipher::fastest())?;
        *current.write() = replacement;
        Ok(())
    }

    /// The request for the next certificate, for the same key, in DER.
    pub fn request(&self) -> Result<Vec<u8>, AuthorityError> {
        request_of(&self.0.key)
    }

    /// Returns the identity in the process's certificate.
    pub fn identity(&self) -> &Identity {
        &self.0.identity
    }

    pub fn key_hash(&self) -> KeyHash {
        self.0.key_hash
    }

    /// Returns the validity period of the current certificate.
    pub fn validity(&self) -> Validity {
        self.0.current.read().validity
    }

    /// Returns the fingerprint by which a joining machine recognizes the cluster's authority.
    pub fn authority(&self) -> Fingerprint {
        Fingerprint::of(&self.0.authority)
    }

    /// The time, by the clock that decides whether certificates are valid.
    pub fn now(&self) -> Timestamp {
        time_now(&*self.0.time)
    }

    /// The directory in which these credentials are stored, if any.
    pub fn home(&self) -> Option<&Path> {
        self.0.home.get().map(PathBuf::as_path)
    }

    pub fn set_home(&self, dir: &Path) {
        self.0.home.get_or_init(|| dir.to_owned());
    }

    /// The notice of the recovery that this member follows.
    pub fn recovery(&self) -> Option<SignedNotice> {
        self.0.recovery.borrow().clone()
    }

    pub fn watch_recovery(&self) -> watch::Receiver<Option<SignedNotice>> {
        self.0.recovery.subscribe()
    }

    /// Returns true if this cluster's authority has signed the notice.
    pub fn trusts(&self, signed: &SignedNotice) -> bool {
        signed.notice.cluster == self.0.identity.cluster
            && super::notice::is_signed_by(&self.0.authority, signed)
    }

    /// Follows a recovery from now on, if it is trusted and retires the group followed so far.
    pub fn follow(&self, signed: &SignedNotice) {
        self.0.recovery.send_if_modified(|known| {
            let follows = signed.notice.supersedes(known.as_ref().map(|known| &known.notice))
                && self.trusts(signed);
            if follows {
                *known = Some(signed.clone());
            }
            follows
        });
    }

    /// Lets outgoing connections reach members whose certificates are out of date.
    pub fn accept_outdated_members(&self) -> Result<(), CredentialsError> {
        let unreadable = || CredentialsError::Authority(IdentityError::Unreadable);
        let mut roots = RootCertStore::empty();
        roots.add(self.0.authority.clone()).map_err(|_| unreadable())?;
        let provider = Cipher::fastest().provider();
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider);
        let verifier = UndatedVerifier(verifier.build().map_err(|_| unreadable())?);
        let client = &mut self.0.current.write().client;
        Arc::make_mut(client).dangerous().set_certificate_verifier(Arc::new(verifier));
        Ok(())
    }

    /// Returns the TLS configuration for accepting connections from members of the same cluster.
    pub fn server_config(&self) -> Arc<ServerConfig> {
        Arc::clone(&self.0.current.read().server)
    }

    /// Returns the TLS configuration for connecting to members of the same cluster. Use
    /// [`Role::server_name`](super::Role::server_name) as the server name.
    pub fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.0.current.read().client)
    }
}

impl Current {
    fn new(
        role: Role,
        authority: &CertificateDer<'static>,
        certificate: CertificateDer<'static>,
        key: &PrivateKeyDer<'static>,
        time: &Arc<dyn TimeProvider>,
        cipher: Cipher,
    ) -> Result<Self, CredentialsError> {
        let validity =
            Validity::of_certificate(&certificate).map_err(CredentialsError::Certificate)?;
        let unreadable = || CredentialsError::Authority(IdentityError::Unreadable);
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone()).map_err(|_| unreadable())?;
        let roots = Arc::new(roots);
        let verifier = MemberVerifier::new(Arc::clone(&roots), cipher.provider(), role)
            .ok_or_else(unreadable)?;
        // A joining machine has only the authority's fingerprint, so monitors also send the
        // authority's certificate.
        let chain = match role {
            Role::Monitor => vec![certificate.clone(), authority.clone()],
            _ => vec![certificate.clone()],
        };
        Ok(Self {
            validity,
            server: Arc::new(server_config(verifier, chain, key.clone_key(), time, cipher)?),
            client: Arc::new(client_config(roots, certificate, key.clone_key(), time, cipher)?),
        })
    }
}

fn certificate(pem: &str) -> Result<CertificateDer<'static>, IdentityError> {
    CertificateDer::from_pem_slice(pem.as_bytes()).map_err(|_| IdentityError::Unreadable)
}

/// Returns the provider's time. If that is unknown, returns 1970, at which no certificate is valid.
pub(super) fn time_now(time: &dyn TimeProvider) -> Timestamp {
    let since_1970 =
        time.current_time().map_or(Duration::ZERO, |time| Duration::from_secs(time.as_secs()));
    Timestamp { seconds: i64::try_from(since_1970.as_secs()).unwrap_or(i64::MAX), nanos: 0 }
}

/// Prints the identity, and omits the key.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Credentials").field(&self.0.identity).finish()
    }
}

fn server_config(
    verifier: MemberVerifier,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
    time: &Arc<dyn TimeProvider>,
    cipher: Cipher,
) -> Result<ServerConfig, CredentialsError> {
    let mut config = ServerConfig::builder_with_details(cipher.provider(), Arc::clone(time))
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has suites for TLS 1.3")
        .with_client_cert_verifier(Arc::new(verifier))
        .with_single_cert(chain, key)
        .map_err(mismatch)?;
    config.send_tls13_tickets = 0;
    // A server with fast AES-GCM lets the client choose, because the client may lack it.
    config.ignore_client_order = cipher == Cipher::ChaCha20;
    Ok(config)
}

fn client_config(
    roots: Arc<RootCertStore>,
    certificate: CertificateDer<'static>,
    key: PrivateKeyDer<'static>,
    time: &Arc<dyn TimeProvider>,
    cipher: Cipher,
) -> Result<ClientConfig, CredentialsError> {
    let mut config = ClientConfig::builder_with_details(cipher.provider(), Arc::clone(time))
        .with_protocol_versions(&[&TLS13])
        .expect("the provider has suites for TLS 1.3")
        .with_root_certificates(roots)
        .with_client_auth_cert(vec![certificate], key)
        .map_err(mismatch)?;
    config.resumption = Resumption::disabled();
    Ok(config)
}

fn mismatch(error: rustls::Error) -> CredentialsError {
    CredentialsError::Mismatch(error.to_string())
}

#[cfg(test)]
mod tests {
    use rustls::CipherSuite::{TLS13_AES_128_GCM_SHA256, TLS13_CHACHA20_POLY1305_SHA256};
    use rustls::{ClientConnection, ServerConnection};

    use super::Cipher::{AesGcm, ChaCha20};
    use super::*;
    use crate::crypto::Authority;

    #[test]
    fn a_connection_uses_chacha20_if_either_end_prefers_it() {
        let time: Arc<dyn TimeProvider> = Arc::new(DefaultTimeProvider);
        let ca = Authority::create(ClusterId(7), time_now(&*time)).unwrap();
        let issued = ca.issue(Role::Server, "a", time_now(&*time)).unwrap();
        let key = PrivateKeyDer::from_pem_slice(issued.key_pem.as_bytes()).unwrap();
        let authority = certificate(ca.cert_pem()).unwrap();
        let end = |cipher| {
            let own = certificate(&issued.cert_pem).unwrap();
            Current::new(Role::Server, &authority, own, &key, &time, cipher).unwrap()
        };
        for (client, server, expected) in [
            (AesGcm, AesGcm, TLS13_AES_128_GCM_SHA256),
            (AesGcm, ChaCha20, TLS13_CHACHA20_POLY1305_SHA256),
            (ChaCha20, AesGcm, TLS13_CHACHA20_POLY1305_SHA256),
            (ChaCha20, ChaCha20, TLS13_CHACHA20_POLY1305_SHA256),
        ] {
            let (name, mut hello) = (Role::Server.server_name(ClusterId(7)), Vec::new());
            ClientConnection::new(end(client).client, name).unwrap().write_tls(&mut hello).unwrap();
            let mut accepted = ServerConnection::new(end(server).server).unwrap();
            accepted.read_tls(&mut &hello[..]).unwrap();
            accepted.process_new_packets().unwrap();
            let chosen = accepted.negotiated_cipher_suite().unwrap().suite();
            assert_eq!(chosen, expected, "{client:?} to {server:?}");
        }
    }
}
