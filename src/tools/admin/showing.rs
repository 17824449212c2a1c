//! Finds the snapshots that show anything at a path, whether or not the path still exists.

use std::fs::File;
use std::path::{Path, PathBuf};

use anyhow::Context;
use rustix::io::Errno;

use crate::restore::Place;
use okapifs_protocol::types::VolumeId;
use okapifs_runtime::system::beneath::{Dir, PathError, if_there};
use okapifs_runtime::system::mount_sync::sync_mount;

/// A path, and the volumes whose snapshots may show it.
pub struct Showing {
    path: PathBuf,
    /// The nearest directory that exists: the path itself, or one above it.
    pub nearest: PathBuf,
    /// Innermost first. An outer volume's snapshots show the path if they cover the inner volume,
    /// or are older than it.
    pub volumes: Vec<VolumeId>,
}

impl Showing {
    pub fn of(path: &Path) -> anyhow::Result<Self> {
        let path = resolved(path)?;
        let (mut nearest, mut volumes) = (None, Vec::new());
        for above in path.ancestors().skip(usize::from(path.is_symlink())) {
            let Some(dir) = if_there(Dir::open(above))? else { continue };
            let Some(volume) = volume_of(&dir)? else { break };
            nearest.get_or_insert_with(|| above.to_owned());
            if !volumes.contains(&volume) {
                volumes.push(volume);
            }
        }
        let nearest = nearest.with_context(|| {
            format!("{} is not on an OkapiFS mount: name a path on one", path.display())
        })?;
        // A removal that is still in the mount's memory would cause one more snapshot.
        File::open(&nearest).and_then(|dir| sync_mount(&dir)).with_context(|| {
            format!("recent changes in {} are not saved; run the command again", nearest.display())
        })?;
        Ok(Self { path, nearest, volumes })
    }

    /// Returns true if that snapshot of that volume shows the path.
    pub fn is_in(&self, volume: VolumeId, name: &str) -> anyhow::Result<bool> {
        // Snapshots of different volumes may have the same name.
        let open = |path: &Path| {
            let dir = Dir::open(path)?;
            if volume_of(&dir)? == Some(volume) { Ok(dir) } else { Err(dir.error("")(Errno::XDEV)) }
        };
        Ok(Place::in_snapshot(&self.path, name, &open)?.is_some())
    }
}

/// Returns a directory's volume, or `None` if it is on another filesystem.
pub fn volume_of(dir: &Dir) -> Result<Option<VolumeId>, PathError> {
    Ok(dir.number("", "user.okapifs.volume")?.map(VolumeId))
}

/// Makes a path absolute, and resolves the links and `..` in the directories that still exist.
fn resolved(path: &Path) -> anyhow::Result<PathBuf> {
    let path = std::path::absolute(path)?;
    for above in path.ancestors().skip(usize::from(path.file_name().is_some())) {
        if let Ok(real) = above.canonicalize() {
            return Ok(real.join(path.strip_prefix(above)?).components().collect());
        }
    }
    Ok(path)
}
