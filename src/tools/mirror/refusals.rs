//! The checks that keep a run from filling the wrong disk, from replacing the wrong files, or from
//! exposing private ones.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, bail, ensure};

use super::destination::{Destination, HOME, is_content, peek};
use super::job::Job;
use super::original::Original;
use super::state::Origin;
use super::trouble::Trouble;
use crate::survey::Tree;
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::path::quoted;

/// The directories below which people mount removable disks.
const MOUNT_PLACES: [&str; 3] = ["/mnt", "/media", "/run/media"];

/// Returns the destination if it exists, and otherwise the directory in which it would be created.
fn nearest<'a>(job: &'a Job<'_>) -> anyhow::Result<&'a Path> {
    job.destination.ancestors().take(2).find(|dir| dir.is_dir()).with_context(|| {
        let parent = quoted(job.destination.parent().unwrap_or(&job.destination));
        Trouble::Missing
            .with(format!("{parent} does not exist: mount the disk, or create that directory"))
    })
}

/// Refuses a destination and a source of which one lies in the other, also through another mount.
pub(super) fn check_places(job: &Job<'_>, tree: &Tree) -> anyhow::Result<()> {
    let (source, destination) = (quoted(&job.source), quoted(&job.destination));
    let nearest = Dir::open(nearest(job)?)?;
    ensure!(
        !contains(&tree.dir, &nearest)?,
        "{destination} is inside {source}: choose a destination outside it"
    );
    ensure!(
        nearest.path_of("") != job.destination || !contains(&nearest, &tree.dir)?,
        "{source} is inside {destination}: choose another destination"
    );
    Ok(())
}

/// Refuses a source that is a part of an unfinished restore.
pub(super) fn check_not_restoring(job: &Job<'_>) -> anyhow::Result<()> {
    for dir in job.source.canonicalize()?.ancestors() {
        let checked = Original { dir: &Dir::open(dir)?, path: Path::new("") }.check_not_restoring();
        checked.map_err(|error| Trouble::Source.with(error.to_string()))?;
    }
    Ok(())
}

pub(super) fn contains(outer: &Dir, inner: &Dir) -> anyhow::Result<bool> {
    let cluster = |dir: &Dir| dir.attribute("", "user.okapifs.cluster");
    if cluster(outer)?.is_none() || cluster(outer)? != cluster(inner)? {
        return Ok(inner
            .path_of("")
            .canonicalize()?
            .starts_with(outer.path_of("").canonicalize()?));
    }
    let number = |name: &str| inner.number("", name).map(Option::unwrap_or_default);
    let (volume, dir) =
        (VolumeId(number("user.okapifs.volume")?), Ino(number("user.okapifs.ino")?));
    Ok(Tree::new(outer)?.live()?.directory(volume, dir)?.is_some())
}

/// Returns true if all users may enter the directories above a path, which need not exist itself.
pub(super) fn is_reachable(path: &Path) -> std::io::Result<bool> {
    let is_open = |dir: &Path| dir.metadata().is_ok_and(|found| found.mode() & 0o001 != 0);
    Ok(match path.parent().filter(|_| !path.exists()) {
        Some(parent) => parent.canonicalize()?.ancestors().all(is_open),
        None => path.canonicalize()?.ancestors().skip(1).all(is_open),
    })
}

/// Refuses a destination that keeps no modes, if all users could read the copies there.
pub(super) fn check_private(job: &Job<'_>, destination: &Destination<'_>) -> anyhow::Result<()> {
    ensure!(
        destination.abilities.modes || !is_reachable(&job.destination.join(HOME).join("state"))?,
        Trouble::Exposed.with(format!(
            "{} keeps no modes, so all users could read private files there: mount it with `-o umask=077`, or with `-o dir_mode=0700,file_mode=0600` if it is an SMB share",
            quoted(&job.destination)
        ))
    );
    Ok(())
}

