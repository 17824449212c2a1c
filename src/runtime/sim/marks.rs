//! The marks that [`sometimes!`](crate::env::sometimes) puts on paths in the code.
//!
//! A plan can have a fault strike at the moment when a process reaches a mark. A long search fails
//! if it never reaches one of them, because the simulator then no longer tests that path.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// Begins each line of a run's output that names a mark which it has reached.
pub(crate) const REACHED: &str = "REACHED ";
pub(crate) const LEADS: &str = "a monitor begins to lead";
pub(crate) const UNFLUSHED: &str = "an entry is sent before its flush";
pub(crate) const LEASE_EXPIRED: &str = "a proposal waits for a majority";
/// The marks before the two log entries that change the voters.
pub(crate) const VOTERS_CHANGE: [&str; 2] =
    ["the voters begin to change", "a joint membership is applied"];

pub(crate) const MOVES_DOWN: &str = "shards move down";
pub(crate) const REBUILT: &str = "a shard is rebuilt";
/// Saved plans contain this text, so it still says "recover" for a reconnect.
pub(crate) const RECONNECTS: &str = "a mount begins to recover";
pub(crate) const OLD_REPLIES: &str = "old replies are requested";
pub(crate) const BORROWS_LOCKS: &str = "a mount borrows its locks";
pub(crate) const KEEPS_LOCKS: &str = "a mount keeps its locks";
pub(crate) const LOSES_LOCKS: &str = "a mount loses its locks";
pub(crate) const DATA_REPLAYED: &str = "data is replayed";
pub(crate) const DATA_PARKED: &str = "data is parked";
pub(crate) const NAME_LOST: &str = "a name is lost";
pub(crate) const BUFFERED: &str = "a write is buffered";
pub(crate) const PLACED: &str = "a stripe is placed";
pub(crate) const SENT: &str = "a change is sent";
pub(crate) const CHAINED: &str = "a chain is sent";

/// The marks at which a mount has changes that the monitors have not stored yet.
pub(crate) const UNSAVED: &[&str] =
    &[BUFFERED, PLACED, "a rename is deferred", "deferred operations are sent", CHAINED, SENT];

/// The marks at which a mount requests, uses and returns a lock delegation.
pub(crate) const LOCK_DELEGATION: &[&str] = &[
    "a lock delegation is requested",
    "a lock is decided locally",
    "a lock delegation is returned",
];

/// The marks that only a burst of chmod calls reaches.
pub(crate) const CHMOD_BURST: &[&str] = &["a burst defers attributes"];

pub(crate) const ASKS_FOR_SPACE: &str = "a client asks whether space is being freed";
pub(crate) const GIVES_WAY: &str = "history gives way";
/// The marks that only a shortage of space reaches.
const SHORTAGE: &[&str] = &[ASKS_FOR_SPACE, GIVES_WAY];

/// No fault waits for this mark, which only shows that a check runs.
pub(crate) const AUDITED: &str = "a journal is audited";

/// All other marks.
pub(crate) const MARKS: &[&str] = &[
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
    "a rename follows a commit",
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
];

#[derive(Default)]
pub(crate) struct Marks(Mutex<BTreeMap<&'static str, Mark>>);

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

pub(crate) fn all() -> impl Iterator<Item = &'static str> {
    [UNSAVED, LOCK_DELEGATION, CHMOD_BURST, SHORTAGE, MARKS]
        .into_iter()
        .flatten()
        .copied()
        .chain([AUDITED])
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
    pub(crate) async fn next(&self, name: &str) -> String {
        let (waiter, reached) = oneshot::channel();
        self.0.lock().entry(listed(name)).or_default().waiting.push(waiter);
        reached.await.expect("the world keeps the sender")
    }

    pub(crate) fn count(&self, name: &str, machine: &str) -> u64 {
        self.0.lock().get(name).and_then(|mark| mark.counts.get(machine).copied()).unwrap_or(0)
    }

    pub(crate) fn time(&self, name: &str, machine: &str) -> Option<Instant> {
        self.0.lock().get(name)?.times.get(machine).copied()
    }

    pub(crate) fn last(&self, name: &str) -> Option<String> {
        self.0.lock().get(name)?.last.clone()
    }

    #[allow(clippy::print_stdout, reason = "a run reports to the process that started it")]
    pub(crate) fn print(&self) {
        all().filter(|name| self.last(name).is_some()).for_each(|name| println!("{REACHED}{name}"));
    }
}
