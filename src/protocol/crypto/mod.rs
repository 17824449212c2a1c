//! Authentication and encryption: certificates, TLS configuration, tickets and volume keys.
//!
//! Each cluster has its own certificate authority, which is created with the cluster. It issues
//! every process a certificate that states the process's cluster, role and name. These are encoded
//! as DNS names (see [`Identity`]), so the standard server name check in the TLS handshake also
//! verifies the role. A storage server's certificate can never pass for a monitor's, and a
//! certificate from another cluster is never accepted.
//!
//! # The life of a certificate
//!
//! An administrator creates a [`Token`] and pastes it on a new machine. The machine generates its
//! own key ([`NewKey`]), authenticates the monitors by the fingerprint in the token ([`Invited`]),
//! and receives a certificate that is valid for 30 days ([`Authority::sign`]). Halfway through that
//! period it requests a new certificate for the same key ([`Credentials::request`],
//! [`Credentials::replace`]). The process keeps running and presents the new certificate on new
//! connections. A machine that was switched off for longer has an expired certificate, which it can
//! use to get a new one and for nothing else ([`Peer`]).
//!
//! [`Authority`] issues certificates. [`Credentials`] holds one process's certificate, key and TLS
//! configurations. [`seal`] encrypts the authority's own key. They all work on PEM text and take
//! the time as an argument; other modules decide where the files are stored. Permissions on storage
//! servers change too often to be put in certificates, so `ticket` signs them separately.
//! [`volume`] encrypts the contents of encrypted volumes.

mod authority;
mod ciphers;
mod credentials;
mod identity;
mod invited;
mod notice;
pub mod random;
mod request;
pub mod seal;
#[cfg(test)]
mod tests;
mod ticket;
mod token;
mod validity;
mod verifier;
pub mod volume;

pub use authority::{Authority, AuthorityError, Issued};
pub use ciphers::Cipher;
pub use credentials::{Credentials, CredentialsError};
pub use identity::Identity;
pub(crate) use identity::IdentityError;
pub use identity::Role;
pub use invited::Invited;
pub use request::{NewKey, Request};
pub use token::Token;
pub use verifier::{Certified, Peer};
