//! The schedule of a node's mirrors, and the agent's task that follows it.
//!
//! The schedule is a file on the node, not a record of the monitors, because it makes root write to
//! any local directory. Each run is a separate `okapifs mirror`, so a disk that hangs blocks only
//! its own mirror.

use std::collections::{BTreeMap, HashMap};
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::Context;
use tokio::sync::watch;

use super::units;
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{ConfigFile, MirrorEntry, MirrorsFile, find};
use okapifs_protocol::wire::mirrors::RETRY_DELAY_S;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::system::files::SECRET;
use okapifs_text::path::quoted;
use okapifs_tools::admin::Admin;
use okapifs_tools::mirror;

/// How often the schedule is read.
const INTERVAL: Duration = Duration::from_secs(1);
/// After the agent has started, the mounts get this long before the first runs.
const FIRST_DELAY: Duration = Duration::from_secs(30);
const RETRY_DELAY: Duration = Duration::from_secs(RETRY_DELAY_S);
/// The log is emptied when it has grown to this size.
const LOG_BYTES_MAX: u64 = 4 << 20;

/// The mistakes in a schedule for `status`, each under a key that stays while the mistake does.
pub(super) type Troubles = BTreeMap<String, String>;

/// Takes the mirrors with these destinations off the schedule, and adds one if it is given. Returns
/// true if it has removed any.
pub fn reschedule(
    node: &NodeDir,
    is_removed: impl Fn(&Path) -> bool,
    added: Option<&MirrorEntry>,
) -> anyhow::Result<bool> {
    // Two commands must not overwrite each other's entries.
    let lock = File::open(node.client())?;
    lock.lock()?;
    let mut file = MirrorsFile::load_or_empty(node.root())?;
    let has_removed = file.remove(is_removed);
    added.map(|entry| file.add(entry)).transpose()?;
    if has_removed || added.is_some() {
        file.save(node.root())?;
    }
    Ok(has_removed)
}

/// The runs of one mirror.
struct Runs {
    entry: MirrorEntry,
    /// Whether the monitors have a record of the mirror. Without one, it would never be overdue.
    is_recorded: bool,
    must_ask: bool,
    has_run: bool,
    /// When the last run began, or when the agent first saw the mirror.
    since: Instant,
    /// If set, the next run is due after this time even if its schedule says otherwise.
    hurry: Option<Duration>,
    /// Like `since`, by the wall clock. After the agent has started, it is unknown until the
    /// monitors have told the time of the last complete copy.
    last: Option<i64>,
    /// When the mounts should be there.
    ready: Instant,
    running: Option<Child>,
}

impl Drop for Runs {
    fn drop(&mut self) {
        if let Some(mut child) = self.running.take() {
            let killed = child.kill();
            // A process that waits for a dead disk may take long to exit.
            std::thread::spawn(move || killed.and_then(|()| child.wait()));
        }
    }
}

