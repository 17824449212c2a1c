//! `okapifs snapshot`: creates, deletes and lists snapshots of volumes.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use serde_json::{Value, json};

use super::defaults;
use super::options::consent;
use okapifs_config::find;
use okapifs_protocol::types::VolumeId;
use okapifs_protocol::types::level::NESTED_LEVEL;
use okapifs_protocol::wire::admin::{Request, Response, SnapshotStatus, counted, listed};
use okapifs_protocol::wire::retention::time_left;
use okapifs_text::{print, when};
use okapifs_tools::admin::showing::Showing;
use okapifs_tools::admin::{self, Admin, payload, unexpected};
use okapifs_tools::survey::WHEN_BACK;

/// Create, delete and list snapshots of volumes.
///
/// In a volume with snapshots, every directory has a `.snapshot` directory that does not appear in
/// listings. Browse it with `ls DIR/.snapshot`, and restore a file with `cp -a
/// DIR/.snapshot/NAME/FILE .`. A snapshot uses no space until a file in it is changed or removed.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// Create a snapshot of a volume.
    ///
    /// The snapshot also covers the volumes inside it, and includes all earlier writes from every
    /// machine. If an unreachable mount may have unsaved writes, the command names it, creates
    /// nothing, and exits with status 1. If writes are waiting for servers, the command waits too.
    /// A change through mmap counts as a write once msync(2) or `okapifs sync` has saved it.
    Create(Create),
    /// Delete a snapshot, or all snapshots that contain a path.
    ///
    /// This frees the data that only those snapshots held. Protected snapshots are kept, and the
    /// command then exits with status 1.
    #[command(
        override_usage = "okapifs snapshot delete <NAME> <PATH>\n       okapifs snapshot delete --showing <PATH> [--yes]"
    )]
    Delete(Delete),
    /// List all snapshots.
    List {
        /// Select the cluster by a path inside one of its mounts.
        path: Option<PathBuf>,

        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
}

#[derive(clap::Args, Debug)]
pub(super) struct Create {
    /// The snapshot's name, which must begin with a letter.
    name: String,

    /// The volume's directory on a mount: the mountpoint, or a directory from `okapifs volume
    /// list` [default: the volume of the current directory, or else the only mountpoint].
    path: Option<PathBuf>,

    /// Leave out the volumes inside this one. They cannot be opened in the snapshot.
    #[arg(long)]
    no_nested: bool,

    /// Create the snapshot even if it may lack the unsaved writes of an unreachable mount.
    #[arg(long)]
    force: bool,
}

#[derive(clap::Args, Debug)]
pub(super) struct Delete {
    /// The snapshot's name.
    #[arg(required_unless_present = "showing")]
    name: Option<String>,

    /// The volume's directory on a mount: the mountpoint, or a directory from `okapifs volume
    /// list`.
    #[arg(required_unless_present = "showing")]
    path: Option<PathBuf>,

    /// Delete every snapshot that contains anything at this path, which need not exist any more.
    /// This also deletes the versions of all other files in those snapshots.
    #[arg(long, value_name = "PATH", conflicts_with_all = ["name", "path"])]
    showing: Option<PathBuf>,

    /// Do not ask for confirmation with --showing.
    #[arg(short, long)]
    yes: bool,
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    match command {
        Command::Create(arguments) => create(arguments, cluster),
        Command::Delete(Delete { showing: Some(path), yes, .. }) => {
            let showing = Showing::of(path)?;
            let cluster = find::cluster_of(&showing.nearest, cluster)?;
            admin::run(&cluster, async |admin| delete_showing(admin, path, &showing, *yes).await)
        }
        Command::Delete(Delete { name, path, .. }) => {
            let (name, path) = name.as_ref().zip(path.as_ref()).expect("clap requires both");
            let directory = find::directory_of(path)?;
            let request = Request::DeleteSnapshot { directory, name: name.clone() };
            let cluster = find::cluster_of(path, cluster)?;
            admin::run(&cluster, async |admin| {
                admin.have_done(&request).await.with_context(|| path.display().to_string())
            })?;
            print::line(format_args!("deleted snapshot {name} of {}", path.display()));
            Ok(())
        }
        Command::List { path, json } => list(path.as_deref(), *json, cluster),
    }
}

fn create(arguments: &Create, cluster: Option<&str>) -> anyhow::Result<()> {
    let Create { name, path, no_nested, force } = arguments;
    let path = &path.clone().map_or_else(defaults::volume, Ok)?;
    let (directory, shown) = (find::directory_of(path)?, path.display());
    let answer = admin::run(&find::cluster_of(path, cluster)?, async |admin| {
        let request = match *no_nested || admin.status().await?.level < NESTED_LEVEL {
            true => Request::CreateSnapshot { directory, name: name.clone() },
            false => Request::CreateNestedSnapshot { directory, name: name.clone() },
        };
        let answer = admin::snapshots::request(admin, request).await;
        match answer.with_context(|| shown.to_string())? {
            Response::SnapshotCreated { absent_mounts } if !absent_mounts.is_empty() && !force => {
                admin.have_done(&Request::DeleteSnapshot { directory, name: name.clone() }).await?;
                bail!(
                    "no snapshot was created, because it would lack the unsaved writes of the mount {}, which is out of reach: {WHEN_BACK}; --force creates it without them",
                    listed(&absent_mounts)
                )
            }
            answer => Ok(answer),
        }
    })?;
    print::line(format_args!("created snapshot {name} of {shown}"));
    warn_of_absent_mounts(&format!("snapshot {name}"), answer)
}

