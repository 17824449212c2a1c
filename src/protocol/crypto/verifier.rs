//! The custom TLS certificate verifiers: for the guests of a monitor, for joining machines, and for
//! `okapifs recover`.
//!
//! **A monitor accepts guests.** The holder of a token has no certificate yet. A cluster that was
//! switched off for two months, or whose clock was wrong, has only certificates that have expired
//! or are not valid yet, and needs them to get new ones. So a monitor admits both as guests, which
//! may request a certificate and nothing else ([`Peer`]).
//!
//! **A joining machine trusts a fingerprint.** Monitors include their authority's certificate in
//! the handshake. The joining machine finds the certificate that matches the fingerprint in its
//! token, and from then on trusts that authority as any member does.

use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore,
    SignatureScheme,
};

use super::authority::BACKDATED;
use super::identity::{Identity, IdentityError, Role, cluster_of_authority};
use super::request::key_of_certificate;
use super::token::Fingerprint;
use super::validity::Validity;
use crate::types::{KeyHash, Timestamp};

/// The connecting end of an accepted connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Peer {
    /// A member of the cluster.
    Member(Identity),
    /// A member whose certificate has expired or is not valid yet, or a caller without a
    /// certificate (`None`).
    Guest(Option<Identity>),
}

impl Peer {
    /// Identifies the peer from the certificates that the handshake has verified.
    pub fn of_certificates(
        certificates: Option<&[CertificateDer<'_>]>,
        now: Timestamp,
    ) -> Result<Self, IdentityError> {
        let Some(certificate) = certificates.and_then(<[_]>::first) else {
            return Ok(Self::Guest(None));
        };
        let identity = Identity::of_certificate(certificate)?;
        if !Validity::of_certificate(certificate)?.contains(now) {
            return Ok(Self::Guest(Some(identity)));
        }
        Ok(Self::Member(identity))
    }
}

/// The key and the date of a peer's certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Certified {
    pub key: KeyHash,
    /// When it was issued, in seconds since 1970.
    pub issued: i64,
}

impl Certified {
    /// Returns `None` if the peer showed no certificate.
    pub fn of_certificates(certificates: Option<&[CertificateDer<'_>]>) -> Option<Self> {
        let certificate = certificates?.first()?;
        let from = Validity::of_certificate(certificate).ok()?.from;
        let issued = from.seconds.saturating_add_unsigned(BACKDATED.as_secs());
        Some(Self { key: key_of_certificate(certificate)?, issued })
    }
}

/// Requires a client certificate from this cluster's authority. A monitor also admits guests, whose
/// certificate may be missing or outside its validity period.
#[derive(Debug)]
pub(super) struct MemberVerifier {
    inner: Arc<dyn ClientCertVerifier>,
    admits_guests: bool,
}

impl MemberVerifier {
    /// Creates the verifier for a process that accepts connections in this role.
    pub(super) fn new(
        roots: Arc<RootCertStore>,
        provider: Arc<CryptoProvider>,
        role: Role,
    ) -> Option<Self> {
        let admits_guests = role == Role::Monitor;
        let builder = WebPkiClientVerifier::builder_with_provider(roots, provider);
        let builder = if admits_guests { builder.allow_unauthenticated() } else { builder };
        Some(Self { inner: builder.build().ok()?, admits_guests })
    }
}

impl ClientCertVerifier for MemberVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.inner.client_auth_mandatory()
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        match self.inner.verify_client_cert(end_entity, intermediates, now) {
            // All other checks must still pass, so verify the certificate again at a time when it
            // is valid.
            Err(Error::InvalidCertificate(
                CertificateError::ExpiredContext { not_after: then, .. }
                | CertificateError::NotValidYetContext { not_before: then, .. },
            )) if self.admits_guests => {
                self.inner.verify_client_cert(end_entity, intermediates, then)
            }
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

/// Accepts only a monitor of the cluster whose authority has the given fingerprint.
#[derive(Debug)]
pub(super) struct FingerprintVerifier {
    pub(super) authority: Fingerprint,
    pub(super) provider: Arc<CryptoProvider>,
}

impl FingerprintVerifier {
    fn verifier(
        &self,
        sent: &[CertificateDer<'_>],
    ) -> Result<(Arc<WebPkiServerVerifier>, ServerName<'static>), Error> {
        let unknown = || Error::InvalidCertificate(CertificateError::UnknownIssuer);
        let authority = find_authority(sent, self.authority).ok_or_else(unknown)?;
        let cluster = cluster_of_authority(&authority).map_err(|_| unknown())?;
        let mut roots = RootCertStore::empty();
        roots.add(authority)?;
        let provider = Arc::clone(&self.provider);
        let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider)
            .build()
            .map_err(|_| unknown())?;
        Ok((verifier, Role::Monitor.server_name(cluster)))
    }
}

/// Returns the certificate in `sent` that has this fingerprint.
pub(super) fn find_authority(
    sent: &[CertificateDer<'_>],
    fingerprint: Fingerprint,
) -> Option<CertificateDer<'static>> {
    let found = sent.iter().find(|certificate| Fingerprint::of(certificate) == fingerprint)?;
    Some(found.clone().into_owned())
}

impl ServerCertVerifier for FingerprintVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (verifier, monitor) = self.verifier(intermediates)?;
        verifier.verify_server_cert(end_entity, intermediates, &monitor, ocsp_response, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, cert, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, cert, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Accepts a member whose certificate is out of date. No certificate can be renewed while the
/// monitors are lost, and `okapifs recover` has to reach the servers all the same.
#[derive(Debug)]
pub(super) struct UndatedVerifier(pub(super) Arc<WebPkiServerVerifier>);

impl ServerCertVerifier for UndatedVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |time: UnixTime| {
            self.0.verify_server_cert(end_entity, intermediates, server_name, ocsp_response, time)
        };
        match verify(now) {
            Err(Error::InvalidCertificate(
                CertificateError::ExpiredContext { not_after: then, .. }
                | CertificateError::NotValidYetContext { not_before: then, .. },
            )) => verify(then),
            verified => verified,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls12_signature(message, cert, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.0.verify_tls13_signature(message, cert, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
