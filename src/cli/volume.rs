//! `okapifs volume`: directories that policy hangs on.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use super::cluster::admin::{Admin, OutcomeUnknown, block_on};
use super::cluster::find;
use super::cluster::volumes::Volume;
use super::text::{duration, print, size, words};
use super::{key, snapshot};
use crate::types::{Ino, Limit, Sealing, StorageClass, VolumeChanges, VolumeId, sealed};
use crate::wire::admin::{Request, ServerStatus, VolumeOutlook, counted, listed};

/// Volumes: directories with a stripe width and quotas of their own.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// Make a new or an empty directory a volume.
    ///
    /// What is not said is as in the volume that the directory lies in, but for quotas: those are not inherited.
    /// Files are not renamed or linked from one volume to another (mv copies them). Removing the empty directory
    /// removes the volume.
    Create {
        #[command(flatten)]
        change: Change,

        /// As --encrypt, and names, targets of links and values of extended attributes, too.
        #[arg(long)]
        encrypt_names: bool,
    },
    /// Change a volume; what is not said stays as it is.
    ///
    /// Mounts hear of a change within a few seconds. A new width or class is that of all that is written then; what is
    /// there already is written anew in the background.
    Set {
        #[command(flatten)]
        change: Change,

        /// Encrypt with another key, because somebody has the old one. What is there follows in the background.
        #[arg(long)]
        new_key: bool,
    },
    /// Show all volumes, what they ask of their data, and how full they are.
    List {
        /// A path inside a mount: its cluster.
        path: Option<PathBuf>,

        /// Print JSON (described in docs/access.md).
        #[arg(long)]
        json: bool,
    },
}

/// Which volume, and how it is to be.
#[derive(clap::Args, Debug)]
pub(super) struct Change {
    /// Its directory, on a mount.
    path: PathBuf,

    /// Data shards of a stripe when enough servers are up.
    #[arg(long, value_name = "K")]
    data: Option<u8>,

    /// Parity shards of a stripe: how many servers may be lost.
    #[arg(long, value_name = "M")]
    parity: Option<u8>,

    /// With fewer copies than this (while servers are down) writes wait.
    #[arg(long, value_name = "COPIES")]
    min_copies: Option<u8>,

    /// Have the data on servers of this class (`okapifs server class`), or on any: `none`.
    #[arg(long, value_name = "CLASS", value_parser = class)]
    class: Option<StorageClass>,

    /// Most bytes of files, parity and holes not counted: 4096, 1.5G (GiB), 300GB, or `none`.
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    quota: Option<Limit>,

    /// Most files and directories, its own included, or `none`.
    #[arg(long, value_name = "FILES", value_parser = files)]
    quota_files: Option<Limit>,

    /// How long changed and removed files can be restored: 30d, 2 weeks, or `off`. See `okapifs history`.
    #[arg(long, value_name = "DAYS", value_parser = days)]
    history: Option<u32>,

    /// Encrypt what files contain; only while there are none. `okapifs key save` comes first.
    #[arg(long)]
    encrypt: bool,
}

impl Change {
    fn changes(&self) -> VolumeChanges {
        VolumeChanges {
            data: self.data,
            parity: self.parity,
            min_copies: self.min_copies,
            class: self.class,
            bytes_max: self.quota,
            files_max: self.quota_files,
        }
    }
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    match command {
        Command::Create { change, encrypt_names: true } => {
            create(change, Some(Sealing::ContentsAndNames), cluster)
        }
        Command::Create { change, .. } => {
            create(change, change.encrypt.then_some(Sealing::Contents), cluster)
        }
        Command::Set { change, new_key } => {
            let directory = find::directory_of(&change.path)?;
            let changes = change.changes();
            if changes == VolumeChanges::default()
                && change.history.is_none()
                && !change.encrypt
                && !new_key
            {
                bail!(
                    "nothing was said to change: name --history, --quota, --quota-files, --data, --parity, --min-copies, --class, --encrypt or --new-key"
                );
            }
            if change.encrypt {
                encrypt(
                    &change.path,
                    cluster,
                    &Request::Encrypt { directory },
                    readable(Sealing::Contents),
                )?;
            }
            if *new_key {
                let news = "what is there is encrypted anew in the background: `okapifs volume list` shows how much is left";
                encrypt(&change.path, cluster, &Request::NewKey { directory }, news)?;
            }
            if changes != VolumeChanges::default() {
                ask(&change.path, cluster, &Request::SetVolume { directory, changes })?;
                explain_lent(&change.path, directory, cluster)?;
            }
            set_history(change, directory, cluster)
        }
        Command::List { path, json } => list(path.as_deref(), *json, cluster),
    }
}