/// Checks a destination that has no state. It may have a state directory, and the monitors may know
/// of a mirror at its path.
pub(super) fn check_new(job: &Job<'_>, has_home: bool, is_known: bool) -> anyhow::Result<()> {
    let shown = quoted(&job.destination);
    ensure!(
        !job.is_scheduled || has_home,
        Trouble::Missing.with(format!(
            "the mirror in {shown} is not there: mount the disk, or start a new mirror by hand with --new-destination"
        ))
    );
    if !has_home {
        check_not_nested(job)?;
    }
    let mut names = Vec::new();
    if job.destination.is_dir() {
        names = Dir::open(&job.destination)?.names()?;
        names.retain(|(name, _)| is_content(name));
    }
    match (names.is_empty(), has_home) {
        (false, false) => bail!("{shown} is neither empty nor a mirror: choose a new directory"),
        (false, true) => ensure!(
            job.new_source,
            "the state of the mirror in {shown} is damaged, or from a newer okapifs: add --new-source to compare all its files"
        ),
        (true, false) if !job.new_destination => {
            let advice = "mount the disk, or add --new-destination to start a new mirror there";
            ensure!(
                !is_known,
                Trouble::Missing.with(format!("the mirror in {shown} is not there: {advice}"))
            );
            let fstab = fs::read_to_string("/etc/fstab").unwrap_or_default();
            let device = |path: &Path| fs::metadata(path).map(|found| found.dev()).ok();
            let nearest = nearest(job)?.canonicalize()?;
            ensure!(
                !seems_unmounted(&nearest, &fstab, device),
                "nothing is mounted at {shown}: {advice}"
            );
        }
        (true, _) => {}
    }
    Ok(())
}

fn check_not_nested(job: &Job<'_>) -> anyhow::Result<()> {
    let nearest = nearest(job)?.canonicalize()?;
    if let Some(outer) = nearest.ancestors().find(|dir| peek(dir).is_some()).map(quoted) {
        bail!(
            "{} is inside the mirror {outer}: choose a directory outside it, or remove its {HOME} if it is no longer a mirror",
            quoted(&job.destination)
        );
    }
    Ok(())
}

/// Returns true if a directory is where a disk should be mounted, but none is.
fn seems_unmounted(dir: &Path, fstab: &str, device: impl Fn(&Path) -> Option<u64>) -> bool {
    let lines = fstab.lines().filter(|line| !line.trim_start().starts_with('#'));
    let listed =
        lines.filter_map(|line| Some(line.split_whitespace().nth(1)?.replace("\\040", " ")));
    listed.chain(MOUNT_PLACES.map(str::to_owned)).any(|place| {
        let place = Path::new(&place);
        dir.starts_with(place) && place.parent().is_some_and(|above| device(above) == device(dir))
    })
}

/// Refuses a source that does not continue the mirror's base, unless the user accepts it.
pub(super) fn check_new_source(job: &Job<'_>, base: Origin, now: Origin) -> anyhow::Result<()> {
    let (source, destination) = (quoted(&job.source), quoted(&job.destination));
    // A new cluster that has no files yet must not empty the backup of a lost one.
    ensure!(
        base.cluster == now.cluster || job.new_source && !Dir::open(&job.source)?.names()?.is_empty(),
        Trouble::OtherSource.with(format!(
            "{destination} is a mirror of another cluster: first get its files back with `okapifs mirror --restore {destination} {source}`, and then add --new-source; or choose another destination"
        ))
    );
    ensure!(
        job.new_source || base.is_same_directory(now),
        Trouble::OtherSource.with(format!(
            "{destination} is a mirror of another directory than {source}: choose another destination, or add --new-source to replace its files"
        ))
    );
    ensure!(
        job.new_source,
        Trouble::OtherSource.with(format!(
            "the cluster was recovered since the last run, so {destination} may have newer files than {source}: copy back what you need, and then add --new-source"
        ))
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bare_mountpoint_is_recognized() {
        let fstab =
            "UUID=1 / ext4\n# UUID=2 /home ext4\nUUID=3 /my\\040backup ext4\nUUID=4 /data xfs";
        let device = |path: &Path| {
            Some(u64::from(path.starts_with("/data") || path.starts_with("/mnt/usb")))
        };
        let is_bare = |dir: &&str| seems_unmounted(dir.as_ref(), fstab, device);
        let all = ["/home/a", "/data/a", "/mnt/usb/a", "/my backup/a", "/mnt/other", "/media"];
        assert_eq!(Vec::from_iter(all.into_iter().filter(is_bare)), all[3..]);
    }
}
