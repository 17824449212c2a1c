//! Tests of the client: a file's content against a model, and the whole client against a fake
//! cluster.

mod attrs;
mod commits;
mod content;
mod encrypted;
mod fakes;
mod janitor;
mod links;
mod locks;
mod reading;
mod recovery;
mod tickets;
mod whole;
