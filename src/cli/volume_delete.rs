//! `okapifs volume delete`: removes a volume with its files and its snapshots.

use std::convert::Infallible;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use super::options::consent;
use crate::env::task;
use crate::host::config::find;
use crate::host::text::print;
use crate::node::locked_volume;
use crate::tools::admin::volumes::Volume;
use crate::tools::admin::{self, Admin, payload};
use crate::types::level::CONTAINERS_LEVEL;
use crate::types::{Sealing, VolumeId};
use crate::wire::admin::{Request, Response, counted};
use crate::wire::containers;

/// How often the deletion of an encrypted volume is announced again.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);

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
    let real = path.canonicalize().with_context(|| format!("{} cannot be read", path.display()))?;
    let (shown, device) = (path.display(), fs::metadata(&real)?.dev());
    let is_mountpoint = real
        .parent()
        .is_none_or(|parent| fs::metadata(parent).is_ok_and(|parent| parent.dev() != device));
    ensure!(id != VolumeId::ROOT, "{shown} is the root volume, which cannot be deleted");
    ensure!(
        !is_mountpoint,
        "{shown} is a mountpoint: name the volume on a mount of the directory above it"
    );
    let cluster = find::cluster_of(path, cluster)?;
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
            if volume.sealing() == Some(Sealing::ContentsAndNames)
                && locked_volume::empty(&cluster, id).await?
            {
                return fs::remove_dir(&real).with_context(|| failed(&real));
            }
            let root = real.clone();
            task::blocking(move || remove_tree(&root, device)).await?
        };
        tokio::select! {
            removed = removal => removed,
            never = keep_announcing(admin, id), if volume.sealing().is_some() => match never {},
        }
    })?;
    print::line(format_args!("deleted the volume {shown}"));
    Ok(())
}

/// Tells the leader that the volume is being deleted. Containers can no longer use it, and mounts
/// stop waiting for its key.
async fn announce(admin: &Admin, volume: VolumeId) -> anyhow::Result<()> {
    if admin.level() < CONTAINERS_LEVEL {
        return Ok(());
    }
    let (directory, change) = (volume.directory(), containers::Change::ForceDelete);
    admin.have_done(&Request::Containers(containers::Request::Change { directory, change })).await
}

/// A new leader does not know that the key was given up, and would let mounts wait for it again.
async fn keep_announcing(admin: &Admin, volume: VolumeId) -> Infallible {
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

/// Like `rm -r --one-file-system`.
fn remove_tree(root: &Path, device: u64) -> anyhow::Result<()> {
    let (progress, mut removed) = (print::Status::new(), 0);
    // A directory is visited twice: first to empty it, and then to remove it.
    let mut pending = vec![(root.to_owned(), false)];
    while let Some((dir, is_emptied)) = pending.pop() {
        if is_emptied {
            fs::remove_dir(&dir).with_context(|| failed(&dir))?;
            continue;
        }
        let found = fs::symlink_metadata(&dir).with_context(|| failed(&dir))?;
        ensure!(
            found.is_dir() && found.dev() == device,
            "another filesystem is mounted at {}: unmount it first",
            dir.display()
        );
        pending.push((dir.clone(), true));
        for entry in fs::read_dir(&dir).with_context(|| failed(&dir))? {
            let entry = entry.with_context(|| failed(&dir))?;
            if entry.file_type()?.is_dir() {
                pending.push((entry.path(), false));
            } else {
                fs::remove_file(entry.path()).with_context(|| failed(&entry.path()))?;
                removed += 1;
                progress.show(format_args!("removed {removed} files"));
            }
        }
    }
    Ok(())
}

fn failed(path: &Path) -> String {
    format!("{} cannot be removed; fix that and run the command again", path.display())
}
