//! `okapifs volume delete`: removes a volume with its files and its snapshots.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rustix::io::Errno;

use super::options::consent;
use okapifs_config::find::{self, Cluster};
use okapifs_node::locked_volume;
use okapifs_protocol::types::{Sealing, VolumeId};
use okapifs_protocol::wire::admin::{Request, Response, counted};
use okapifs_protocol::wire::containers;
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::task;
use okapifs_text::print;
use okapifs_tools::admin::volumes::Volume;
use okapifs_tools::admin::{self, Admin, payload};

/// How often the deletion of an encrypted volume is announced again.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
/// The filesystem type that statfs(2) reports for FUSE.
const FUSE_MAGIC: rustix::fs::FsWord = 0x6573_5546;

/// Delete a volume with all its files and snapshots.
///
/// This cannot be undone. The command refuses a volume that is protected, or that contains another
/// volume. An encrypted volume can be deleted without its key.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The volume's directory on a mount.
    path: PathBuf,

    /// Do not ask for confirmation.
    #[arg(short, long)]
    yes: bool,
}

pub(super) fn run(
    Arguments { path, yes }: &Arguments,
    cluster: Option<&str>,
) -> anyhow::Result<()> {
    let id = VolumeId::of(find::directory_of(path)?);
    let shown = path.display();
    ensure!(id != VolumeId::ROOT, "{shown} is the root volume, which cannot be deleted");
    let cluster = find::cluster_of(path, cluster)?;
    let target = Target::open(path, id, &cluster)?;
    admin::run(&cluster, async |admin| {
        let volumes = Volume::all(admin).await?;
        let Some(volume) = volumes.iter().find(|volume| volume.status.id == id) else {
            bail!("{shown} is not a volume: remove it with `rm -r`, or see `okapifs volume list`");
        };
        let name = &volume.status.path;
        if let Some(inner) = volumes
            .iter()
            .find(|other| other.status.id != id && Path::new(&other.status.path).starts_with(name))
        {
            bail!("{shown} contains the volume {}: delete that one first", inner.status.path);
        }
        ensure!(
            volume.protection.is_none(),
            "{shown} is protected: end that first with `okapifs volume set {shown} --protect off`"
        );
        if !yes {
            let files = counted(volume.status.used_files.saturating_sub(1), "file");
            consent::confirm(&format!(
                "this would permanently delete {shown} with {files} ({}) and all its snapshots",
                print::bytes(volume.status.used_bytes)
            ))?;
        }
        delete_snapshots(admin, id, name).await?;
        announce(admin, id).await?;
        let removal = async {
            let is_empty = volume.sealing() == Some(Sealing::ContentsAndNames)
                && locked_volume::empty(&cluster, id).await?;
            let removed = task::blocking(move || {
                if !is_empty {
                    target.empty()?;
                }
                target.remove()
            });
            removed.await?.with_context(|| {
                format!("{shown} was not fully deleted; fix the cause and run the command again")
            })
        };
        tokio::select! {
            removed = removal => removed,
            never = keep_announcing(admin, id), if volume.sealing().is_some() => never,
        }
    })?;
    print::line(format_args!("deleted the volume {shown}"));
    Ok(())
}

/// Tells the leader that the volume is being deleted. Containers can no longer use it, and mounts
/// stop waiting for its key.
async fn announce(admin: &Admin, volume: VolumeId) -> anyhow::Result<()> {
    let (directory, change) = (volume.directory(), containers::Change::ForceDelete);
    admin.have_done(&Request::Containers(containers::Request::Change { directory, change })).await
}

/// A new leader does not know that the key was given up, and would let mounts wait for it again.
async fn keep_announcing(admin: &Admin, volume: VolumeId) -> ! {
    loop {
        tokio::time::sleep(ANNOUNCE_INTERVAL).await;
        if let Err(error) = announce(admin, volume).await {
            print::note(format_args!("the deletion waits for the monitors: {error:#}"));
        }
    }
}

async fn delete_snapshots(admin: &Admin, volume: VolumeId, path: &str) -> anyhow::Result<()> {
    let directory = volume.directory();
    admin.have_done(&Request::SetHistory { directory, days: 0 }).await?;
    let snapshots = payload!(admin.ask(&Request::Snapshots).await?, Response::Snapshots)?;
    for snapshot in snapshots.into_iter().filter(|snapshot| snapshot.volume == path) {
        admin.have_done(&Request::DeleteSnapshot { directory, name: snapshot.name }).await?;
    }
    Ok(())
}

/// A volume's directory and its parent. Both stay open, because a user can replace any part of the
/// path with a symbolic link while the command runs.
struct Target {
    id: VolumeId,
    parent: Dir,
    name: OsString,
    dir: Dir,
}

impl Target {
    /// Opens `path`, and checks that it still leads to this volume of this cluster.
    fn open(path: &Path, id: VolumeId, cluster: &Cluster) -> anyhow::Result<Self> {
        let shown = path.display();
        let real = path.canonicalize().with_context(|| format!("{shown} cannot be read"))?;
        let mountpoint = || {
            format!("{shown} is a mountpoint: name the volume on a mount of the directory above it")
        };
        let (parent, name) = real.parent().zip(real.file_name()).with_context(mountpoint)?;
        let parent = Dir::open(parent)?;
        let dir = match parent.dir(name) {
            Err(error) if error.is(Errno::XDEV) => bail!(mountpoint()),
            dir => dir?,
        };
        // The owner of a local directory can give it the extended attributes of a volume.
        ensure!(
            rustix::fs::fstatfs(&dir)?.f_type == FUSE_MAGIC,
            "{shown} is not on an OkapiFS mount"
        );
        let ours = cluster.credentials.identity().cluster.to_string();
        ensure!(
            dir.attribute("", "user.okapifs.cluster")?.is_none_or(|found| found == ours)
                && is_volume(&dir, id)?,
            "{shown} has just been replaced, so nothing was deleted"
        );
        Ok(Self { id, parent, name: name.to_owned(), dir })
    }

    fn empty(&self) -> Result<(), PathError> {
        let (progress, removed) = (print::Status::default(), AtomicU64::new(1));
        // A volume may have been created in this one since the command checked for that.
        let is_ours = |dir: &Dir| match dir.number("", "user.okapifs.volume")? {
            Some(volume) if volume != self.id.directory().0 => {
                Err(dir.error("")(io::Error::other("it is another volume")))
            }
            _ => Ok(()),
        };
        self.dir.empty_checked(&is_ours, &|| {
            progress
                .show(format_args!("removed {} files", removed.fetch_add(1, Ordering::Relaxed)));
        })
    }

    /// Removes the emptied directory.
    fn remove(self) -> anyhow::Result<()> {
        let Self { id, parent, name, dir } = self;
        drop(dir);
        ensure!(is_volume(&parent.dir(&name)?, id)?, "the volume has been renamed");
        Ok(parent.remove(&name, true)?)
    }
}

fn is_volume(dir: &Dir, id: VolumeId) -> Result<bool, PathError> {
    Ok(dir.number("", "user.okapifs.ino")? == Some(id.directory().0))
}
