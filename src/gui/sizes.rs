//! Measures the subfolders of a folder, as `okapifs du` does.
//!
//! A measurement walks the whole tree at the monitors, so a listing never waits for one. The page
//! requests it after it has shown the list. The result is kept here, and later listings of that
//! folder include it and sort by it.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::failure::{Answer, Failure};
use super::mounts::{Mounts, THREAD_TIMEOUT, Target};
use okapifs_protocol::wire::survey::Total;
use okapifs_tools::survey::usage::Usage;

/// How many of the mount threads may measure at the same time.
const WALKS_MAX: usize = 2;
/// How many folders' measurements are kept.
const FOLDERS_MAX: usize = 8;

/// The size of each subfolder by name. The empty name stands for the folder itself.
pub(super) type Measured = Arc<HashMap<PathBuf, Total>>;

pub(super) struct Sizes {
    walks: Arc<Semaphore>,
    /// The oldest measurement comes first.
    latest: Mutex<Vec<(PathBuf, Measured)>>,
}

impl Sizes {
    pub(super) fn new() -> Self {
        Self { walks: Arc::new(Semaphore::new(WALKS_MAX)), latest: Mutex::default() }
    }

    /// Returns the latest measurement of a folder, which is empty if there is none.
    pub(super) fn of(&self, folder: &Path) -> Measured {
        let latest = self.latest.lock();
        let found = latest.iter().find(|(path, _)| path == folder);
        found.map(|(_, measured)| Arc::clone(measured)).unwrap_or_default()
    }

    /// Measures a folder, and returns its total. Dropping the future stops the walk.
    pub(super) async fn measure(&self, mounts: &Mounts, folder: PathBuf) -> Answer {
        let free = tokio::time::timeout(THREAD_TIMEOUT, Arc::clone(&self.walks).acquire_owned());
        let Ok(Ok(turn)) = free.await else {
            return Err(Failure::unavailable("other folders are being measured: try again later"));
        };
        let walk = move |target: &Target| {
            // The thread holds the permit, because a hanging mount keeps it after the request ends.
            let _taken = turn;
            let usage = Usage::of(&target.open(&target.path)?, 1, &|_| target.is_awaited());
            let usage =
                usage.map_err(|error| Failure(StatusCode::CONFLICT, format!("{error:#}")))?;
            Ok(Measured::new(HashMap::from_iter(usage.directories)))
        };
        let measured = mounts.at(folder.clone(), walk).await;
        let mut latest = self.latest.lock();
        latest.retain(|(path, _)| *path != folder);
        let measured = measured?;
        let whole = measured.get(Path::new("")).map(describe);
        latest.push((folder, measured));
        if latest.len() > FOLDERS_MAX {
            latest.remove(0);
        }
        Ok(Json(json!({ "usage": whole })))
    }
}

pub(super) fn describe(total: &Total) -> Value {
    json!({ "bytes": total.bytes, "files": total.files, "history_bytes": total.history_bytes })
}
