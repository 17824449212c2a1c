//! Founds a new group of monitors on the newest state that has survived the old one.
//!
//! ```text
//! census ──▶ plan ──▶ the operator confirms ──▶ retire ──▶ census and plan again ──▶ found
//! ```
//!
//! [`census`] collects the states of all monitors and servers that can be reached, and [`plan`]
//! chooses one of them. [`retire`] shows the signed notice to those members, after which they no
//! longer work with the old monitors. Their states cannot change from then on, so they are asked
//! again, and [`found()`] builds the new monitor's directory from the newest.
//!
//! Nothing that was found is changed or deleted, so an attempt can be interrupted at any point. The
//! next attempt signs a new notice that also retires the unfinished one.

mod census;
mod found;
mod plan;
#[cfg(test)]
mod tests;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use self::census::{Census, Place, authority_of, retire};
pub use self::found::{Founder, found};
pub use self::plan::{Plan, SilentMachine};
use okapifs_monitor::raft::RaftError;
use okapifs_monitor::store::{Store, StoreError};
use okapifs_protocol::crypto::{Authority, AuthorityError, Credentials, CredentialsError, Role};
use okapifs_protocol::types::{SignedNotice, Timestamp};
use okapifs_protocol::wire::admin::listed;
use okapifs_protocol::wire::recovery::OPERATOR;
use okapifs_runtime::net::recovery::AskError;
use okapifs_runtime::system::lock::LockError;

/// Opens the store of the monitor in that directory.
pub type OpenStore = Arc<dyn Fn(&Path) -> Result<Arc<dyn Store>, StoreError> + Send + Sync>;

/// A monitor or server whose directory is on this machine.
#[derive(Clone, Debug)]
pub struct Local {
    pub name: String,
    pub home: PathBuf,
    pub address: String,
}

/// The machine on which the recovery runs.
pub struct Site {
    pub authority: Authority,
    /// From [`operator`].
    pub credentials: Credentials,
    pub monitors: Vec<Local>,
    pub servers: Vec<Local>,
    /// The possible addresses of other members. Each state that is found adds more addresses.
    pub addresses: Vec<(Role, String)>,
    /// The notices of earlier attempts and recoveries that are recorded on this machine.
    pub notices: Vec<SignedNotice>,
    pub open_store: OpenStore,
}

/// Issues the certificate with which a recovery reads the states of other members.
pub fn operator(authority: &Authority, now: Timestamp) -> Result<Credentials, RecoverError> {
    let issued = authority.issue(Role::Monitor, OPERATOR, now)?;
    let credentials =
        Credentials::from_pem(authority.cert_pem(), &issued.cert_pem, &issued.key_pem)?;
    credentials.accept_outdated_members()?;
    Ok(credentials)
}

#[derive(Debug, thiserror::Error)]
pub enum RecoverError {
    #[error(
        "the cluster needs no recovery, because a majority of its monitors is intact ({}): start them, and use `okapifs monitor replace` for those that are lost",
        listed(.0)
    )]
    HasMajority(Vec<String>),
    #[error(
        "no monitor and no metadata backup was found. Only three servers keep a backup: start the other machines, give their disks with --disk, or run this command on one of them. If none has a backup, `okapifs rescue --metadata none` copies out the contents of the files"
    )]
    NoState,
    #[error(
        "the states that were found come from a release that did not store what a recovery needs: copy the files out with `okapifs rescue`"
    )]
    TooOld,
    #[error(
        "the states of {} come from different pasts of the cluster, and none contains the others: choose one with --from NAME",
        listed(.0)
    )]
    Forked(Vec<String>),
    #[error("there is no state {name}: use --from with one of {}", .known.join(", "))]
    UnknownState { name: String, known: Vec<String> },
    #[error(
        "{name} has survived with the newest state: run `okapifs recover` on its machine, {host}"
    )]
    NewerElsewhere { name: String, host: String },
    #[error("the cluster has changed during the recovery: run the command again")]
    Changed,
    #[error(
        "the cluster was recovered too often, and has no numbers left: copy the files out with `okapifs rescue`"
    )]
    NoIncarnation,
    #[error("the backup on {name} cannot be read: {error}; run the command again")]
    Backup { name: String, error: AskError },
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
    #[error(transparent)]
    Lock(#[from] LockError),
    #[error(transparent)]
    Raft(#[from] RaftError),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error(transparent)]
    System(#[from] io::Error),
}
