//! The receiving side of a snapshot transfer.

use std::io;
use std::path::Path;
use std::sync::Arc;

use openraft::async_runtime::WatchReceiver;
use openraft::{Snapshot, SnapshotMeta};
use tokio::sync::{Mutex, watch};

use super::super::Core;
use super::super::room::Gauge;
use super::super::state;
use super::super::types;
use super::spool::SPOOL;
use super::{Spool, StateImage};
use okapifs_protocol::types::DiskRoom;
use okapifs_protocol::wire::peers::{Answer, Chunk, Spooled, StateEnd, Vote};
use okapifs_runtime::disk::{Disk, remove_if_present};
use okapifs_runtime::sometimes;
use okapifs_runtime::system::disk;
use okapifs_runtime::task;

/// Receives snapshots, one at a time.
pub(in super::super) struct Receiver {
    disk: Arc<dyn Disk>,
    gauge: Arc<Gauge>,
    current: Mutex<Option<Transfer>>,
}

/// The most recent incoming transfer.
struct Transfer {
    id: u64,
    progress: Progress,
}

enum Progress {
    /// More chunks are expected.
    Spooling(Spool),
    /// All chunks have arrived. The receiver reports the result of the installation.
    Installing(watch::Receiver<Option<Result<Vote, String>>>),
}

/// Removes the state that an earlier process was receiving in `dir`, if there is one.
pub(crate) fn remove_spool(dir: &Path) -> io::Result<()> {
    remove_if_present(&*disk::at(dir), SPOOL)
}

/// Returns how much of a state has arrived in `dir`, or 0 if no transfer is under way.
pub fn spooled_bytes(dir: &Path) -> u64 {
    std::fs::metadata(dir.join(SPOOL)).map_or(0, |file| file.len())
}

impl Receiver {
    /// Creates a receiver that spools into `dir`, and removes any earlier process's spool file.
    pub(in super::super) fn new(dir: &Path, gauge: Arc<Gauge>) -> io::Result<Self> {
        remove_spool(dir)?;
        Ok(Self { disk: disk::at(dir), gauge, current: Mutex::new(None) })
    }

    /// Handles one chunk, and returns the reply to the sender.
    pub(in super::super) async fn take(&self, core: &Core, chunk: Chunk) -> Answer {
        let ours = types::vote(&core.metrics().borrow_watched().vote);
        if ours.term > chunk.vote.term {
            return Answer::Spooled(Spooled::Installed(ours));
        }
        match self.take_in_turn(core, chunk).await {
            Ok(spooled) => Answer::Spooled(spooled),
            Err(why) => {
                log::error!("a received state cannot be installed: {why}");
                Answer::Unable(why)
            }
        }
    }

    async fn take_in_turn(&self, core: &Core, chunk: Chunk) -> Result<Spooled, String> {
        let mut current = self.current.lock().await;
        let progress = match current.take() {
            Some(Transfer { id, progress }) if id == chunk.transfer => Some(progress),
            // An earlier snapshot that is still being installed must not be abandoned.
            Some(Transfer { id, progress: Progress::Installing(outcome) })
                if outcome.borrow().is_none() =>
            {
                *current = Some(Transfer { id, progress: Progress::Installing(outcome) });
                return Err("it is still taking over the state that was sent before".into());
            }
            _ => None,
        };
        let id = chunk.transfer;
        let followed = match progress {
            Some(Progress::Installing(outcome)) => {
                let known = outcome.borrow().clone();
                let spooled = match known {
                    None => Spooled::Installing,
                    Some(installed) => Spooled::Installed(installed?),
                };
                Some((spooled, Progress::Installing(outcome)))
            }
            Some(Progress::Spooling(spool)) => follow(core, spool, chunk).await?,
            // For a while the disk must hold the old state, the new state and the spool file.
            None if self.gauge.seen() != DiskRoom::Enough => {
                return Err("its disk has no space for a whole state".into());
            }
            None if chunk.offset == 0 => {
                let disk = Arc::clone(&self.disk);
                let spool = blocking(move || Spool::create(disk)).await?;
                follow(core, spool, chunk).await?
            }
            None => None,
        };
        let Some((spooled, progress)) = followed else { return Ok(Spooled::Restart) };
        *current = Some(Transfer { id, progress });
        Ok(spooled)
    }
}

/// Appends a chunk to the spool. Returns `None` if the chunk is out of sequence, or the complete
/// spool has the wrong checksum.
async fn follow(
    core: &Core,
    mut spool: Spool,
    chunk: Chunk,
) -> Result<Option<(Spooled, Progress)>, String> {
    let came_before = chunk.offset + chunk.bytes.len() as u64 == spool.written();
    if !came_before {
        if chunk.offset != spool.written() {
            return Ok(None);
        }
        let bytes = chunk.bytes;
        spool = blocking(move || spool.append(&bytes).map(|()| spool)).await?;
    }
    let Some(end) = chunk.end else {
        return Ok(Some((Spooled::More, Progress::Spooling(spool))));
    };
    if spool.crc() != end.crc {
        log::warn!("a received state is damaged; requesting it again");
        return Ok(None);
    }
    let outcome = install(core.clone(), chunk.vote, end, spool)?;
    Ok(Some((Spooled::Installing, Progress::Installing(outcome))))
}

/// Starts replacing the current state with the spooled one, which may take a long time.
fn install(
    core: Core,
    vote: Vote,
    end: StateEnd,
    spool: Spool,
) -> Result<watch::Receiver<Option<Result<Vote, String>>>, String> {
    let last_log_id = types::log_id(end.applied);
    let meta = SnapshotMeta {
        last_log_id: Some(last_log_id),
        last_membership: state::decoded_members(&end.members).map_err(|error| error.to_string())?,
    };
    sometimes!("a monitor receives the whole state");
    log::info!("taking over a whole state: entry {}, {} bytes", end.applied.index, spool.written());
    let (tell, outcome) = watch::channel(None);
    drop(task::spawn(async move {
        let snapshot = Snapshot { meta, snapshot: StateImage::Spooled(spool) };
        let installed = core.install_full_snapshot(types::openraft_vote(vote), snapshot).await;
        let installed = installed.map(|response| types::vote(&response.vote));
        tell.send_replace(Some(installed.map_err(|error| error.to_string())));
    }));
    Ok(outcome)
}

/// Runs disk I/O on a blocking thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let done = task::blocking(work).await;
    done.map_err(|panic| panic.to_string())?.map_err(|error| error.to_string())
}
