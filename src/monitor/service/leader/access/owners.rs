//! Checks that a caller owns the session or server that it names.
//!
//! Session IDs are not secret. Without this check, a client with a valid certificate for another
//! mount could guess the ID of mount A's session, attach to it and act as A. So a caller's identity
//! is established in one place only, when the connection is opened. The certificate states the
//! cluster, the role and the name ([`Identity`](okapifs_protocol::crypto::Identity)), and renewal keeps all
//! three. A forwarded call carries the identity of its original caller. Only monitors may forward
//! calls, and they are trusted.
//!
//! Everything that is created for a caller records that name as its **owner**. A call that names
//! such an object is checked against the owner:
//!
//! | named in a call | who may name it |
//! |---|---|
//! | the session to attach | its owner |
//! | the session of any other call | the connection that attached it |
//! | the evicted session whose replies are wanted | its owner, from the process that had it |
//! | the session of a dead process | its owner, on the node it was opened on |
//! | the server that sends a heartbeat or a list | its owner |
//! | the monitor that a standby node is to replace | the agent that was told to (`standby`) |
//! | a monitor, to its peers | the holder of its name (`peers`) |
//! | a stripe, to a storage server | the holder of a ticket (`tickets`) |
//!
//! The node, boot, run-lock, host and PID are reported by the caller and not verified. They only
//! distinguish the processes of one owner, and never cause another owner's session to be closed or
//! anything to be disclosed to another owner. So mounts on one node that use different certificates
//! do not close each other's sessions, and a dead mount's session then lasts until its lease
//! expires.

use std::fmt::Display;

use crate::namespace::query;
use crate::service::leader::Leadership;
use crate::service::origin::Origin;
use okapifs_protocol::types::ServerId;
use okapifs_protocol::wire::metadata::Refusal;

impl Leadership {
    /// Refuses a caller that is not the `owner`, and logs a rate-limited warning.
    pub(crate) fn check_owner(
        &self,
        caller: &Origin,
        owner: &str,
        what: impl Display,
    ) -> Result<(), Refusal> {
        let identity = caller.identity();
        if identity.name == owner {
            return Ok(());
        }
        self.refusals.warn(&format!("{identity} was refused {what}, which belongs to {owner}"));
        Err(Refusal::NotOwner)
    }

    /// Applies [`Self::check_owner`] to a server. An unknown server has no owner and passes the
    /// check: it will be told to register.
    pub(crate) fn check_server(&self, caller: &Origin, server: ServerId) -> Result<(), Refusal> {
        match query::server(&*self.store, server)? {
            Some(record) => self.check_owner(caller, &record.name, format_args!("server {server}")),
            None => Ok(()),
        }
    }
}
