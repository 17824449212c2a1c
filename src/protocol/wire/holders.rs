//! The files and snapshots that keep stripes alive, which `okapifs check` lists for lost data.

use std::collections::BTreeSet;

use bincode::{Decode, Encode};

use crate::types::{Ino, StripeId, VolumeId};

/// The most stripes in one request.
pub const STRIPES_MAX: usize = 1024;
/// The most references in one response.
pub const REFERENCES_MAX: usize = 8192;

/// Where a search continues: a file, and the number of a window in it.
pub type Cursor = (Ino, u64);

/// A window of a file, and a stripe in which its present content or a snapshot of it has data.
pub type Reference = (Cursor, StripeId);

/// Everything that must be removed before some stripes are deleted.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Holders {
    /// The files whose present content is in the stripes, including removed files that are open.
    pub files: BTreeSet<Ino>,
    /// The snapshots that show data in the stripes, by volume and name.
    pub snapshots: BTreeSet<(VolumeId, String)>,
}
