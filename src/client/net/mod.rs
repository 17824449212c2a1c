//! Connections to the monitors and the storage servers.
//!
//! * [`link`]: the client's network interface, as two traits.
//! * [`monitors`], [`servers`]: the real implementations. Servers require [`tickets`].
//! * [`in_flight`], [`avoided`]: detection of slow servers, and the servers that get no new data.
//! * [`counts`]: request counters.

pub mod avoided;
pub(super) mod counts;
pub(super) mod in_flight;
pub mod link;
pub(super) mod monitors;
pub mod servers;
pub mod tickets;
