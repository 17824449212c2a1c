//! The change feed behind `okapifs watch`.
//!
//! The leader records changes in memory while any client asks for them, and keeps no state for each
//! watcher. The command polls through its mount, which decrypts the names. It reads an extended
//! attribute of the watched directory, whose name is [`ATTRIBUTE`] followed by an encoded
//! `Option<Cursor>` in hex, and whose value is a [`Polled`].

use bincode::{Decode, Encode};

use super::path::Component;
use crate::types::{ClusterId, Ino, SessionId, Timestamp};

/// The kernel restricts the namespace `trusted` to root.
pub const ATTRIBUTE: &str = "trusted.okapifs.feed.";
/// No file has this attribute. Its removal succeeds anyway, so the kernel raises IN_ATTRIB.
pub const TOUCH_ATTRIBUTE: &str = "trusted.okapifs.touch";

/// The position of the next change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Cursor {
    /// Chosen at random whenever a leader begins to record.
    pub recording: u128,
    pub position: u64,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Page {
    pub changes: Vec<Change>,
    /// Some changes since the cursor are missing.
    pub has_gap: bool,
    /// More changes are waiting.
    pub is_full: bool,
    pub next: Cursor,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Change {
    /// When the monitors applied it.
    pub time: Timestamp,
    pub session: SessionId,
    /// A client that is restricted to a subtree does not get this.
    pub machine: Option<String>,
    pub kind: Kind,
    pub ino: Ino,
    /// The path at the time of the change. In a page it begins in the watched directory.
    pub path: Vec<Component>,
    /// The inode that had this path before.
    pub replaced: Option<Ino>,
    /// A directory has moved to this path, with all that it contains.
    pub is_moved_directory: bool,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Kind {
    Created,
    Removed,
    Renamed { from: Vec<Component> },
    Written,
    AttributesSet,
}

/// A page as a mount passes it on.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Polled {
    /// The directory that was asked.
    pub dir: (ClusterId, Ino),
    /// The mount's own session.
    pub session: SessionId,
    /// Its removed and replaced inodes have the numbers that the kernel knows.
    pub page: Page,
}
