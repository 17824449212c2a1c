//! Scenarios: tests that script one story in the simulated cluster.

mod client;
mod cluster;
mod monitors;
mod scale;
