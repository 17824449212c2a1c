//! Tests of parts of the client. The whole client is tested in the simulator's scenarios.

mod content;
mod links;