/// Prints a warning for each mount whose unsaved writes a new snapshot may lack.
pub(super) fn warn_of_absent_mounts(snapshot: &str, answer: Response) -> anyhow::Result<()> {
    let absent_mounts = match answer {
        Response::SnapshotCreated { absent_mounts } => absent_mounts,
        Response::Done => Vec::new(),
        _ => return Err(unexpected()),
    };
    for mount in absent_mounts {
        print::note(format_args!(
            "{snapshot} may lack unsaved writes of the mount {mount}, which is out of reach; to include them, create another snapshot when that mount is back"
        ));
    }
    Ok(())
}

async fn delete_showing(
    admin: &Admin,
    path: &Path,
    showing: &Showing,
    yes: bool,
) -> anyhow::Result<()> {
    let mut found = Vec::new();
    for one in all(admin).await? {
        if showing.volumes.contains(&one.volume) && showing.is_in(one.volume, &one.status.name)? {
            found.push(one);
        }
    }
    let shown = path.display();
    if found.is_empty() {
        print::line(format_args!("no snapshot shows {shown}"));
        return Ok(());
    }
    print::table(&rows(&found));
    let (protected, doomed): (Vec<_>, Vec<_>) =
        found.iter().partition(|one| one.protected_s.is_some());
    if !doomed.is_empty() {
        let count = counted(doomed.len() as u64, "snapshot");
        if !yes {
            consent::confirm(&format!(
                "this deletes {count}, with the versions of all other files"
            ))?;
        }
        for one in doomed {
            one.delete(admin).await?;
        }
        print::line(format_args!("deleted {count} that showed {shown}"));
    }
    if path.symlink_metadata().is_ok() {
        print::note(format_args!("{shown} still exists, so new snapshots will show it again"));
    }
    let names: Vec<&str> = protected.iter().map(|one| one.status.name.as_str()).collect();
    let left_s = protected.iter().filter_map(|one| one.protected_s).max().unwrap_or(0);
    ensure!(
        names.is_empty(),
        "{shown} stays in the protected {} {}: run the command again in {}, or see `okapifs volume unprotect --help`",
        if names.len() == 1 { "snapshot" } else { "snapshots" },
        listed(&names),
        time_left(left_s)
    );
    Ok(())
}

/// A snapshot in a listing.
struct Listed {
    volume: VolumeId,
    status: SnapshotStatus,
    /// The remaining protection time in seconds.
    protected_s: Option<u64>,
}

impl Listed {
    /// Deletes the snapshot. It is not an error if thinning has deleted it since it was listed.
    async fn delete(&self, admin: &Admin) -> anyhow::Result<()> {
        let (directory, name) = (self.volume.directory(), self.status.name.clone());
        match admin.have_done(&Request::DeleteSnapshot { directory, name }).await {
            Err(error) if all(admin).await?.iter().any(|one| one.status == self.status) => {
                Err(error.context(format!("snapshot {} was not deleted", self.status.name)))
            }
            _ => Ok(()),
        }
    }

    fn json(&self) -> Value {
        let mut told = json!(self.status);
        told["protected"] = json!(self.protected_s.is_some());
        told["protected_seconds_left"] = json!(self.protected_s);
        told
    }
}

async fn all(admin: &Admin) -> anyhow::Result<Vec<Listed>> {
    let snapshots = payload!(admin.ask(&Request::Snapshots).await?, Response::Snapshots)?;
    let (volumes, protections) = (admin.volumes().await?, admin.protections().await?);
    let listed = |status: SnapshotStatus| {
        let volume = volumes.iter().find(|volume| volume.path == status.volume)?.id;
        let protection = protections.iter().find(|one| one.volume == volume);
        let mut protected = protection.into_iter().flat_map(|protection| &protection.snapshots);
        let protected_s = protected.find(|(name, _)| *name == status.name).map(|(_, left)| *left);
        Some(Listed { volume, status, protected_s })
    };
    Ok(snapshots.into_iter().filter_map(listed).collect())
}

fn list(path: Option<&Path>, json: bool, cluster: Option<&str>) -> anyhow::Result<()> {
    let snapshots = admin::run(&find::cluster_at(path, cluster)?, all)?;
    if json {
        let snapshots: Vec<Value> = snapshots.iter().map(Listed::json).collect();
        print::line(serde_json::to_string_pretty(&snapshots)?);
    } else {
        print::table(&rows(&snapshots));
    }
    Ok(())
}

fn rows(snapshots: &[Listed]) -> Vec<Vec<String>> {
    let heading = ["VOLUME", "SNAPSHOT", "MADE", "PROTECTED"].map(str::to_owned).to_vec();
    let row = |Listed { status, protected_s, .. }: &Listed| {
        let protected =
            protected_s.map_or("no".to_owned(), |left| format!("for {}", time_left(left)));
        vec![status.volume.clone(), status.name.clone(), when::printed(status.time), protected]
    };
    std::iter::once(heading).chain(snapshots.iter().map(row)).collect()
}