/// A directory that was made for it goes again when it cannot be a volume.
fn create(change: &Change, sealing: Option<Sealing>, cluster: Option<&str>) -> anyhow::Result<()> {
    let path = &change.path;
    let is_new = match fs::create_dir(path) {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        Err(error) => {
            return Err(error).with_context(|| format!("{} cannot be made", path.display()));
        }
    };
    let created = find::directory_of(path).and_then(|directory| {
        let changes = change.changes();
        match sealing {
            None => ask(path, cluster, &Request::CreateVolume { directory, changes })?,
            Some(sealing) => {
                let request = Request::CreateEncrypted { directory, changes, sealing };
                encrypt(path, cluster, &request, readable(sealing))?;
            }
        }
        set_history(change, directory, cluster)
            .context("--history could not be applied to the new volume")
            .map(|()| directory)
    });
    if created.as_ref().is_err_and(|error| !error.is::<OutcomeUnknown>())
        && is_new
        && let Err(error) = fs::remove_dir(path)
    {
        print::note(format_args!("{} was made and is no volume: {error}", path.display()));
    }
    explain_lent(path, created?, cluster)
}

/// Says what follows from it if a volume lies on other people's computers.
fn explain_lent(path: &Path, directory: Ino, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster_of(path, cluster)?;
    block_on(async {
        let (admin, id) = (Admin::connect(&cluster).await?, VolumeId::of(directory));
        let entry = admin.placement().await?.volume(id).copied();
        let Some(entry) = entry.filter(|entry| entry.class == StorageClass::LENT) else {
            return Ok(());
        };
        let servers = admin.status().await?.servers.into_iter();
        let lent: Vec<String> = servers.filter(ServerStatus::is_lent).map(|one| one.name).collect();
        let parity = entry.stripe_width(lent.len(), u32::MAX).map_or(0, |width| width.parity);
        print::line(format_args!(
            "{}: {parity} of the {} may be away at once; writing needs {}",
            path.display(),
            counted(lent.len() as u64, "lending computer"),
            entry.min_copies.clamp(1, entry.width.parity.saturating_add(1)),
        ));
        let volumes = Volume::all(&admin).await?;
        if volumes.iter().any(|volume| volume.status.id == id && volume.sealing().is_none()) {
            print::note(format_args!(
                "whoever has the disk of {} can read what lies there: a volume that is made with --encrypt prevents that",
                listed(&lent)
            ));
        }
        Ok(())
    })
}

fn readable(sealing: Sealing) -> &'static str {
    match sealing {
        Sealing::Contents => {
            "contents are encrypted; names, links, extended attributes, sizes, owners and times are not"
        }
        Sealing::ContentsAndNames => {
            "contents and names are encrypted; sizes, owners, times and the shape of the tree are not"
        }
    }
}

/// Has something done about a volume's keys, and tells `news`.
fn encrypt(
    path: &Path,
    cluster: Option<&str>,
    request: &Request,
    news: &str,
) -> anyhow::Result<()> {
    let cluster = find::cluster_of(path, cluster)?;
    block_on(async {
        let admin = Admin::connect_at(&cluster, sealed::LEVEL).await?;
        key::warn_of_whole_key(&admin).await?;
        admin.have_done(request).await.with_context(|| path.display().to_string())?;
        print::line(format_args!("{}: {news}", path.display()));
        Ok(())
    })
}

