//! RPC errors, classified by what the caller should do next. Each prints as one sentence.

use std::io;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::{AlertDescription, CertificateError};

use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::{ClusterId, Incarnation, Levels, Timestamp};

/// Why a call has no answer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum CallError {
    /// No reply arrived in time. The call may still have been executed.
    #[error("no answer in time")]
    Timeout,
    /// The connection is closed. The call may still have been executed.
    #[error("the connection is closed")]
    Closed,
}

/// Why a port cannot be bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    #[error(
        "port {port} of {host} is in use: choose another in `listen` of the configuration, or stop the process that has it"
    )]
    InUse {
        /// The host as the caller gave it.
        host: String,
        /// The port as the caller gave it.
        port: String,
    },
    /// The address is not local, cannot be parsed, or is not permitted.
    #[error(
        "cannot listen at {address}: {reason}: write an address of this machine, HOST:PORT, as `listen` into the configuration"
    )]
    NotPossible {
        /// The address as the caller gave it.
        address: String,
        reason: String,
    },
}

impl BindError {
    pub(super) fn new(address: &str, error: &io::Error) -> Self {
        match (error.kind(), address.rsplit_once(':')) {
            (io::ErrorKind::AddrInUse, Some((host, port))) => {
                Self::InUse { host: host.to_owned(), port: port.to_owned() }
            }
            _ => Self::NotPossible { address: address.to_owned(), reason: error.to_string() },
        }
    }
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address cannot be parsed or resolved.
    #[error("{address} cannot be looked up: {reason}: write HOST:PORT and check the host's name")]
    Unresolvable {
        /// The address as the caller gave it.
        address: String,
        reason: String,
    },
    /// The host is reachable, but no process listens on the port.
    #[error("nothing listens at {address}: check the address, or start the {expect} there")]
    Refused {
        address: String,
        /// The role that the peer should have.
        expect: Role,
    },
    /// The peer did not answer in time.
    #[error(
        "{address} did not answer within {} s: check that the host is up and lets this port through",
        .timeout.as_secs_f32()
    )]
    TimedOut {
        address: String,
        /// The time limit that expired.
        timeout: Duration,
    },
    /// The network or the peer broke the connection.
    #[error(
        "the connection to {address} broke off: {reason}: check that an OkapiFS {expect} runs there, and \
         its log"
    )]
    Broken {
        address: String,
        /// The role that the peer should have.
        expect: Role,
        reason: String,
    },
    /// A program other than OkapiFS listens on the port.
    #[error("the program at {address} is not an OkapiFS {expect}: check the port ({reason})")]
    NotOkapi {
        address: String,
        /// The role that the peer should have.
        expect: Role,
        /// Why the peer's response is invalid.
        reason: String,
    },
    /// The peer is a member of our cluster, but has a different role.
    #[error("what listens at {address} is a {found}, not a {expect}: check the port")]
    OtherRole {
        address: String,
        /// The role that the peer should have.
        expect: Role,
        found: Role,
    },
    /// The peer's certificate was not issued by our cluster's authority.
    #[error(
        "the certificate of {address} is for another cluster: check the address, and that the certificates \
         used here belong to the cluster there"
    )]
    OtherCluster { address: String },
    /// The peer's certificate was issued by our authority, but cannot be used.
    #[error(
        "the certificate of {address} cannot be used: {reason}: check that the `tls` directory there \
         is the one that was made for that process"
    )]
    BadCertificate {
        address: String,
        /// Why the certificate was rejected.
        reason: String,
    },
    /// The peer rejects our certificate.
    #[error(
        "{address} does not accept our certificate ({reason}): check that it was issued by the cluster there"
    )]
    NotAccepted {
        address: String,
        /// The TLS alert that the peer sent.
        reason: String,
    },
    /// The two ends have no compatibility level in common.
    #[error(
        "{}: it supports levels up to {}, and the other end needs at least level {}",
        upgrade_first(address, ours, theirs),
        ours.newest.min(theirs.newest),
        ours.oldest.max(theirs.oldest)
    )]
    OtherLevels {
        address: String,
        ours: Levels,
        /// The levels that the peer supports.
        theirs: Levels,
    },
    /// The cluster was recovered from a disaster, and one of the two ends does not know that yet.
    #[error(
        "{address} knows incarnation {theirs} of the cluster, this program incarnation {ours}: restart \
         whichever is older"
    )]
    OtherIncarnation { address: String, ours: Incarnation, theirs: Incarnation },
    /// The clocks of the two machines are too far apart.
    #[error(
        "the clock of {address} says {theirs} but this machine's says {ours}: set whichever is wrong (NTP \
         does), they may differ by five minutes"
    )]
    ClocksApart {
        address: String,
        /// The time on this machine.
        ours: Timestamp,
        /// The time on the peer.
        theirs: Timestamp,
    },
    /// One end's certificate has expired, or is not valid yet, by the other end's clock.
    #[error(
        "cannot connect to {address}: {reason}: if the clock of either machine is wrong, set it (NTP does); \
         the monitors then renew the certificate"
    )]
    CertificateOutOfDate {
        /// The address as the caller gave it.
        address: String,
        /// Names the certificate's owner, and gives the relevant times if they are known.
        reason: String,
    },
}

