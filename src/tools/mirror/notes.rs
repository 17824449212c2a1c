//! Tells the user what a run leaves out, and who can read the copy.

use std::collections::BTreeSet;

use super::destination::{Destination, HOME};
use super::job::Job;
use crate::survey::Volume;
use okapifs_fuse::MountEntry;
use okapifs_text::path::quoted;
use okapifs_text::print::note;

pub(super) fn print(
    job: &Job<'_>,
    destination: &Destination<'_>,
    volumes: &[Volume],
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
    if volumes.iter().any(|volume| volume.is_encrypted) {
        note(format_args!(
            "the copy of an encrypted volume is plain, unless {shown} is on an encrypted disk or volume"
        ));
    }
    let mountpoints = BTreeSet::from_iter(MountEntry::all()?.into_iter().map(|it| it.mountpoint));
    for inner in mountpoints.iter().filter(|at| at.starts_with(&source) && **at != source) {
        note(format_args!(
            "the filesystem that is mounted on {} is not copied: back it up separately",
            quoted(inner)
        ));
    }
    Ok(())
}
