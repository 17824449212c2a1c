//! The cluster's private certificate authority.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa,
    Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, SigningKey, date_time_ymd,
};
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::ParsedCertificate;

use super::identity::{Identity, IdentityError, Role, cluster_dns_name, cluster_of_authority};
use super::request::{NewKey, Request};
use super::seal::{SealError, SealKey};
use super::token::Fingerprint;
use crate::types::{ClusterId, RecoveryNotice, SignedNotice, Timestamp};

const DAY: Duration = Duration::from_secs(24 * 60 * 60);

/// A certificate is valid from this long before it is issued, so that a node whose clock is behind
/// does not refuse a fresh one.
pub(super) const BACKDATED: Duration = DAY;
/// The life that the authority's certificate states: ten years. Members trust it as an anchor and
/// ignore these dates, so a cluster outlives them, and survives being founded under a wrong clock.
const AUTHORITY_VALIDITY: Duration = Duration::from_secs(3652 * DAY.as_secs());
/// How long a member's certificate is valid. The period is short, so that a lost or stolen
/// certificate soon becomes useless. The member renews it halfway through.
const MEMBER_VALIDITY: Duration = Duration::from_secs(30 * DAY.as_secs());
/// The purpose that is authenticated with the authority's encrypted key.
const SEALED_AS: &str = "okapifs authority key";

/// Issues the certificates of one cluster. Any holder of its key can add members. The monitors
/// store the key encrypted in their replicated state, and the administrator has a backup.
pub struct Authority {
    cluster: ClusterId,
    cert_pem: String,
    issuer: Issuer<'static, KeyPair>,
}

/// A new member's certificate and the private key it belongs to, in PEM.
#[derive(Clone)]
pub struct Issued {
    pub cert_pem: String,
    /// The private key, which only the member may see.
    pub key_pem: String,
}

/// Why a certificate authority cannot be read or used.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// The authority's certificate is damaged, or is not a cluster authority's certificate.
    #[error("the certificate of the cluster's authority cannot be used: {0}")]
    Certificate(IdentityError),
    /// The authority's key is damaged, or is not a private key.
    #[error("the private key of the cluster's authority cannot be read: {0}")]
    Key(String),
    /// The key and the certificate are each valid, but do not match.
    #[error(
        "the private key does not match the authority's certificate: take both from the same cluster"
    )]
    KeyMismatch,
    /// The member's name is not allowed in a certificate.
    #[error(transparent)]
    Name(IdentityError),
    /// The certificate request is malformed, or is not signed by the key that it contains.
    #[error("that is not a certificate request, or it is not the sender's own")]
    Request,
    /// The sealing key does not decrypt the authority's key.
    #[error(transparent)]
    Sealed(#[from] SealError),
    /// The cryptographic library failed.
    #[error("a certificate could not be made: {0}")]
    Failed(String),
}

