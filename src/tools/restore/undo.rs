//! Makes sure that a snapshot has the present state before a restore destroys it.
//!
//! An administrator gets a named snapshot, which stays until it is deleted. Other users cannot make
//! snapshots, but the history makes one before any change that follows ten seconds without one.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::time::{Duration, Instant, UNIX_EPOCH};

use serde_json::json;

use super::job::Job;
use super::snapshots::{Snapshot, VOLUME, snapshots_of};
use super::{Error, Progress, Watcher};
use okapifs_protocol::types::Ino;
use okapifs_runtime::clock::{Clock, SystemClock, local};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::beneath::Dir;

/// The history makes a snapshot before a change if the latest one is this old, rounded up.
const SNAPSHOT_EVERY: Duration = Duration::from_secs(11);

/// Creates a named snapshot of the volume whose directory has this inode number, or returns why it
/// cannot.
pub(crate) type TakeSnapshot<'a> = &'a dyn Fn(Ino, &str) -> Result<(), String>;

/// Records how to undo the rollbacks of one command.
pub struct Undo {
    name: String,
    /// The volumes whose present state is already secured, by device and volume number.
    volumes: BTreeSet<(u64, u64)>,
    has_snapshot: bool,
    /// A time just before the first change, in seconds since 1970, if some volume has to rely on
    /// its history.
    history_at: Option<i64>,
}

impl Default for Undo {
    fn default() -> Self {
        let now = jiff::ZonedDateTime::now().strftime("%Y%m%d-%H%M%S").to_string();
        let name = format!("before-rollback-{now}-{:04x}", SystemRandom.u128() as u16);
        Self { name, volumes: BTreeSet::new(), has_snapshot: false, history_at: None }
    }
}

impl Undo {
    /// Secures the present state of every volume that a rollback covers, if it changes anything.
    pub fn secure(
        &mut self,
        job: &Job,
        take: TakeSnapshot<'_>,
        watcher: Watcher<'_>,
    ) -> Result<(), Error> {
        for (dir, is_changed) in job.volumes_to_secure() {
            let volume = dir.number("", VOLUME)?.unwrap_or_default();
            let id = (dir.metadata("")?.dev(), volume);
            if self.volumes.contains(&id) {
                continue;
            }
            match take(Ino(volume), &self.name) {
                Ok(()) => self.has_snapshot = true,
                Err(_) if !is_changed => continue,
                Err(why) if !wait_for_history(dir, watcher)? => {
                    return Err(Error::NoUndo { path: dir.path_of(""), why });
                }
                Err(_) => {
                    let now = || SystemClock::new().now().seconds;
                    let next_second = now() + 1;
                    watcher.wait(|| now() >= next_second)?;
                    self.history_at.get_or_insert(next_second);
                }
            }
            self.volumes.insert(id);
        }
        Ok(())
    }

    /// Says how to undo the rollback, if anything was changed.
    pub fn advice(&self) -> Option<String> {
        let name = &self.name;
        let by_history = self.history_at.map(|at| {
            let at = local(UNIX_EPOCH + Duration::from_secs(at.cast_unsigned()));
            format!(
                "to undo this, roll back with --at \"{at}\" soon, before the history is thinned out"
            )
        });
        by_history.or_else(|| {
            self.has_snapshot.then(|| format!(
                "to undo this, roll back with --snapshot {name}; when you are satisfied, free its space with `okapifs snapshot delete {name} DIR`, for each volume that has it in `okapifs snapshot list`"
            ))
        })
    }

    /// Returns the undo point in the JSON format that `docs/reference/json.md` describes.
    pub fn json(&self) -> serde_json::Value {
        match (self.history_at, self.has_snapshot) {
            (Some(at), _) => json!({ "at": at }),
            (None, true) => json!({ "snapshot": self.name }),
            (None, false) => serde_json::Value::Null,
        }
    }
}

/// Waits until the next change in a directory's volume is preceded by a snapshot of the present
/// state. Returns false at once if the volume has no history.
pub(super) fn wait_for_history(dir: &Dir, watcher: Watcher<'_>) -> Result<bool, Error> {
    let snapshots = snapshots_of(dir)?;
    let days = dir.number("", "user.okapifs.history");
    // A client that is restricted to a subtree cannot read this setting.
    let has_history = days
        .ok()
        .flatten()
        .map_or_else(|| snapshots.iter().any(Snapshot::is_automatic), |days| days > 0);
    let age =
        snapshots.last().map_or(Duration::ZERO, |latest| latest.made.elapsed().unwrap_or_default());
    if has_history && age < SNAPSHOT_EVERY {
        (watcher.progress)(Progress::Waiting);
        let until = Instant::now() + (SNAPSHOT_EVERY - age);
        watcher.wait(|| Instant::now() >= until)?;
    }
    Ok(has_history)
}