/// Runs the scheduled mirrors for as long as it is polled.
pub(super) async fn keep(node: NodeDir, reported: watch::Sender<Troubles>) {
    let (path, mut all) = (node.root().join(MirrorsFile::NAME), HashMap::<PathBuf, Runs>::new());
    // Both files can name encrypted paths, and may have been stored with a wider mode.
    for file in [&path, &node.log_file("mirror")] {
        match fs::set_permissions(file, Permissions::from_mode(SECRET)) {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                log::warn!("other users may be able to read {}: {error}", file.display());
            }
            _ => {}
        }
    }
    // A mirror that is added later has just been run by the command that added it.
    let mut hurry = Some(FIRST_DELAY);
    loop {
        let (entries, mut mistakes) = load(&node);
        follow(&mut all, entries, hurry.take());
        for runs in all.values_mut() {
            runs.advance(&node);
            runs.look_up_record(&node).await;
            mistakes.extend((runs.has_run && !runs.is_recorded).then(|| format!(
                "{} has a schedule for {}, but no such mirror of its source is known: see logs/mirror.log, and correct the entry or run `okapifs mirror` once by hand",
                path.display(),
                quoted(&runs.entry.destination)
            )));
        }
        for mistake in mistakes.iter().filter(|it| !reported.borrow().contains_key(*it)) {
            log::error!("{mistake}");
        }
        let trouble = |it: String| (it.clone(), format!("a setting needs correcting: {it}"));
        reported.send_replace(mistakes.into_iter().map(trouble).collect());
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Returns the entries that can run, and a sentence for each mistake.
fn load(node: &NodeDir) -> (Vec<MirrorEntry>, Vec<String>) {
    match MirrorsFile::load_or_empty(node.root()).map(|file| file.validate()) {
        Ok((entries, mistakes)) => {
            let path = node.root().join(MirrorsFile::NAME);
            (entries, mistakes.iter().map(|it| format!("{}, {it}", path.display())).collect())
        }
        Err(error) => (MirrorsFile::salvage(node.root()).validate().0, vec![format!("{error:#}")]),
    }
}

fn follow(all: &mut HashMap<PathBuf, Runs>, entries: Vec<MirrorEntry>, hurry: Option<Duration>) {
    all.retain(|path, _| entries.iter().any(|entry| entry.destination == *path));
    for entry in entries {
        let runs = all.entry(entry.destination.clone()).or_insert_with(|| Runs {
            entry: entry.clone(),
            is_recorded: true,
            must_ask: true,
            has_run: false,
            since: Instant::now(),
            // A mirror with a time of day must not run at every boot.
            hurry: hurry.filter(|_| entry.at.is_none()),
            last: hurry.is_none().then(now),
            ready: Instant::now() + hurry.unwrap_or_default(),
            running: None,
        });
        if runs.entry != entry {
            if runs.entry.at != entry.at {
                runs.last = Some(now());
            }
            (runs.entry, runs.must_ask, runs.has_run) = (entry, true, false);
        }
    }
}

impl Runs {
    /// Asks the monitors after each change and each run, and for as long as the record is missing.
    async fn look_up_record(&mut self, node: &NodeDir) {
        if self.is_recorded && !self.must_ask {
            return;
        }
        let MirrorEntry { source, destination, .. } = &self.entry;
        let asked = async {
            let admin = Admin::connect(&find::configured(&node.client())?).await?;
            mirror::recorded(&admin, &PathBuf::from_iter(source), &PathBuf::from_iter(destination))
                .await
        };
        match asked.await {
            Ok(record) => {
                (self.is_recorded, self.must_ask) = (record.is_some(), false);
                self.last.get_or_insert(record.and_then(|it| it.copied).unwrap_or(0));
            }
            Err(error) => log::debug!("a mirror's record is unknown: {error:#}"),
        }
        // An entry that was edited by hand is tried at once, so that a mistake shows.
        if !self.is_recorded && !self.has_run && self.running.is_none() {
            self.hurry = Some(Duration::ZERO);
        }
    }

    /// Notices the end of a run, and starts the next one when it is due.
    fn advance(&mut self, node: &NodeDir) {
        if let Some(child) = &mut self.running {
            let Some(ended) = child.try_wait().transpose() else { return };
            self.hurry = (!ended.is_ok_and(|status| status.success())).then_some(RETRY_DELAY);
            (self.running, self.has_run, self.must_ask) = (None, true, true);
        }
        if self.is_due() {
            let entry = &self.entry;
            (self.since, self.last, self.hurry) = (Instant::now(), Some(now()), Some(RETRY_DELAY));
            match start(node, entry) {
                Ok(child) => self.running = Some(child),
                Err(error) => {
                    log::error!("{} is not updated: {error:#}", entry.destination.display());
                    self.has_run = true;
                }
            }
        }
    }

    fn is_due(&self) -> bool {
        let (MirrorEntry { every_s, at, .. }, waited) = (&self.entry, self.since.elapsed());
        self.hurry.is_some_and(|hurry| waited >= hurry)
            || match at {
                None => waited >= Duration::from_secs(*every_s),
                Some(at) => {
                    Instant::now() >= self.ready
                        && self.last.is_some_and(|last| at.is_due(last, now(), *every_s))
                }
            }
    }
}

fn now() -> i64 {
    SystemClock::new().now().seconds
}

/// The run reads its exclusions from the schedule, as a run by hand does.
fn start(node: &NodeDir, entry: &MirrorEntry) -> anyhow::Result<Child> {
    let log =
        File::options().create(true).append(true).mode(SECRET).open(node.log_file("mirror"))?;
    if log.metadata()?.len() > LOG_BYTES_MAX {
        log.set_len(0)?;
    }
    let mut command = Command::new(units::program()?);
    command
        .arg("--cluster")
        .arg(node.client())
        .arg("mirror")
        .args([&entry.source, &entry.destination]);
    command
        .arg(format!("--scheduled={}", entry.every_s))
        .args(entry.in_place.then_some("--in-place"));
    command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
    command.spawn().context("okapifs cannot be started")
}
