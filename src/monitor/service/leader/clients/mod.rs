//! What clients ask.

mod hold;
mod locks;
mod mutate;
mod order;
mod query;
mod recall;
mod sessions;
