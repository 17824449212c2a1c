//! `okapifs snapshot`: what a volume was.

use std::path::{Path, PathBuf};

use anyhow::Context;

use super::cluster::admin::{Admin, block_on, unexpected};
use super::cluster::find;
use super::text::{print, when};
use crate::wire::admin::{Request, Response, SnapshotStatus};

/// Snapshots of volumes: how files were, in the directory `.snapshot`.
///
/// Every directory of a volume with snapshots has a `.snapshot`, which no listing shows: `ls DIR/.snapshot`, and
/// `cp -a DIR/.snapshot/NAME/FILE .` brings a file back. A snapshot takes no room until something that it shows is changed or removed.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// Make a snapshot of a volume.
    ///
    /// It includes all earlier writes from every machine. If a mount is out of reach, the command names it in a warning.
    Create(Which),
    /// Delete a snapshot, and free what it alone has kept.
    Delete(Which),
    /// Show all snapshots.
    List {
        /// A path inside a mount: its cluster.
        path: Option<PathBuf>,

        /// Print JSON (described in docs/snapshots.md).
        #[arg(long)]
        json: bool,
    },
}

/// Which snapshot.
#[derive(clap::Args, Debug)]
pub(super) struct Which {
    /// Its name, which begins with a letter.
    name: String,

    /// The volume's directory, on a mount: the mountpoint itself, or one of `okapifs volume list`.
    path: PathBuf,
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    match command {
        Command::Create(Which { name, path }) => create(path, name, cluster),
        Command::Delete(Which { name, path }) => {
            let directory = find::directory_of(path)?;
            let request = Request::DeleteSnapshot { directory, name: name.clone() };
            let cluster = find::cluster_of(path, cluster)?;
            block_on(async {
                let admin = Admin::connect_at(&cluster, LEVEL).await?;
                admin.have_done(&request).await.with_context(|| path.display().to_string())
            })?;
            print::line(format_args!("deleted snapshot {name} of {}", path.display()));
            Ok(())
        }
        Command::List { path, json } => list(path.as_deref(), *json, cluster),
    }
}

fn create(path: &Path, name: &str, cluster: Option<&str>) -> anyhow::Result<()> {
    let directory = find::directory_of(path)?;
    let request = Request::CreateSnapshot { directory, name: name.to_owned() };
    let cluster = find::cluster_of(path, cluster)?;
    let absent_mounts = block_on(async {
        let admin = Admin::connect_at(&cluster, LEVEL).await?;
        match admin.change(request).await.with_context(|| path.display().to_string())? {
            Response::SnapshotCreated { absent_mounts } => Ok(absent_mounts),
            Response::Done => Ok(Vec::new()),
            _ => Err(unexpected()),
        }
    })?;
    for mount in absent_mounts {
        print::note(format_args!(
            "snapshot {name} may lack unsaved writes of the mount {mount}, which is out of reach; to include them, create another snapshot when that mount is back"
        ));
    }
    Ok(())
}

async fn all(admin: &Admin) -> anyhow::Result<Vec<SnapshotStatus>> {
    match admin.ask(&Request::Snapshots).await? {
        Response::Snapshots(snapshots) => Ok(snapshots),
        _ => Err(unexpected()),
    }
}

/// From this level on there are snapshots.
pub(super) const LEVEL: u32 = 3;

fn list(path: Option<&Path>, json: bool, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = match path {
        Some(path) => find::cluster_of(path, cluster)?,
        None => find::cluster(cluster)?,
    };
    let snapshots = block_on(async { all(&Admin::connect_at(&cluster, LEVEL).await?).await })?;
    if json {
        print::line(serde_json::to_string_pretty(&snapshots)?);
    } else {
        print::table(&rows(snapshots));
    }
    Ok(())
}

fn rows(snapshots: Vec<SnapshotStatus>) -> Vec<Vec<String>> {
    let heading = ["VOLUME", "SNAPSHOT", "MADE"].map(str::to_owned).to_vec();
    let row = |snapshot: SnapshotStatus| {
        vec![snapshot.volume, snapshot.name, when::printed(snapshot.time)]
    };
    std::iter::once(heading).chain(snapshots.into_iter().map(row)).collect()
}
