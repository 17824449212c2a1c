//! Tells the user what a run leaves out, and who can read the copy.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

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
    if is_open(&source) && !is_reachable(&source) && is_reachable(&job.destination.canonicalize()?)
    {
        note(format_args!(
            "only the directories above the source keep other users out of it: put {shown} into a private directory too"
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

/// Returns true if every user may enter a directory.
fn is_open(dir: &Path) -> bool {
    dir.metadata().is_ok_and(|found| found.mode() & 0o001 != 0)
}

fn is_reachable(path: &Path) -> bool {
    path.ancestors().skip(1).all(is_open)
}
