//! Connections to the monitors and the storage servers.
//!
//! * [`link`]: the client's network interface, as two traits.
//! * [`monitors`], [`servers`]: the real implementations. Servers require [`tickets`].
//! * [`in_flight`], [`pace`], [`latency`]: detection of slow servers.
//! * [`avoided`]: the servers that get no new data.
//! * [`flow`]: the rate of a stream, which limits its queue.
//! * [`counts`]: request counters.

pub mod avoided;
pub(super) mod counts;
pub(crate) mod flow;
pub(super) mod in_flight;
pub(crate) mod latency;
pub mod link;
pub(super) mod monitors;
pub(crate) mod pace;
pub mod servers;
pub mod tickets;
