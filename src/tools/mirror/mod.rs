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
//! 4. It makes each path in doubt equal to the base ([`reconcile`]). This can be repeated any
//!    number of times, so the run after an interrupted one is an ordinary run with more doubts.
//! 5. It syncs the destination, and clears the doubts except those that failed.
//!
//! Nothing is overwritten or deleted: the old file is set aside for a week. [`destination`] hides
//! the differences between filesystems, and [`ledger`] notices changes that other programs made
//! there. [`exclusions`] count as absent from the snapshot. The [`layout`] records the volumes for
//! a [`restore`].
//!
//! If a mount could not save its writes, the snapshot may show a file as empty of which the mirror
//! has the only good copy. Such a run patches nothing in place and does not count as complete, so
//! the files that it sets aside are kept as a part of the last complete copy.

mod destination;
mod doubts;
mod exclusions;
mod files;
mod job;
mod layout;
mod ledger;
mod moves;
mod notes;
mod original;
mod reconcile;
mod record;
mod refusals;
mod report;
mod restore;
mod source;
mod state;
mod trouble;

pub use job::Job;
pub use record::{forget, recorded, unschedule};
pub(crate) use report::Progress;
pub use report::Report;
pub use restore::Restore;

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, ensure};
use rustix::io::Errno;

use self::destination::{Destination, HOME, InUse, Neighbours};
use self::doubts::{Check, Doubts, Rename};
use self::exclusions::Exclusions;
use self::layout::Layout;
use self::ledger::Ledger;
use self::reconcile::Reconciler;
use self::record::Record;
use self::refusals::is_reachable;
use self::source::Source;
use self::state::{Origin, State};
use self::trouble::Trouble;
use crate::survey::diff::Diff;
use crate::survey::view::View;
use crate::survey::{SnapshotGone, Taken, Tree};
use okapifs_config::find;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_text::path::quoted;
use okapifs_text::print;

/// Brings a mirror up to date, and tells the monitors how that went.
pub fn run(job: &Job<'_>, progress: Progress<'_>) -> anyhow::Result<Report> {
    let done = attempt(job, progress).map_err(explain_timeout);
    if let Some(error) = done.as_ref().map_or_else(Some, |report| report.error.as_ref())
        && !error.is::<InUse>()
        && let Err(unrecorded) = record::failure(job, Trouble::of(error))
    {
        // A revoked machine's mount fails in many ways, none of which names the cause.
        if unrecorded.downcast_ref() == Some(&Refusal::Revoked) {
            return Err(unrecorded.context(format!("{} cannot be mirrored", quoted(&job.source))));
        }
        log::debug!("the monitors were not told of the failure: {unrecorded:#}");
    }
    done
}

/// Returns true if a directory holds a mirror.
pub fn exists(destination: &Path) -> bool {
    destination::peek(destination).is_some()
}

