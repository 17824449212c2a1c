//! The reasons for a failed or incomplete run that the monitors store.
//!
//! Every client can read them, and they lie unencrypted on the monitors' disks. So they are fixed
//! sentences, and only the command's own output names files.

use std::fmt::{self, Display};

use crate::survey::SnapshotGone;
use okapifs_protocol::wire::admin::counted;

#[derive(Clone, Copy, Debug)]
pub(super) enum Trouble {
    Missing,
    Disk,
    Exposed,
    Full,
    Source,
    SnapshotGone,
    Unsaved,
    OtherSource,
    Paths(u64),
    Other,
}

/// An error with a private message for the user, and a public reason.
#[derive(Debug, thiserror::Error)]
#[error("{message}")]
pub(super) struct Troubled {
    trouble: Trouble,
    message: String,
}

impl Trouble {
    pub(super) fn with(self, message: impl Into<String>) -> Troubled {
        Troubled { trouble: self, message: message.into() }
    }

    pub(super) fn of(error: &anyhow::Error) -> Self {
        if error.is::<SnapshotGone>() {
            return Self::SnapshotGone;
        }
        error.downcast_ref().map_or(Self::Other, |it: &Troubled| it.trouble)
    }
}

impl Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let problem = match self {
            Self::Missing => return f.write_str("the mirror is not there: mount the disk"),
            Self::Full => return f.write_str("the destination is full: free some space on it"),
            Self::Disk => "the destination cannot be written",
            Self::Exposed => "all users could read the destination",
            Self::Source => "the source cannot be read",
            Self::SnapshotGone => "its snapshot was deleted, probably for lack of space",
            Self::Unsaved => "the copy lacks writes that a mount could not save",
            Self::OtherSource => "the destination does not continue this source",
            Self::Paths(count) => &format!("{} could not be copied", counted(*count, "path")),
            Self::Other => "the run has ended with an error",
        };
        write!(f, "{problem}: see the command's output or logs/mirror.log on that machine")
    }
}
