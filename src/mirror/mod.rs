//! Keeps a plain copy of a tree in another filesystem, at the cost of what changed.
//!
//! A mirror may be the only backup, and a run may be killed at any point. So the destination has a
//! [`state`] that names a snapshot, its *base*, and lists the paths that are in [`doubts`]:
//!
//! > **The destination equals the base at every path that is not in doubt.**
//!
//! A run keeps that true at each step:
//!
//! 1. It takes a snapshot, and compares it with the base.
//! 2. It durably makes that snapshot the base, and puts every path that differs in doubt.
//! 3. It repeats the renames ([`moves`]), which only saves copying.
//! 4. It makes each path in doubt equal to the base ([`reconcile`]). This can be repeated any number
//!    of times, so the run after an interrupted one is an ordinary run with more doubts.
//! 5. It syncs the destination, and clears the doubts except those that failed.
//!
//! Nothing is overwritten or deleted: the old file is [set aside](replaced) for a week.

mod content;
mod destination;
mod doubts;
mod files;
mod moves;
mod reconcile;
mod record;
mod refusals;
mod replaced;
mod report;
mod source;
mod state;

pub(crate) use record::{forget, unschedule};
pub(crate) use report::{Progress, Report};

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use rustix::io::Errno;

use self::destination::{Destination, InUse};
use self::doubts::{Check, Doubts};
use self::reconcile::Reconciler;
use self::record::Record;
use self::source::Source;
use self::state::{Origin, State};
use crate::config::find;
use crate::env::system::beneath::{Dir, PathError};
use crate::survey::diff::{self, Diff, Renames};
use crate::survey::view::View;
use crate::survey::{SnapshotGone, Tree, Volume};
use crate::text::path::quoted;
use crate::text::print;
use crate::wire::metadata::Refusal;

/// The paths and options of a run.
pub(crate) struct Job<'a> {
    /// Both paths are absolute.
    pub(crate) source: PathBuf,
    pub(crate) destination: PathBuf,
    /// As `--cluster`.
    pub(crate) cluster: Option<&'a str>,
    /// The time between runs, if it changes.
    pub(crate) every_s: Option<u64>,
    pub(crate) verify: bool,
    pub(crate) in_place: bool,
    pub(crate) new_source: bool,
    pub(crate) new_destination: bool,
    /// Is called once the source and the destination have passed all checks.
    pub(crate) accepted: &'a (dyn Fn() -> anyhow::Result<()> + Sync),
}

/// Brings a mirror up to date, and tells the monitors how that went.
pub(crate) fn run(job: &Job<'_>, progress: Progress<'_>) -> anyhow::Result<Report> {
    let done = attempt(job, progress).map_err(explain_timeout);
    if let Err(error) = &done
        && !error.is::<InUse>()
        && let Err(unrecorded) = record::failure(job, error)
    {
        // A revoked machine's mount fails in many ways, none of which names the cause.
        if unrecorded.downcast_ref() == Some(&Refusal::Revoked) {
            return Err(unrecorded.context(format!("{} cannot be mirrored", quoted(&job.source))));
        }
        log::debug!("the monitors were not told of the failure: {unrecorded:#}");
    }
    done
}