fn attempt(job: &Job<'_>, progress: Progress<'_>) -> anyhow::Result<Report> {
    let neighbours = || record::neighbours(job);
    // This comes first, so that an interrupted run leaves nothing out of place if the source is
    // lost.
    let existing = Destination::open(&job.destination, &neighbours)?;
    let earlier = existing.as_ref().map(moves::resume).transpose();
    let earlier = earlier.with_context(|| job.unplugged())?.flatten();

    let tree = Dir::open(&job.source).map_err(Into::into).and_then(|dir| Tree::new(&dir));
    let tree = tree.map_err(|error| Trouble::Source.with(format!("{error:#}")))?;
    let cluster = find::cluster_of(&job.source, job.cluster)?;
    let record = Record::new(&cluster, job, earlier.as_ref())?;
    refusals::check_places(job, &tree)?;
    refusals::check_not_restoring(job)?;
    let previous = earlier.as_ref().map(|state| state.excluded.clone()).unwrap_or_default();
    let excluded = Exclusions::of_run(job, &tree.dir, &previous)?;
    let destination = match existing {
        Some(destination) if earlier.is_some() => destination,
        existing => begin(job, existing, &record, &neighbours)?,
    };
    refusals::check_private(job, &destination)?;

    let Taken { name, lacks_writes } = tree.take_snapshot(&cluster, "mirror")?;
    let job = &Job { in_place: job.in_place && !lacks_writes, ..job.clone() };
    let volumes = tree.volumes()?;
    let target = View::named(&tree, &volumes, &name)?;
    let snapshot = target.own().cloned().ok_or(SnapshotGone)?;
    let cluster_id = cluster.credentials.identity().cluster;
    let origin = Origin { cluster: cluster_id, top: tree.top, op: snapshot.id.op };
    let has_base = earlier.as_ref().is_some_and(|state| state.origin.leads_to(origin));
    if let Some(state) = earlier.as_ref().filter(|_| !has_base) {
        refusals::check_new_source(job, state.origin, origin)?;
    }
    let source = Source::open(&tree, target, &volumes, &name, excluded)?;
    let layout = Layout::of(&cluster, &tree, &source, &volumes).map_err(|it| source.explain(it))?;
    let mut state = match earlier {
        Some(state) => record.register_next(state, &name, |state| destination.save(state))?,
        None => State::new(origin, snapshot.time.seconds),
    };

    let mut diff = Diff::default();
    if has_base {
        let found = |count: usize| progress(&format_args!("found {count} changes"));
        diff = source.since((View::named(&tree, &volumes, &state.base)?, &previous), &found)?;
        note_lost_bases(&diff, &source);
    }
    if destination.names(Path::new(""))?.is_empty() {
        // Files appear only when they are complete, so their sizes and mtimes can be trusted.
        state.doubts.add_tree(Path::new(""), Check::Times);
    } else if !has_base {
        state.doubts.add_tree(Path::new(""), Check::Content);
    }
    keep_private(job, &destination)?;
    notes::print(job, &destination, (&layout, &source.excluded), lacks_writes)?;
    let (ledger, renames) = plan(job, &destination, &diff, &mut state);
    (state.origin, state.base, state.excluded) = (origin, name, source.excluded.clone());
    destination.save(&state)?;
    destination.save_layout(&layout.while_changing(&destination.layout()?, &renames))?;
    record.update(&state, &[&state.base])?;
    (job.accepted)(&record.path, source.excluded.0.iter().cloned().collect())?;

    let renamed = moves::perform(&ledger, &source, &renames).with_context(|| job.unplugged())?;
    let (mut report, failed): (Report, Doubts) =
        Reconciler::new(job, progress, &source, &ledger).run().map_err(|it| source.explain(it))?;
    (report.renamed, report.lacks_writes) = (renamed, lacks_writes);
    report.shortcomings().iter().for_each(print::note);
    destination.sync().with_context(|| job.unplugged())?;
    (state.doubts, state.moves) = (failed, Vec::new());
    if report.failed == 0 {
        destination.save_layout(&layout)?;
    }
    if report.failed == 0 && !lacks_writes {
        destination.mark_complete().with_context(|| job.unplugged())?;
        state.copied = Some(snapshot.time.seconds);
    }
    destination.save(&state)?;
    if report.failed > 0 {
        report.error = Some(source.explain(report.failure().into()));
        return Ok(report);
    }
    record.finish(&state, lacks_writes.then_some(Trouble::Unsaved))?;
    if !lacks_writes {
        destination.expire()?;
    }
    Ok(report)
}

/// Records whether only the directories above the source keep other users out, and then closes the
/// mirror's top directory unless those above it do the same.
fn keep_private(job: &Job<'_>, destination: &Destination<'_>) -> anyhow::Result<()> {
    let mode = job.source.metadata()?.mode() & 0o7777;
    let is_private = mode & 0o011 != 0 && !is_reachable(&job.source)?;
    destination.save_private_mode(is_private.then_some(mode))?;
    if is_private && is_reachable(&job.destination)? {
        destination.keep_top_private()?;
        print::note(format_args!(
            "{} gets mode 700 instead of {mode:o}, because the source is in a private directory; {HOME}/mode has the original mode",
            quoted(&job.destination)
        ));
    }
    Ok(())
}

/// Accepts a destination that has no state.
fn begin<'a>(
    job: &Job<'_>,
    existing: Option<Destination<'a>>,
    record: &Record<'_>,
    neighbours: Neighbours<'a>,
) -> anyhow::Result<Destination<'a>> {
    let checked = refusals::check_new(job, existing.is_some(), record.is_expected);
    if let Some(destination) = existing {
        return checked.map(|()| destination);
    }
    // Another run may have created it meanwhile, and is then the true reason for a refusal.
    let destination = match checked {
        Ok(()) => Destination::create(&job.destination, neighbours)?,
        Err(refusal) => Destination::open(&job.destination, neighbours)?.ok_or(refusal)?,
    };
    let shown = quoted(&job.destination);
    ensure!(destination.load()?.is_none(), "another run has just created {shown}: try again");
    Ok(destination)
}

/// Puts the changes in doubt. Returns the renames, and the work that remains after them.
fn plan<'a>(
    job: &Job<'_>,
    destination: &'a Destination<'a>,
    diff: &'a Diff,
    state: &mut State,
) -> (Ledger<'a>, Vec<Rename>) {
    let (work, renames) = doubts::plan(&state.doubts, diff);
    let earlier = std::mem::replace(&mut state.doubts, doubts::while_moving(&work, &renames));
    let mut ledger = Ledger::new(destination, work);
    ledger.expect(diff, &earlier);
    if job.verify {
        state.doubts.add_tree(Path::new(""), Check::Times);
        ledger.add_tree(Path::new(""), Check::Content);
        destination.drop_disk_cache();
    }
    state.moves = renames.iter().map(|rename| rename.to.clone()).collect();
    (ledger, renames)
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

fn note_lost_bases(diff: &Diff, source: &Source<'_>) {
    if let Some(first) = diff.unknown.iter().filter(|path| source.at(path).is_ok()).min() {
        print::note(format_args!(
            "the previous run's snapshot does not show {}, so all files in it are compared",
            quoted(first)
        ));
    }
}