fn set_history(change: &Change, directory: Ino, cluster: Option<&str>) -> anyhow::Result<()> {
    let Some(days) = change.history else { return Ok(()) };
    let cluster = find::cluster_of(&change.path, cluster)?;
    block_on(async {
        let admin = Admin::connect_at(&cluster, snapshot::LEVEL).await?;
        let volumes = admin.outlook(&[]).await?.unwrap_or_default().volumes;
        let before = volumes.iter().find(|volume| volume.id == VolumeId::of(directory));
        let path = change.path.display();
        let request = Request::SetHistory { directory, days };
        admin.have_done(&request).await.with_context(|| path.to_string())?;
        if before.is_some_and(|was| was.history_since.is_some() && days < was.history_days) {
            print::line(match days {
                0 => format!("{path}: deleting its history; named snapshots stay"),
                _ => format!("{path}: deleting history older than {}", counted(days.into(), "day")),
            });
        }
        Ok(())
    })
}

fn ask(path: &Path, cluster: Option<&str>, request: &Request) -> anyhow::Result<()> {
    let cluster = find::cluster_of(path, cluster)?;
    block_on(async {
        let done = Admin::connect(&cluster).await?.have_done(request).await;
        done.with_context(|| path.display().to_string())
    })
}

fn list(path: Option<&Path>, json: bool, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster_at(path, cluster)?;
    let volumes = block_on(async { Volume::all(&Admin::connect(&cluster).await?).await })?;
    if json {
        let volumes: Vec<_> = volumes.iter().map(Volume::json).collect();
        print::line(serde_json::to_string_pretty(&volumes)?);
    } else {
        print::table(&rows(&volumes));
    }
    Ok(())
}

fn rows(volumes: &[Volume]) -> Vec<Vec<String>> {
    let heading = [
        "VOLUME",
        "STRIPES",
        "MIN COPIES",
        "CLASS",
        "USED",
        "FREE",
        "QUOTA",
        "FILES",
        "QUOTA",
        "HISTORY",
        "ENCRYPTED",
    ];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(volumes.iter().map(|listed @ Volume { status: volume, outlook }| {
        let free = match outlook {
            None => "-".to_owned(),
            Some(VolumeOutlook { takes_writes: false, .. }) => "writes wait".to_owned(),
            Some(outlook) => print::bytes(outlook.free_bytes),
        };
        vec![
            volume.path.clone(),
            format!("{}+{}", volume.data, volume.parity),
            volume.min_copies.to_string(),
            volume.class.clone().unwrap_or_else(|| "any".to_owned()),
            print::bytes(volume.used_bytes),
            free,
            volume.quota_bytes.map_or("none".to_owned(), print::bytes),
            volume.used_files.to_string(),
            volume.quota_files.map_or("none".to_owned(), |most| most.to_string()),
            listed.history(),
            listed.encryption(),
        ]
    }));
    rows
}

fn bytes(text: &str) -> Result<Limit, String> {
    if words::is_unlimited(text) { Ok(Limit::None) } else { size::parse(text).map(Limit::AtMost) }
}

fn files(text: &str) -> Result<Limit, String> {
    if words::is_unlimited(text) { Ok(Limit::None) } else { size::count(text).map(Limit::AtMost) }
}

fn days(text: &str) -> Result<u32, String> {
    let days = Some(duration::days(text)?).filter(|days| *days <= 3650);
    days.ok_or_else(|| "history is kept for ten years at most: write 3650d or less".to_owned())
}

/// `volume list` prints `any` for a volume without a class.
fn class(text: &str) -> Result<StorageClass, String> {
    match words::tidy(text).to_lowercase().as_str() {
        "any" => Ok(StorageClass::NONE),
        name => name.parse(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_may_be_lifted() {
        for text in ["none", "off", "Unlimited"] {
            assert_eq!((bytes(text), files(text)), (Ok(Limit::None), Ok(Limit::None)));
        }
        assert_eq!(bytes("1.5G"), Ok(Limit::AtMost(3 << 29)));
        bytes("").expect_err("nothing");
        assert_eq!((files("7"), files("7K")), (Ok(Limit::AtMost(7)), Ok(Limit::AtMost(7000))));
        assert_eq!(["off", "none", "30d", "7"].map(days), [0, 0, 30, 7].map(Ok));
        assert!(["d", "11y", "unlimited"].into_iter().all(|text| days(text).is_err()));
        assert_eq!((class("any"), class("SSD")), (Ok(StorageClass::NONE), "ssd".parse()));
    }
}
