//! The TLS client configuration for a joining machine, which has a token but no certificate yet.

use std::sync::Arc;

use rustls::client::Resumption;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::time_provider::DefaultTimeProvider;
use rustls::version::TLS13;
use rustls::{ClientConfig, time_provider::TimeProvider};

use super::ciphers::Cipher;
use super::credentials::time_now;
use super::token::Fingerprint;
use super::verifier::{FingerprintVerifier, find_authority};
use super::{IdentityError, identity};
use crate::types::{ClusterId, Timestamp};

/// A joining machine's trust anchor: the fingerprint of the cluster's authority. With it, the
/// machine accepts that cluster's monitors and no other peer.
#[derive(Clone)]
pub struct Invited {
    authority: Fingerprint,
    client: Arc<ClientConfig>,
}

impl Invited {
    /// Creates a configuration that trusts the authority with this fingerprint.
    pub fn by(authority: Fingerprint) -> Self {
        let provider = Cipher::fastest().provider();
        let verifier = FingerprintVerifier { authority, provider: Arc::clone(&provider) };
        let mut client =
            ClientConfig::builder_with_details(provider, Arc::new(DefaultTimeProvider))
                .with_protocol_versions(&[&TLS13])
                .expect("the provider has suites for TLS 1.3")
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(verifier))
                .with_no_client_auth();
        client.resumption = Resumption::disabled();
        // The server name is only a placeholder, so it is not sent.
        client.enable_sni = false;
        Self { authority, client: Arc::new(client) }
    }

    /// Returns the TLS configuration for connecting to a monitor. Use it with
    /// [`Self::server_name`].
    pub fn client_config(&self) -> Arc<ClientConfig> {
        Arc::clone(&self.client)
    }

    /// Returns a placeholder name, which TLS requires but the verifier ignores. The monitor's real
    /// name depends on the cluster, which the verifier identifies by the fingerprint.
    pub fn server_name(&self) -> ServerName<'static> {
        ServerName::try_from("monitor.okapifs").expect("it is a DNS name")
    }

    /// Returns the peer's cluster, from the certificates that the handshake has verified.
    pub fn cluster(
        &self,
        certificates: Option<&[CertificateDer<'_>]>,
    ) -> Result<ClusterId, IdentityError> {
        let sent = certificates.unwrap_or_default();
        let authority = find_authority(sent, self.authority).ok_or(IdentityError::NotOurs)?;
        identity::cluster_of_authority(&authority)
    }

    /// The time, by this machine's clock.
    pub fn now(&self) -> Timestamp {
        time_now(&DefaultTimeProvider as &dyn TimeProvider)
    }
}
