//! Signs and verifies recovery notices with the key of the certificate authority.

use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

use crate::types::{RecoveryNotice, SignedNotice};

/// No certificate begins like this, so a notice's signature is never valid for a certificate.
const PURPOSE: &[u8] = b"okapifs recovery notice\0";

/// Returns the bytes that the signature covers (*format*).
pub(super) fn covered(notice: &RecoveryNotice) -> Vec<u8> {
    let RecoveryNotice { cluster, id, incarnation, inodes, monitor, retires, time } = notice;
    let mut bytes = PURPOSE.to_vec();
    bytes.extend(cluster.0.to_le_bytes());
    bytes.extend(id.to_le_bytes());
    bytes.extend(incarnation.0.to_le_bytes());
    bytes.extend(inodes.0.to_le_bytes());
    bytes.extend(time.seconds.to_le_bytes());
    bytes.extend(time.nanos.to_le_bytes());
    bytes.extend((retires.len() as u64).to_le_bytes());
    bytes.extend(retires.iter().flat_map(|id| id.to_le_bytes()));
    bytes.extend(monitor.as_bytes());
    bytes
}

pub(super) fn is_signed_by(authority: &CertificateDer<'_>, signed: &SignedNotice) -> bool {
    let (algorithm, message) = (webpki::ring::ECDSA_P256_SHA256, covered(&signed.notice));
    EndEntityCert::try_from(authority)
        .and_then(|authority| authority.verify_signature(algorithm, &message, &signed.signature))
        .is_ok()
}
