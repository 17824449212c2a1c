//! The marks that [`sometimes!`](crate::sometimes) puts on paths in the code.
//!
//! A plan can have a fault strike at the moment when a process reaches a mark. A long search fails
//! if it never reaches one of them, because the simulator then no longer tests that path.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Begins each line of a run's output that names a mark which it has reached.
pub const REACHED: &str = "REACHED ";
pub const LEADS: &str = "a monitor begins to lead";
pub const UNFLUSHED: &str = "an entry is sent before its flush";
pub const LEASE_EXPIRED: &str = "a proposal waits for a majority";
/// The marks before the two log entries that change the voters.
pub const VOTERS_CHANGE: [&str; 2] =
    ["the voters begin to change", "a joint membership is applied"];

pub const MOVES_DOWN: &str = "shards move down";
pub const REBUILT: &str = "a shard is rebuilt";
/// Saved plans contain this text, so it still says "recover" for a reconnect.
pub const RECONNECTS: &str = "a mount begins to recover";
pub const OLD_REPLIES: &str = "old replies are requested";
pub const BORROWS_LOCKS: &str = "a mount borrows its locks";
pub const KEEPS_LOCKS: &str = "a mount keeps its locks";
pub const LOSES_LOCKS: &str = "a mount loses its locks";
pub const DATA_REPLAYED: &str = "data is replayed";
pub const DATA_PARKED: &str = "data is parked";
pub const NAME_LOST: &str = "a name is lost";
pub const BUFFERED: &str = "a write is buffered";
pub const PLACED: &str = "a stripe is placed";
pub const SENT: &str = "a change is sent";
pub const CHAINED: &str = "a chain is sent";

/// The marks at which a mount has changes that the monitors have not stored yet.
pub const UNSAVED: &[&str] =
    &[BUFFERED, PLACED, "a rename is deferred", "deferred operations are sent", CHAINED, SENT];

/// The marks at which a mount requests, uses and returns a lock delegation.
pub const LOCK_DELEGATION: &[&str] = &[
    "a lock delegation is requested",
    "a lock is decided locally",
    "a lock delegation is returned",
];

/// The marks that only the pages of shared mappings reach.
pub const MERGE: &[&str] = &["a page becomes a patch", "a patch is merged"];

/// The steps of a derive. The mount reaches the first and the last, and the parity server the second.
pub const DERIVE: [&str; 3] =
    ["a derive is sent", "a server fetches data shards", "a shard is derived"];

/// The marks that only a burst of chmod calls reaches.
pub const CHMOD_BURST: &[&str] = &["a burst defers attributes"];

/// The marks that only the quotas of users and groups reach.
pub const OWNER_QUOTA: &[&str] = &[
    "the files of a volume's owners are counted",
    "a mount saves the files of an owner near the quota",
];

pub const ASKS_FOR_SPACE: &str = "a client asks whether space is being freed";
pub const GIVES_WAY: &str = "history gives way";
/// The marks that only a shortage of space reaches.
const SHORTAGE: &[&str] = &[ASKS_FOR_SPACE, GIVES_WAY];

/// No fault waits for this mark, which only shows that a check runs.
pub const AUDITED: &str = "a journal is audited";
/// No fault waits for this mark, which explains the failure of a sync.
pub const PAGE_PARKED: &str = "a page is parked";

/// All other marks.
pub const MARKS: &[&str] = &[
    "a write waits for the backlog",
    "a write meets a ctime in the future",
    LEADS,
    UNFLUSHED,
    LEASE_EXPIRED,
    VOTERS_CHANGE[0],
    VOTERS_CHANGE[1],
    "another monitor has pinged a server",
    "a mount is frozen",
    "a mount restarts",
    "a mutation is cancelled",
    "a resent request finds a receipt",
    "a mount takes over a session",
    "a torn log entry is dropped",
    "a monitor receives the whole state",
    "a call is forwarded",
    "a session is detached",
    "a detached session attaches",
    "a session is evicted",
    "a hold is recalled",
    "a mount is fenced or revoked",
    RECONNECTS,
    OLD_REPLIES,
    BORROWS_LOCKS,
    KEEPS_LOCKS,
    LOSES_LOCKS,
    DATA_REPLAYED,
    DATA_PARKED,
    "the cluster refuses replayed data",
    "a name is replayed",
    NAME_LOST,
    "a change is refused after a loss",
    "a commit is refused",
    "a rename waits for a later commit",
    "attributes are set while a command is in flight",
    "a chown meets a file with privileges",
    "a link is not tried",
    "a lock delegation is recalled",
    "a commit overtakes an earlier stripe",
    "a large put waits for small ones",
    "a snapshot is opened",
    "an extent map is evicted",
    "a spare server takes a shard",
    "a glimpse leaves the grant",
    "a server is full",
    MOVES_DOWN,
    "a fast stripe falls back to the main servers",
    REBUILT,
    "a torn shard is dropped",
    "a server registers while it scans",
    "a scanning server opens a shard by name",
    "cached heads are loaded",
    "a cache of heads is unusable",
    "a scan reads heads",
    "a listing waits for its turn",
    "the janitor rewrites data",
    "a page is taken without the cluster",
];

#[derive(Default)]
pub struct Marks(Mutex<BTreeMap<&'static str, Mark>>);

#[derive(Default)]
struct Mark {
    /// The machine that reached the mark most recently.
    last: Option<String>,
    /// How often each machine has reached the mark.
    counts: BTreeMap<String, u64>,
    /// When each machine last reached the mark.
    times: BTreeMap<String, Instant>,
    waiting: Vec<oneshot::Sender<String>>,
}

pub fn all() -> impl Iterator<Item = &'static str> {
    [UNSAVED, LOCK_DELEGATION, CHMOD_BURST, MERGE, OWNER_QUOTA, SHORTAGE, &DERIVE, MARKS]
        .into_iter()
        .flatten()
        .copied()
        .chain([AUDITED, PAGE_PARKED])
}

fn listed(name: &str) -> &'static str {
    all().find(|mark| *mark == name).expect("add every mark to MARKS")
}

impl Marks {
    pub(super) fn reach(&self, name: &str, machine: &str, count: u64) {
        let mut marks = self.0.lock();
        let mark = marks.entry(listed(name)).or_default();
        mark.last = Some(machine.to_owned());
        *mark.counts.entry(machine.to_owned()).or_default() += count;
        mark.times.insert(machine.to_owned(), Instant::now());
        // A fault may have stopped waiting.
        mark.waiting.drain(..).for_each(|waiter| drop(waiter.send(machine.to_owned())));
    }

    /// Waits until a process reaches the mark, and returns the name of its machine.
    pub async fn next(&self, name: &str) -> String {
        let (waiter, reached) = oneshot::channel();
        self.0.lock().entry(listed(name)).or_default().waiting.push(waiter);
        reached.await.expect("the world keeps the sender")
    }

    pub fn count(&self, name: &str, machine: &str) -> u64 {
        self.0.lock().get(name).and_then(|mark| mark.counts.get(machine).copied()).unwrap_or(0)
    }

    pub fn time(&self, name: &str, machine: &str) -> Option<Instant> {
        self.0.lock().get(name)?.times.get(machine).copied()
    }

    pub fn last(&self, name: &str) -> Option<String> {
        self.0.lock().get(name)?.last.clone()
    }

    #[allow(clippy::print_stdout, reason = "a run reports to the process that started it")]
    pub fn print(&self) {
        all().filter(|name| self.last(name).is_some()).for_each(|name| println!("{REACHED}{name}"));
    }
}
