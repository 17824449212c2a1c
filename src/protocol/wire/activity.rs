//! The messages behind `okapifs who` and `okapifs top --all`.
//!
//! ```text
//!   command                  leader                         each mount
//!      │ Request::Who ──────▶ │ Notice::Inquiry ───────────▶ │
//!      │ ◀── within a second  │ ◀─────────── Report::Usage   │
//!      │                      │                              │
//!      │ Request::Top ──────▶ │ Notice::Count ─────────────▶ │ counts for five seconds
//!      │ ◀── the last reports │ ◀─────────── Report::Load    │ each second
//! ```
//!
//! None of them takes or recalls a lease, or writes to the log. Reports carry no file names,
//! because those may be encrypted.

use std::collections::BTreeMap;
use std::ops::AddAssign;

use bincode::{Decode, Encode};

use super::path::Component;
use crate::types::{Ino, LockMode, LockOwner, LockRange, SessionId, VolumeId};

/// The largest encoded [`Report`].
pub const REPORT_BYTES_MAX: usize = 4 << 10;
/// This many bytes weigh as much as one call.
const BYTES_PER_CALL: u64 = 64 << 10;

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Request {
    /// Look up a stored name, or the inode itself if the name is empty. A directory
    /// also has the name `.`. Answered by [`Response::Entry`].
    Lookup { dir: Ino, name: Vec<u8> },
    /// Answered by [`Response::Who`].
    Who(Scope),
    /// Answered by [`Response::Top`].
    Top(Grouping),
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Response {
    Entry(Option<Entry>),
    Who(Box<WhoPage>),
    /// The rows with the highest load, in descending order.
    Top(Vec<LoadRow>, Locations),
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Entry {
    pub ino: Ino,
    /// Its volume, if that encrypts names.
    pub key: Option<VolumeId>,
    /// Empty unless it is a symbolic link.
    pub target: Vec<u8>,
}

/// The inodes that `who` asks about.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Scope {
    /// A file and its directory, in which a lookup of the file waits.
    File { ino: Ino, dir: Ino },
    /// The first page of all inodes.
    All,
    /// A further page, for which no mount is asked.
    From(Ino),
}

impl Scope {
    pub fn includes(self, other: Ino) -> bool {
        match self {
            Self::File { ino, dir } => other == ino || other == dir,
            Self::All => true,
            Self::From(first) => other >= first,
        }
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct WhoPage {
    /// The locks, grants and delegations that the monitors have stored.
    pub stored: Vec<(SessionId, Use)>,
    /// All mounts. Only the first page has them.
    pub mounts: BTreeMap<SessionId, Mount>,
    pub locations: Locations,
    /// Where the next page begins.
    pub next: Option<Ino>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Mount {
    /// The name in its client's certificate.
    pub machine: String,
    /// The time until its session ends, unless it is renewed.
    pub seconds_left: u64,
    /// `None` if the mount is silent.
    pub usage: Option<Usage>,
}

pub type Locations = BTreeMap<Ino, Location>;

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Location {
    pub volume: VolumeId,
    /// From the root. `None` if the inode has no name, or the reply has no space for it.
    pub path: Option<Vec<Component>>,
}

/// The leader's question to one mount.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Inquiry {
    pub id: u64,
    pub scope: Scope,
    /// The processes behind the mount's stored locks. A mount forgets them when it is upgraded.
    pub pids: BTreeMap<LockOwner, u32>,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Report {
    Usage { inquiry: u64, usage: Usage },
    Load(LoadReport),
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Usage {
    pub uses: Vec<Use>,
    /// The number of rows that did not fit.
    pub omitted: u64,
}

/// One row of `who`.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Use {
    pub ino: Ino,
    pub process: Option<Process>,
    pub kind: UseKind,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum UseKind {
    /// `count` locks within the range. The mode is the strongest of them.
    Lock {
        mode: LockMode,
        range: LockRange,
        count: u32,
    },
    Wait {
        call: Call,
        seconds: u64,
    },
    Open {
        writes: bool,
    },
    /// The exclusive grant of a file.
    Grant,
    /// The delegation of a directory.
    Delegation,
    LockDelegation,
}

/// The kind of a waiting call.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Call {
    Lookup,
    List,
    Open,
    Read,
    Write,
    Sync,
    Change,
    /// `None` tests or releases a lock.
    Lock(Option<LockMode>),
}

/// A process, with the IDs that it has on its mount's host.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct Process {
    pub pid: u32,
    pub state: ProcessState,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub enum ProcessState {
    Running {
        name: String,
        uid: u32,
    },
    Ended,
    /// Its mount has not described it.
    Unknown,
}

/// Bytes and calls. In messages they are rates per second.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct Load {
    pub read_bytes: u64,
    pub written_bytes: u64,
    /// Reads and writes.
    pub transfers: u64,
    pub syncs: u64,
    pub other_calls: u64,
}

impl Load {
    /// Returns the rank of this load. Waiting time would rank the victims of a busy program first.
    pub fn weight(self) -> u64 {
        let calls = [self.transfers, self.syncs, self.other_calls];
        let bytes = self.read_bytes.saturating_add(self.written_bytes);
        calls.into_iter().fold(bytes / BYTES_PER_CALL, u64::saturating_add)
    }

    /// Converts the counts of this many milliseconds into rates.
    pub fn per_second(self, millis: u64) -> Self {
        self.zip(self, |count, _| (count * 1000 + millis / 2) / millis.max(1))
    }

    fn zip(self, other: Self, combine: impl Fn(u64, u64) -> u64) -> Self {
        Self {
            read_bytes: combine(self.read_bytes, other.read_bytes),
            written_bytes: combine(self.written_bytes, other.written_bytes),
            transfers: combine(self.transfers, other.transfers),
            syncs: combine(self.syncs, other.syncs),
            other_calls: combine(self.other_calls, other.other_calls),
        }
    }
}

impl AddAssign for Load {
    fn add_assign(&mut self, more: Self) {
        *self = self.zip(more, u64::saturating_add);
    }
}

/// The largest rows of a mount's two tables, and the sums of their other rows.
#[derive(Clone, PartialEq, Eq, Debug, Default, Encode, Decode)]
pub struct LoadReport {
    pub programs: Vec<ProgramLoad>,
    pub other_programs: Load,
    pub files: Vec<(Ino, Load)>,
    pub other_files: Load,
}

#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct ProgramLoad {
    pub program: Program,
    pub last_file: Ino,
    pub load: Load,
}

/// The processes with one name and one user.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub struct Program {
    /// `None` for processes that have ended or are unknown.
    pub name: Option<String>,
    pub uid: Option<u32>,
    /// The busiest of the processes.
    pub pid: Option<u32>,
    pub processes: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, Encode, Decode)]
pub enum Grouping {
    Program,
    User,
    Machine,
    File,
}

/// One row of `top`.
#[derive(Clone, PartialEq, Eq, Debug, Encode, Decode)]
pub struct LoadRow {
    pub source: Source,
    /// The row's own file, or the last file of its busiest program.
    pub file: Option<Ino>,
    pub load: Load,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Encode, Decode)]
pub enum Source {
    Program {
        machine: String,
        program: Program,
    },
    User(Option<u32>),
    Machine(String),
    File(Ino),
    Janitor,
    /// Rebuilding, draining and rebalancing.
    ShardMoves,
    /// The sum of the rows that are too small to be shown.
    Other,
}
