//! Fills provisional volumes from their snapshots, in the background.
//!
//! The copier has the volume's hold, so only one node writes at a time. If it dies, the next one
//! empties the volume and starts again.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use parking_lot::Mutex;
use rustix::io::Errno;

use super::claim_mounts::{ClaimMounts, Locked, sync};
use super::claims::Claims;
use super::copy_tree::copy_tree;
use crate::calls::Error;
use okapifs_protocol::wire::claims::{Change, Source, Stage, Volume};

/// Each copy has two mounts, so further ones wait.
const COPIES_MAX: usize = 4;
/// How long a failure is reported before the copy starts again.
const RETRY_DELAY: Duration = Duration::from_secs(45);
/// A file in the source may be called `.snapshot`.
const OPTIONS: &str = "snapdir=off";
const PATH_TOO_LONG: &str =
    "the source has a path of more than 4,096 bytes: shorten it, and create the claim again";

pub(super) struct Copies {
    claims: Claims,
    mounts: Arc<ClaimMounts>,
    states: Mutex<BTreeMap<String, State>>,
}

enum State {
    Running,
    Failed(Instant, String),
}

impl Copies {
    pub(super) fn new(claims: Claims, mounts: Arc<ClaimMounts>) -> Arc<Self> {
        Arc::new(Self { claims, mounts, states: Mutex::default() })
    }

    /// Starts to fill a volume unless that is under way. Fails if the last attempt has just failed.
    pub(super) fn start(self: &Arc<Self>, name: &str) -> Result<(), Error> {
        let mut states = self.states.lock();
        states.retain(
            |_, state| !matches!(state, State::Failed(at, _) if at.elapsed() > RETRY_DELAY),
        );
        let running = states.values().filter(|state| matches!(state, State::Running)).count();
        match states.get(name) {
            Some(State::Failed(_, why)) => {
                return Err(Error::Unavailable(format!(
                    "the last attempt to copy has failed: {why}"
                )));
            }
            None if running < COPIES_MAX => {}
            _ => return Ok(()),
        }
        let (this, volume) = (Arc::clone(self), name.to_owned());
        let run = move || match this.run(&volume) {
            Ok(()) => this.states.lock().remove(&volume),
            Err(error) => {
                log::warn!("{volume} was not filled: {error}");
                this.states.lock().insert(volume, State::Failed(Instant::now(), error.to_string()))
            }
        };
        std::thread::Builder::new().spawn(run).context("cannot start a thread")?;
        states.insert(name.to_owned(), State::Running);
        Ok(())
    }

    fn run(&self, name: &str) -> Result<(), Error> {
        let (from, to) =
            (self.mounts.lock(&format!("{name}+from"))?, self.mounts.lock(&format!("{name}+to"))?);
        let stop_both =
            || to.stop_if_unused().and(from.stop_if_unused()).map(drop).map_err(Error::from);
        // An earlier process may have left them.
        stop_both()?;
        self.fill(name, &from, &to).and(stop_both())
    }

    /// Does nothing if another node has filled the volume, or is doing so.
    fn fill(&self, name: &str, from: &Locked<'_>, to: &Locked<'_>) -> Result<(), Error> {
        let Some((before, source)) = self.unfilled(name)? else { return Ok(()) };
        let directory = before.container.directory;
        let target = to.start_holding(&before, OPTIONS);
        // Only now is it certain that no other node marks the volume as filled.
        let Some((volume, _)) = self.unfilled(name)? else { return Ok(()) };
        if target.is_err() && volume.holder.is_some() {
            return Ok(());
        }
        let (target, mut all) = (target?, self.claims.list(None)?.into_iter());
        let original = match all.find(|it| it.container.directory == source.directory) {
            Some(it) if self.claims.get_snapshot(&it, &source.snapshot)?.is_some() => it,
            // An administrator has deleted the snapshot, so the controller has to start again.
            _ => {
                drop(target);
                to.stop_if_unused()?;
                return self.claims.change(directory, Change::Discard).map(drop);
            }
        };
        let snapshot = from.start(&original, &format!("snapshot={},{OPTIONS}", source.snapshot))?;
        target.empty(&|| {})?;
        copy_tree(&snapshot, &target).map_err(|error| match error.is(Errno::NAMETOOLONG) {
            true => Error::Invalid(PATH_TOO_LONG.to_owned()),
            false => error.into(),
        })?;
        sync(&target)?;
        let filled = Change::Filled { generation: before.generation + 1 };
        self.claims.change(directory, filled).map(drop)
    }

    fn unfilled(&self, name: &str) -> Result<Option<(Volume, Source)>, Error> {
        Ok(self.claims.get(name)?.and_then(|volume| match volume.stage.clone() {
            Stage::Unfilled(source) => Some((volume, source)),
            Stage::Filled | Stage::Permanent => None,
        }))
    }
}
