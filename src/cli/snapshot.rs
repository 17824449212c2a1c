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
    /// It has all that was written before, by whichever machine.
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
        Command::Create(Which { name, path }) => {
            let directory = find::directory_of(path)?;
            let request = Request::CreateSnapshot { directory, name: name.clone() };
            change(path, cluster, &request, name)
        }
        Command::Delete(Which { name, path }) => {
            let directory = find::directory_of(path)?;
            let request = Request::DeleteSnapshot { directory, name: name.clone() };
            change(path, cluster, &request, name)?;
            print::line(format_args!("deleted snapshot {name} of {}", path.display()));
            Ok(())
        }
        Command::List { path, json } => list(path.as_deref(), *json, cluster),
    }
}

/// Makes or deletes the snapshot of that name. The answer may be lost with a leader: the next one is asked again, and refuses what is
/// done.
fn change(path: &Path, cluster: Option<&str>, request: &Request, name: &str) -> anyhow::Result<()> {
    let cluster = find::cluster_of(path, cluster)?;
    block_on(async {
        let admin = Admin::connect_at(&cluster, LEVEL).await?;
        let count = async || {
            let snapshots = all(&admin).await?;
            anyhow::Ok(snapshots.iter().filter(|snapshot| snapshot.name == name).count())
        };
        let before = count().await?;
        match admin.have_done(request).await {
            Err(_) if count().await? != before => Ok(()),
            done => done.with_context(|| path.display().to_string()),
        }
    })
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