impl ConnectError {
    /// Returns true if the error is transient, so that a later retry may succeed without
    /// intervention.
    pub fn may_pass(&self) -> bool {
        matches!(
            self,
            Self::Unresolvable { .. }
                | Self::Refused { .. }
                | Self::TimedOut { .. }
                | Self::Broken { .. }
        ) || self.is_about_time()
    }

    /// Returns true if the peer answered, and only a clock or a certificate's dates prevent the
    /// connection.
    pub fn is_about_time(&self) -> bool {
        matches!(self, Self::ClocksApart { .. } | Self::CertificateOutOfDate { .. })
    }
}

/// Returns advice on which end to upgrade when the two have no level in common.
fn upgrade_first(address: &str, ours: &Levels, theirs: &Levels) -> String {
    if ours.newest < theirs.oldest {
        format!("upgrade okapifs on this machine, it is too old for the one at {address}")
    } else {
        format!("upgrade okapifs at {address}, it is too old for the one on this machine")
    }
}

/// The peer that we are connecting to, as a [`ConnectError`] describes it.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) address: &'a str,
    pub(super) expect: Role,
    pub(super) cluster: ClusterId,
}

impl Target<'_> {
    /// Classifies a socket error, or a TLS error that is wrapped in one.
    pub(super) fn failed(self, error: &io::Error) -> ConnectError {
        let tls = error.get_ref().and_then(|inner| inner.downcast_ref());
        match (tls, error.kind()) {
            (Some(tls), _) => self.tls_failed(tls),
            (None, io::ErrorKind::ConnectionRefused) => {
                ConnectError::Refused { address: self.address.to_owned(), expect: self.expect }
            }
            (None, io::ErrorKind::InvalidData) => self.not_okapi(error.to_string()),
            _ => ConnectError::Broken {
                address: self.address.to_owned(),
                expect: self.expect,
                reason: error.to_string(),
            },
        }
    }

    fn tls_failed(self, error: &rustls::Error) -> ConnectError {
        let address = self.address.to_owned();
        match error {
            rustls::Error::InvalidCertificate(error) => self.certificate_failed(error),
            rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
                let reason = "by its clock, our certificate has expired or is not valid yet";
                ConnectError::CertificateOutOfDate { address, reason: reason.to_owned() }
            }
            rustls::Error::AlertReceived(alert) if is_about_certificates(*alert) => {
                ConnectError::NotAccepted { address, reason: format!("{alert:?}") }
            }
            _ => self.not_okapi(error.to_string()),
        }
    }

    fn certificate_failed(self, error: &CertificateError) -> ConnectError {
        let address = self.address.to_owned();
        match error {
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                ConnectError::OtherCluster { address }
            }
            CertificateError::NotValidForNameContext { presented, .. } => {
                match self.role_among(presented) {
                    Some(found) => ConnectError::OtherRole { address, expect: self.expect, found },
                    None => ConnectError::OtherCluster { address },
                }
            }
            CertificateError::ExpiredContext { time, not_after } => {
                out_of_date(address, "until", *not_after, *time)
            }
            CertificateError::NotValidYetContext { time, not_before } => {
                out_of_date(address, "from", *not_before, *time)
            }
            _ => ConnectError::BadCertificate { address, reason: error.to_string() },
        }
    }

    fn role_among(self, dns_names: &[String]) -> Option<Role> {
        Role::ALL.into_iter().find(|role| {
            let name = role.dns_name(self.cluster);
            dns_names.iter().any(|presented| presented.contains(&name))
        })
    }

    fn not_okapi(self, reason: String) -> ConnectError {
        ConnectError::NotOkapi { address: self.address.to_owned(), expect: self.expect, reason }
    }
}

fn out_of_date(address: String, side: &str, limit: UnixTime, now: UnixTime) -> ConnectError {
    let [limit, now] =
        [limit, now].map(|time| Timestamp { seconds: time.as_secs().cast_signed(), nanos: 0 });
    let reason =
        format!("its certificate is valid {side} {limit}, and this machine's clock says {now}");
    ConnectError::CertificateOutOfDate { address, reason }
}

fn is_about_certificates(alert: AlertDescription) -> bool {
    matches!(
        alert,
        AlertDescription::NoCertificate
            | AlertDescription::BadCertificate
            | AlertDescription::UnsupportedCertificate
            | AlertDescription::CertificateRevoked
            | AlertDescription::CertificateUnknown
            | AlertDescription::CertificateRequired
            | AlertDescription::UnknownCA
            | AlertDescription::AccessDenied
            | AlertDescription::DecryptError
    )
}
