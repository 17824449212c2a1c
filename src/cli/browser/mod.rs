//! What the pages for a browser get from the command line: answers about the cluster (`host`), and links for people (`links`).

pub(crate) mod host;
pub(crate) mod links;
