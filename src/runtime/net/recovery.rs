//! Records which recovery a member follows, and compares that with other members.
//!
//! `okapifs recover` founds a new group of monitors under a new incarnation, and signs a notice
//! that says so. Handshakes fail between different incarnations, so a member that follows the
//! notice can no longer work with the old monitors. The notice is stored as `tls/recovery`, and is
//! loaded with the credentials.
//!
//! Notices spread by [`compare`]: two members show each other theirs, and each keeps the one that
//! retires the other. Only the authority's signature matters, not who passes a notice on.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use super::rpc::{CallError, ConnectError, Connection};
use crate::system::files::{PUBLIC, remove_if_exists, update_atomic};
use okapifs_protocol::crypto::{Credentials, Role};
use okapifs_protocol::types::{Incarnation, SignedNotice};
use okapifs_protocol::wire::recovery::{Request, Response};
use okapifs_protocol::wire::{decode, encode, metadata, peers, shards};

const FILE: &str = "recovery";

/// The first byte of the file (*format*). The encoded [`SignedNotice`] follows.
const VERSION: u8 = 1;

/// Why a member gave no useful answer.
#[derive(Debug, thiserror::Error)]
pub enum AskError {
    #[error(transparent)]
    Connect(#[from] ConnectError),
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("{0}")]
    Unable(String),
    #[error("its answer does not match the request: upgrade okapifs there")]
    Unexpected,
}

/// Follows the notice in the member's directory, which another process may have just written.
pub(crate) fn reload(credentials: &Credentials) {
    let Some(path) = credentials.home().map(|home| home.join(FILE)) else { return };
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return,
        Err(error) => return log::warn!("{} cannot be read: {error}", path.display()),
    };
    match bytes.strip_prefix(&[VERSION]).map(decode) {
        Some(Ok(signed)) => credentials.follow(&signed),
        _ => log::warn!("{} is damaged: the monitors will send it again", path.display()),
    }
}

/// Follows a notice that retires the member's present group, after making it durable. Does nothing
/// with any other notice.
pub fn adopt(credentials: &Credentials, signed: &SignedNotice) -> io::Result<()> {
    let is_news =
        || signed.notice.supersedes(credentials.recovery().map(|one| one.notice).as_ref());
    if !is_news() || !credentials.trusts(signed) {
        return Ok(());
    }
    let save = |home: &Path| {
        // Another process that shares the directory may have written a newer notice.
        update_atomic(&home.join(FILE), PUBLIC, || {
            reload(credentials);
            io::Result::Ok(is_news().then(|| [&[VERSION], &encode(signed)[..]].concat()))
        })
        .map(drop)
    };
    match credentials.home().map(save) {
        // An ordinary user's command may not write there. A client stores nothing, so it is enough
        // that it follows until it exits.
        Some(Err(error)) if credentials.identity().role == Role::Client => {
            log::debug!("the recovery notice is in memory only: {error}");
        }
        Some(Err(error)) => return Err(error),
        Some(Ok(())) | None => {}
    }
    credentials.follow(signed);
    Ok(())
}

/// Removes the notice from a `tls` directory that gets a certificate from another authority.
pub(crate) fn forget(dir: &Path) -> io::Result<()> {
    remove_if_exists(&dir.join(FILE))
}

/// A connection to a monitor or server of any incarnation.
pub struct Contact {
    connection: Connection,
    caller: Role,
    callee: Role,
}

impl Contact {
    pub async fn open(
        credentials: &Credentials,
        callee: Role,
        address: &str,
        timeout: Duration,
    ) -> Result<Self, AskError> {
        let (connection, _notices) =
            Connection::open(address, credentials, callee, Incarnation(0), timeout).await?;
        Ok(Self { connection, caller: credentials.identity().role, callee })
    }

    pub async fn ask(&self, request: Request, timeout: Duration) -> Result<Response, AskError> {
        let call = async |header: Vec<u8>| self.connection.call(header, Vec::new(), timeout).await;
        let response = match (self.caller, self.callee) {
            (_, Role::Server) => {
                match decode(&call(encode(&shards::Request::Recovery(request))).await?.0) {
                    Ok(shards::Response::Recovery(response)) => Some(response),
                    _ => None,
                }
            }
            (Role::Monitor, _) => {
                match decode(&call(encode(&peers::Request::Recovery(request))).await?.0) {
                    Ok(peers::Response::Recovery(response)) => Some(*response),
                    _ => None,
                }
            }
            _ => match decode(&call(encode(&metadata::Request::Recovery(request))).await?.0) {
                Ok(metadata::Response::Recovery(response)) => Some(response),
                _ => None,
            },
        };
        match response.ok_or(AskError::Unexpected)? {
            Response::Unable(why) => Err(AskError::Unable(why)),
            response => Ok(response),
        }
    }
}

/// Shows a notice to the member at `address`, and returns the notice which that member has then.
pub async fn compare(
    credentials: &Credentials,
    (callee, address): (Role, &str),
    ours: Option<SignedNotice>,
    timeout: Duration,
) -> Result<Option<SignedNotice>, AskError> {
    let contact = Contact::open(credentials, callee, address, timeout).await?;
    match contact.ask(Request::Compare(ours), timeout).await? {
        Response::Notice(theirs) => Ok(theirs.filter(|theirs| credentials.trusts(theirs))),
        _ => Err(AskError::Unexpected),
    }
}
