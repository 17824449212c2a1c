//! Renews a process's certificate automatically, so that it never expires while the monitors are
//! reachable.
//!
//! A certificate is valid for 30 days. Halfway through, the process requests a new one over a
//! separate connection on which it presents the current one. The monitors can therefore be down for
//! two weeks before any certificate expires. A machine that was switched off for longer presents an
//! expired certificate, which is accepted for this one request ([`okapifs_protocol::crypto::Peer`]), so a
//! cluster that was off for two months still starts. A certificate that is not valid yet, because a
//! clock was ahead, is replaced in the same way.
//!
//! The key stays the same, so only one file has to be replaced, which is atomic. Processes that
//! share a directory (the mounts and commands of one machine) pick up a certificate that any of
//! them has renewed. A process that cannot write to the directory, such as an ordinary user's
//! command, keeps the new certificate in memory.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use tokio::time::Instant;

use super::credentials;
use super::rpc::{CallError, ConnectError, Connection};
use okapifs_protocol::crypto::{AuthorityError, Credentials, CredentialsError, Role};
use okapifs_protocol::types::Incarnation;
use okapifs_protocol::wire::metadata::{Refusal, Request, Response};
use okapifs_protocol::wire::{self, DecodeError};

/// The timeout for connecting to a monitor, and for its answer.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a process checks whether its certificate is due. Timers do not notice when the clock
/// is set or the machine sleeps, so it cannot sleep until the due date.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How soon a failed renewal is tried again while the certificate is still valid.
const RETRY_DELAY: Duration = Duration::from_secs(5 * 60);

/// Keeps the certificate of one directory valid.
pub struct Renewal {
    credentials: Credentials,
    dir: PathBuf,
    monitors: Vec<String>,
}

/// Why a certificate was not renewed.
#[derive(Debug, thiserror::Error)]
pub enum RenewError {
    /// No monitor can be reached.
    #[error(transparent)]
    Connect(#[from] ConnectError),
    /// A monitor was reached and did not answer.
    #[error("the monitor does not answer: {0}")]
    Call(#[from] CallError),
    /// A monitor refused the renewal.
    #[error("the monitors do not renew this certificate: {0}")]
    Refused(Refusal),
    /// A monitor sent an unexpected response.
    #[error("the monitor sent an invalid response; update okapifs on both ends: {0}")]
    Answer(String),
    /// The new certificate cannot be used.
    #[error(transparent)]
    Unusable(#[from] CredentialsError),
    /// The certificate request could not be created.
    #[error(transparent)]
    Request(#[from] AuthorityError),
}

impl RenewError {
    /// Returns true if the error is transient, so that a later retry may succeed without
    /// intervention.
    pub fn may_pass(&self) -> bool {
        match self {
            Self::Connect(error) => error.may_pass(),
            Self::Call(_) | Self::Refused(Refusal::NoLeader) => true,
            Self::Refused(_) | Self::Answer(_) | Self::Unusable(_) | Self::Request(_) => false,
        }
    }
}

impl From<DecodeError> for RenewError {
    fn from(error: DecodeError) -> Self {
        Self::Answer(error.to_string())
    }
}

impl Renewal {
    /// Renews these credentials, which are in the files of `dir`, at these monitors (`host:port`).
    pub fn new(credentials: Credentials, dir: PathBuf, monitors: Vec<String>) -> Self {
        Self { credentials, dir, monitors }
    }

    /// Renews the certificate now if it is due. While the certificate is still valid, a failure is
    /// only logged.
    pub async fn at_start(&self) -> Result<(), RenewError> {
        match self.if_due().await {
            Err(error) if self.is_valid() => {
                log::warn!("this process's certificate is not renewed yet: {error}");
                Ok(())
            }
            done => done,
        }
    }

    /// Like [`Self::at_start`], but keeps trying for `timeout` if the certificate is not valid.
    pub async fn within(&self, timeout: Duration) -> Result<(), RenewError> {
        let deadline = Instant::now() + timeout;
        loop {
            match self.at_start().await {
                Err(error) if error.may_pass() && Instant::now() < deadline => {}
                done => return done,
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Renews the certificate, if it is not valid, and keeps trying until that succeeds.
    pub async fn until_valid(&self) {
        let mut is_complaining = false;
        while let Err(error) = self.at_start().await {
            if !is_complaining {
                log::error!(
                    "this process's certificate is out of date, waiting for a new one: {error}"
                );
                is_complaining = true;
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    /// Renews the certificate whenever it is due, and never returns. `monitors` provides the
    /// current addresses, because all monitors may move within a month.
    pub async fn keep(mut self, monitors: impl Fn() -> Vec<String>) {
        let mut warned: Option<Instant> = None;
        loop {
            let failed_lately = warned.is_some_and(|at| at.elapsed() < RETRY_DELAY);
            if self.is_due() && !(failed_lately && self.is_valid()) {
                self.monitors = monitors();
                match self.if_due().await {
                    Ok(()) => warned = None,
                    Err(_) if failed_lately => {}
                    Err(error) => {
                        log::warn!("this process's certificate is not renewed yet: {error}");
                        warned = Some(Instant::now());
                    }
                }
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }

    fn is_due(&self) -> bool {
        self.credentials.validity().is_due(self.credentials.now())
    }

    fn is_valid(&self) -> bool {
        self.credentials.validity().contains(self.credentials.now())
    }

    async fn if_due(&self) -> Result<(), RenewError> {
        if self.is_due() {
            self.take_over();
        }
        if !self.is_due() {
            return Ok(());
        }
        let certificate = self.ask_any().await?;
        self.credentials.replace(&certificate)?;
        log::info!("the certificate of {} was renewed", self.credentials.identity());
        self.save(&certificate);
        Ok(())
    }

    /// Loads a certificate that another process on this machine has renewed in the same directory.
    fn take_over(&self) {
        let Ok(found) = credentials::read_certificate(&self.dir) else { return };
        // If the file is not a certificate for our key, ignore it and ask the monitors.
        if let Err(error) = self.credentials.replace(&found) {
            log::debug!("what lies in {} is not taken over: {error}", self.dir.display());
        }
    }

    fn save(&self, certificate: &str) {
        if let Err(error) = credentials::save_certificate(&self.dir, certificate) {
            let level = match error.kind() {
                io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
                    log::Level::Debug
                }
                _ => log::Level::Warn,
            };
            log::log!(level, "the new certificate is in memory only: {error}");
        }
    }

    async fn ask_any(&self) -> Result<String, RenewError> {
        let mut failure = RenewError::Answer("no monitor is configured".to_owned());
        // After a recovery, none of the configured monitors may be left.
        let recovered = self.credentials.recovery().map(|signed| signed.notice.monitor);
        for address in self.monitors.iter().chain(&recovered) {
            match self.ask(address).await {
                Ok(certificate) => return Ok(certificate),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }

    async fn ask(&self, address: &str) -> Result<String, RenewError> {
        let any = Incarnation(0);
        let (connection, _notices) =
            Connection::open(address, &self.credentials, Role::Monitor, any, ANSWER_TIMEOUT)
                .await?;
        let request = Request::RenewCertificate { request: self.credentials.request()? };
        let (answer, _) =
            connection.call(wire::encode(&request), Vec::new(), ANSWER_TIMEOUT).await?;
        match wire::decode(&answer)? {
            Response::Certificate(certificate) => Ok(certificate),
            Response::Refused(refusal) => Err(RenewError::Refused(refusal)),
            other => Err(RenewError::Answer(format!("{other:?}"))),
        }
    }
}
