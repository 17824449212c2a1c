//! Tells the user what a run leaves out, and who can read the copy.

use std::collections::BTreeSet;
use std::path::PathBuf;

use super::destination::{Destination, HOME};
use super::exclusions::Exclusions;
use super::job::Job;
use super::layout::Layout;
use okapifs_fuse::MountEntry;
use okapifs_text::path::quoted;
use okapifs_text::print::note;

pub(super) fn print(
    job: &Job<'_>,
    destination: &Destination<'_>,
    (layout, excluded): (&Layout, &Exclusions),
    lacks_writes: bool,
) -> anyhow::Result<()> {
    let (source, shown) = (job.source.canonicalize()?, quoted(&job.destination));
    destination.abilities.limits().iter().for_each(note);
    if lacks_writes {
        note(format_args!(
            "this run changes no file in place, and keeps the previous copies in {}",
            quoted(&job.destination.join(HOME).join("replaced"))
        ));
    }
    if job.in_place && !destination.abilities.link_counts {
        note("the destination does not show which files are hard links, so --in-place is ignored");
    }
    if layout.0.values().any(|volume| volume.encrypted.is_some()) {
        note(format_args!(
            "the copy of an encrypted volume is plain, unless {shown} is on an encrypted disk or volume"
        ));
    }
    if layout.lacks_limits() {
        note(
            "the volumes' own quotas, history and protection are not recorded, because this client is restricted to a subtree: set them by hand after a restore",
        );
    }
    let is_missed = |at: &&PathBuf| {
        at.strip_prefix(&source).is_ok_and(|below| **at != source && !excluded.covers(below))
    };
    let mountpoints = BTreeSet::from_iter(MountEntry::all()?.into_iter().map(|it| it.mountpoint));
    for inner in mountpoints.iter().filter(is_missed) {
        note(format_args!(
            "the filesystem that is mounted on {} is not copied: back it up separately",
            quoted(inner)
        ));
    }
    Ok(())
}
