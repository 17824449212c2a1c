//! Certificate signing requests (PKCS#10): a member's public key, signed with its private key.
//!
//! A private key never leaves the machine that generated it. Only the public key in a request is
//! used, because the member's identity has already been established by its token or its current
//! certificate.

use rcgen::{CertificateParams, CertificateSigningRequestParams, KeyPair, PublicKeyData};
use ring::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, PrivateKeyDer};
use rustls::server::ParsedCertificate;

use super::authority::{AuthorityError, failed};
use crate::types::KeyHash;

/// A new private key that has no certificate yet.
pub struct NewKey {
    key: KeyPair,
}

/// A request whose signature was verified: the sender has the private key.
pub struct Request {
    pub(super) params: CertificateSigningRequestParams,
}

impl NewKey {
    /// Generates a random key.
    pub fn generate() -> Result<Self, AuthorityError> {
        super::authority::new_key().map(|key| Self { key }).map_err(failed)
    }

    /// Returns the private key in PEM. Only its owner may see it.
    pub fn key_pem(&self) -> String {
        self.key.serialize_pem()
    }

    /// The request for a certificate, in DER.
    pub fn request(&self) -> Result<Vec<u8>, AuthorityError> {
        request(&self.key)
    }
}

impl Request {
    /// Reads a request and verifies that its sender has the key.
    pub fn from_der(der: &[u8]) -> Result<Self, AuthorityError> {
        let der = CertificateSigningRequestDer::from(der);
        let params = CertificateSigningRequestParams::from_der(&der);
        params.map(|params| Self { params }).map_err(|_| AuthorityError::Request)
    }

    pub fn key_hash(&self) -> KeyHash {
        hash(&self.params.public_key.subject_public_key_info())
    }
}

/// Returns a certificate request for an existing private key, in DER.
pub(super) fn request_of(key: &PrivateKeyDer<'_>) -> Result<Vec<u8>, AuthorityError> {
    request(&KeyPair::try_from(key).map_err(failed)?)
}

/// Returns the hash of a certificate's public key, or `None` if the certificate cannot be parsed.
pub(super) fn key_of_certificate(certificate: &CertificateDer<'_>) -> Option<KeyHash> {
    let parsed = ParsedCertificate::try_from(certificate).ok()?;
    Some(hash(parsed.subject_public_key_info().as_ref()))
}

fn request(key: &KeyPair) -> Result<Vec<u8>, AuthorityError> {
    let request = CertificateParams::default().serialize_request(key).map_err(failed)?;
    Ok(request.der().to_vec())
}

fn hash(public_key_info: &[u8]) -> KeyHash {
    KeyHash(digest(&SHA256, public_key_info).as_ref().try_into().expect("SHA-256 has 32 bytes"))
}