fn attempt(job: &Job<'_>, progress: Progress<'_>) -> anyhow::Result<Report> {
    // This comes first, so that an interrupted run leaves nothing out of place if the source is lost.
    let existing = Destination::open(&job.destination)?;
    let earlier = existing.as_ref().map(Destination::load).transpose()?.flatten();
    if let Some((destination, state)) = existing.as_ref().zip(earlier.as_ref()) {
        moves::finish(destination, &state.moves).with_context(|| unplugged(job))?;
    }

    let tree = Tree::new(&Dir::open(&job.source)?)?;
    let cluster = find::cluster_of(&job.source, job.cluster)?;
    let record = Record { cluster: &cluster, job };
    refusals::check_places(job, &tree)?;
    if earlier.is_none() {
        refusals::check_new(job, existing.is_some(), record.exists()?)?;
    }
    let destination = existing.map_or_else(|| Destination::create(&job.destination), Ok)?;

    let name = tree.take_snapshot(&cluster, "mirror")?;
    let volumes = tree.volumes()?;
    let mut target = View::named(&tree, &volumes, &name)?;
    let snapshot = target.own().cloned().ok_or(SnapshotGone)?;
    let cluster_id = cluster.credentials.identity().cluster;
    let origin = Origin { cluster: cluster_id, top: tree.top, op: snapshot.id.op };
    let has_base = earlier.as_ref().is_some_and(|state| state.origin.leads_to(origin));
    if let Some(state) = earlier.as_ref().filter(|_| !has_base) {
        refusals::check_new_source(job, state.origin, origin)?;
    }
    let mut state = earlier.unwrap_or_else(|| State::new(origin, snapshot.time.seconds));
    let source = Source::open(&tree, &mut target, &volumes, &name)?;

    let mut diff = Diff::default();
    if has_base {
        record.update(&state, &[&state.base, &name])?;
        let mut base = View::named(&tree, &volumes, &state.base)?;
        let found = |count: usize| progress(&format_args!("found {count} changes"));
        diff = diff::compare((&mut base, &mut target), Renames::Detect, &found)?;
        note_lost_bases(&diff);
    }
    if destination.is_empty()? {
        // Files appear only when they are complete, so their sizes and mtimes can be trusted.
        state.doubts.add_tree(Path::new(""), Check::Times);
    } else if !has_base {
        state.doubts.add_tree(Path::new(""), Check::Content);
    }
    note_plaintext(job, &volumes);
    let (mut work, renames) = doubts::plan(&state.doubts, &diff);
    state.doubts = doubts::while_moving(&work, &renames);
    if job.verify {
        state.doubts.add_tree(Path::new(""), Check::Times);
        work.add_tree(Path::new(""), Check::Content);
    }
    state.moves = renames.iter().map(|rename| rename.to.clone()).collect();
    (state.origin, state.base) = (origin, name);
    destination.save(&state)?;
    record.update(&state, &[&state.base])?;
    (job.accepted)()?;

    let renamed =
        moves::perform(&destination, &renames, &mut work).with_context(|| unplugged(job))?;
    let reconciler = Reconciler::new(job, progress, &source, &destination, &work, state.copied);
    let (mut report, failed): (Report, Doubts) = reconciler.run(&mut target)?;
    report.renamed = renamed;
    report.shortcomings().iter().for_each(print::note);
    destination.sync().with_context(|| unplugged(job))?;
    (state.doubts, state.moves) = (failed, Vec::new());
    if report.failed == 0 {
        state.copied = Some(snapshot.time.seconds);
    }
    destination.save(&state)?;
    ensure!(report.failed == 0, report.failure());
    record.complete(&state)?;
    destination.replaced.expire()?;
    Ok(report)
}

/// A mount reports a missing key as a timeout, which alone would point to the network.
fn explain_timeout(error: anyhow::Error) -> anyhow::Error {
    match error.downcast_ref().is_some_and(|error: &PathError| error.is(Errno::TIMEDOUT)) {
        true => error.context(
            "a filesystem did not answer, or an encrypted volume is locked; see `okapifs status`",
        ),
        false => error,
    }
}

fn unplugged(job: &Job<'_>) -> String {
    let shown = quoted(&job.destination);
    format!("{shown} has stopped working: check its disk, mount it again, and repeat the command")
}

fn note_lost_bases(diff: &Diff) {
    if let Some(first) = diff.unknown.iter().min() {
        print::note(format_args!(
            "the previous run's snapshot does not show {}, so all files in it are compared",
            quoted(first)
        ));
    }
}

fn note_plaintext(job: &Job<'_>, volumes: &[Volume]) {
    if volumes.iter().any(|volume| volume.is_encrypted) {
        print::note(format_args!(
            "the copy of an encrypted volume is plain, unless {} is on an encrypted disk or volume",
            quoted(&job.destination)
        ));
    }
}
