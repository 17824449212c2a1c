//! Connections between OkapiFS processes. Start reading at [`rpc`].
//!
//! | module | job |
//! |---|---|
//! | [`rpc`] | calls over TLS, between any two processes |
//! | [`monitors`] | follows the leader of the monitors |
//! | [`credentials`], [`renewal`] | load a process's certificate, and keep it valid |
//! | [`recovery`] | keeps the members of a recovered cluster away from its old monitors |

pub mod credentials;
pub mod monitors;
pub mod recovery;
pub mod renewal;
pub mod rpc;

pub use credentials::LoadError;
pub use credentials::load_credentials;
