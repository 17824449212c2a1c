//! A certificate's validity period, and the time at which renewal is due.

use rustls::pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::identity::IdentityError;
use crate::types::Timestamp;

/// The period during which a certificate is valid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Validity {
    pub from: Timestamp,
    pub until: Timestamp,
}

impl Validity {
    /// Reads a certificate's validity period.
    pub(crate) fn of_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let (_, parsed) =
            X509Certificate::from_der(certificate).map_err(|_| IdentityError::Unreadable)?;
        let at =
            |time: x509_parser::time::ASN1Time| Timestamp { seconds: time.timestamp(), nanos: 0 };
        let validity = parsed.validity();
        Ok(Self { from: at(validity.not_before), until: at(validity.not_after) })
    }

    pub fn is_over(&self, now: Timestamp) -> bool {
        now.seconds > self.until.seconds
    }

    /// Whether peers accept the certificate at that time.
    pub fn contains(&self, now: Timestamp) -> bool {
        now.seconds >= self.from.seconds && !self.is_over(now)
    }

    /// Returns true if the certificate should be renewed. Renewal is due halfway through the
    /// period, which leaves the other half for absent monitors to return. It is also due before the
    /// period begins, because the issuer's clock must have been ahead.
    pub fn is_due(&self, now: Timestamp) -> bool {
        !self.contains(now) || now.seconds >= self.half()
    }

    fn half(&self) -> i64 {
        self.from.seconds + (self.until.seconds - self.from.seconds) / 2
    }
}
