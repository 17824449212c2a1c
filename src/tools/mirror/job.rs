//! The paths and options of a run.

use std::path::{Path, PathBuf};

use super::trouble::{Trouble, Troubled};
use okapifs_config::find::{self, Cluster};
use okapifs_text::path::quoted;

#[derive(Clone)]
#[expect(clippy::struct_excessive_bools, reason = "they are the command's flags")]
pub struct Job<'a> {
    /// Both paths are absolute.
    pub source: PathBuf,
    pub destination: PathBuf,
    /// As `--cluster`.
    pub cluster: Option<&'a str>,
    /// The time between runs, if it changes.
    pub every_s: Option<u64>,
    /// Whether a schedule has started the run. It then never creates a destination.
    pub is_scheduled: bool,
    /// The paths of `--exclude`, if the command names a list.
    pub exclude: Option<&'a [PathBuf]>,
    /// The list that this machine's schedule has for the destination, if there is one.
    pub scheduled_exclude: Option<&'a [PathBuf]>,
    pub verify: bool,
    pub in_place: bool,
    pub new_source: bool,
    pub new_destination: bool,
    /// Is called once the source and the destination have passed all checks. It gets the path under
    /// which the mirror was recorded, which may be another path to the same directory, and the run's
    /// exclusions.
    pub accepted: &'a (dyn Fn(&Path, Vec<PathBuf>) -> anyhow::Result<()> + Sync),
}

impl Job<'_> {
    /// Returns the cluster, even if the source is not mounted or no longer exists.
    pub fn any_cluster(&self) -> anyhow::Result<Cluster> {
        let nearest = self.source.ancestors().find(|dir| dir.exists()).unwrap_or(&self.source);
        find::cluster_of(nearest, self.cluster).or_else(|_| find::cluster(self.cluster))
    }

    pub(super) fn unplugged(&self) -> Troubled {
        Trouble::Disk.with(format!(
            "{} has stopped working: check its disk, mount it again, and repeat the command",
            quoted(&self.destination)
        ))
    }
}