impl Authority {
    /// Makes the authority of a new cluster: a new key, and a certificate valid for ten years from
    /// `now`.
    pub fn create(cluster: ClusterId, now: Timestamp) -> Result<Self, AuthorityError> {
        let key = new_key().map_err(failed)?;
        let mut params = CertificateParams::new([cluster_dns_name(cluster)]).map_err(failed)?;
        params.distinguished_name = common_name(format!("OkapiFS cluster {cluster}"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
        set_validity(&mut params, now, AUTHORITY_VALIDITY);
        let certificate = params.self_signed(&key).map_err(failed)?;
        Ok(Self { cluster, cert_pem: certificate.pem(), issuer: Issuer::new(params, key) })
    }

    /// Reads back [`Self::cert_pem`] and [`Self::key_pem`].
    pub fn from_pem(cert_pem: &str, key_pem: &str) -> Result<Self, AuthorityError> {
        let unreadable = || AuthorityError::Certificate(IdentityError::Unreadable);
        let der = CertificateDer::from_pem_slice(cert_pem.as_bytes()).map_err(|_| unreadable())?;
        let cluster = cluster_of_authority(&der).map_err(AuthorityError::Certificate)?;
        let key =
            KeyPair::from_pem(key_pem).map_err(|error| AuthorityError::Key(error.to_string()))?;
        let parsed = ParsedCertificate::try_from(&der).map_err(|_| unreadable())?;
        if parsed.subject_public_key_info().as_ref() != key.subject_public_key_info() {
            return Err(AuthorityError::KeyMismatch);
        }
        let issuer = Issuer::from_ca_cert_der(&der, key).map_err(|_| unreadable())?;
        Ok(Self { cluster, cert_pem: cert_pem.to_owned(), issuer })
    }

    /// Loads the authority from the output of [`Self::cert_pem`] and [`Self::encrypted_key`].
    pub fn decrypt(cert_pem: &str, sealed: &[u8], key: &SealKey) -> Result<Self, AuthorityError> {
        let opened = key.decrypt(SEALED_AS, sealed)?;
        let key_pem =
            String::from_utf8(opened).map_err(|error| AuthorityError::Key(error.to_string()))?;
        Self::from_pem(cert_pem, &key_pem)
    }

    /// Creates a new member's key, and a certificate that is valid for 30 days from `now`.
    pub fn issue(&self, role: Role, name: &str, now: Timestamp) -> Result<Issued, AuthorityError> {
        let key = NewKey::generate()?;
        let request = Request::from_der(&key.request()?)?;
        let cert_pem = self.sign(&request, role, name, now)?;
        Ok(Issued { cert_pem, key_pem: key.key_pem() })
    }

    /// Issues a certificate in PEM, valid for 30 days from `now`, to a member that has generated
    /// its own key.
    pub fn sign(
        &self,
        request: &Request,
        role: Role,
        name: &str,
        now: Timestamp,
    ) -> Result<String, AuthorityError> {
        let identity = Identity { cluster: self.cluster, role, name: name.to_owned() };
        let names = identity.dns_names().map_err(AuthorityError::Name)?;
        let mut params = CertificateParams::new(names).map_err(failed)?;
        params.distinguished_name = common_name(identity.to_string());
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = key_usages(role);
        set_validity(&mut params, now, MEMBER_VALIDITY);
        let key = &request.params.public_key;
        let certificate = params.signed_by(key, &self.issuer).map_err(failed)?;
        Ok(certificate.pem())
    }

    pub fn sign_notice(&self, notice: RecoveryNotice) -> Result<SignedNotice, AuthorityError> {
        let signature = self.issuer.key().sign(&super::notice::covered(&notice)).map_err(failed)?;
        Ok(SignedNotice { notice, signature })
    }

    /// The authority's certificate in PEM: public, every member holds it.
    pub fn cert_pem(&self) -> &str {
        &self.cert_pem
    }

    /// The authority's private key in PEM.
    pub fn key_pem(&self) -> String {
        self.issuer.key().serialize_pem()
    }

    /// Returns the authority's private key, encrypted with `key`.
    pub fn encrypted_key(&self, key: &SealKey) -> Vec<u8> {
        key.encrypt(SEALED_AS, self.key_pem().as_bytes())
    }

    /// Returns the fingerprint by which a joining machine recognizes the authority.
    pub fn fingerprint(&self) -> Result<Fingerprint, AuthorityError> {
        fingerprint_of_pem(&self.cert_pem)
    }
}

/// Generates a key. The curve is named, because recovery notices are verified as P-256, and
/// rcgen's default has changed before.
pub(super) fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

/// Monitors, servers and agents accept connections and make them; clients only make them.
fn key_usages(role: Role) -> Vec<ExtendedKeyUsagePurpose> {
    match role {
        Role::Monitor | Role::Server | Role::Agent => {
            vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth]
        }
        Role::Client => vec![ExtendedKeyUsagePurpose::ClientAuth],
    }
}

fn common_name(text: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::CommonName, text);
    name
}

fn set_validity(params: &mut CertificateParams, now: Timestamp, validity: Duration) {
    let since_1970 = Duration::from_secs(u64::try_from(now.seconds).unwrap_or(0));
    let epoch = date_time_ymd(1970, 1, 1);
    params.not_before = epoch + since_1970.saturating_sub(BACKDATED);
    params.not_after = epoch + since_1970 + validity;
}

/// The fingerprint of an authority's certificate in PEM.
pub(crate) fn fingerprint_of_pem(cert_pem: &str) -> Result<Fingerprint, AuthorityError> {
    CertificateDer::from_pem_slice(cert_pem.as_bytes())
        .map(|certificate| Fingerprint::of(&certificate))
        .map_err(|_| AuthorityError::Certificate(IdentityError::Unreadable))
}

pub(super) fn failed(error: rcgen::Error) -> AuthorityError {
    AuthorityError::Failed(error.to_string())
}
