//! `okapifs volume`: manages volumes, which are directories with their own storage policy.

use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use super::options::consent;
use super::{key, snapshot, volume_delete};
use okapifs_config::find;
use okapifs_config::node_dir::NodeDir;
use okapifs_protocol::types::{Ino, Limit, Sealing, StorageClass, VolumeChanges, VolumeId};
use okapifs_protocol::wire::admin::{
    Request, ServerStatus, VolumeOutlook, VolumeStatus, counted, listed,
};
use okapifs_protocol::wire::retention::{self, Weakening};
use okapifs_text::print;
use okapifs_text::volume::{bytes, class, days, files};
use okapifs_tools::admin::forecast::{Forecast, Work};
use okapifs_tools::admin::volumes::Volume;
use okapifs_tools::admin::{self, Admin, OutcomeUnknown, block_on, protection};

/// Manage volumes: directories with their own redundancy and quotas.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// Create a volume from a new or empty directory.
    ///
    /// Settings that you omit are inherited from the enclosing volume, except for quotas and
    /// protection. Files cannot be renamed or hard-linked across volumes (mv copies them).
    Create {
        #[command(flatten)]
        change: Change,

        /// Like --encrypt, but also encrypt file names, symlink targets and extended attribute
        /// values.
        #[arg(long)]
        encrypt_names: bool,
    },
    /// Change a volume's settings.
    ///
    /// Settings that you omit stay unchanged. Mounts pick up a change within a few seconds. A new
    /// stripe width or storage class then applies to all new writes, and existing data is rewritten
    /// in the background.
    Set {
        #[command(flatten)]
        change: Change,

        /// Rotate the encryption key, for example because the old one has leaked. Existing data is
        /// re-encrypted in the background.
        #[arg(long)]
        new_key: bool,

        /// Also change all volumes inside this one.
        #[arg(short, long)]
        recursive: bool,
    },
    /// Remove a volume's snapshot protection immediately.
    ///
    /// The command uses the keys of this machine's monitors. Run it as root on a majority of the
    /// monitors' machines within one hour. Use it if protected snapshots have filled the cluster,
    /// or if you mistyped the period. Pending changes to the volume's settings are discarded. To
    /// end protection the normal way, use `volume set DIR --protect off`.
    Unprotect {
        /// The volume: its path as `okapifs volume list` prints it, or its directory on a mount.
        volume: PathBuf,

        /// The node's directory [default: the directory given by --cluster, otherwise
        /// /var/lib/okapifs].
        #[arg(long, value_name = "DIR")]
        node: Option<PathBuf>,

        /// Do not ask for confirmation.
        #[arg(short, long)]
        yes: bool,
    },
    Delete(volume_delete::Arguments),
    /// List all volumes with their settings and space usage.
    List {
        /// Select the cluster by a path inside one of its mounts.
        path: Option<PathBuf>,

        /// Print JSON (described in docs/reference/json.md).
        #[arg(long)]
        json: bool,
    },
}

/// A volume and the settings to apply to it.
#[derive(clap::Args, Debug)]
pub(super) struct Change {
    /// The volume's directory on a mount.
    path: PathBuf,

    /// Data shards per stripe when enough servers are up.
    #[arg(long, value_name = "K")]
    data: Option<u8>,

    /// Parity shards per stripe: the number of servers that can fail without data loss.
    #[arg(long, value_name = "M")]
    parity: Option<u8>,

    /// Block writes while servers are down and fewer than this many copies can be stored.
    #[arg(long, value_name = "COPIES")]
    min_copies: Option<u8>,

    /// Store the data on servers of this class (see `okapifs server class`), or `none` for any.
    #[arg(long, value_name = "CLASS", value_parser = class)]
    class: Option<StorageClass>,

    /// Limit the total size of files, excluding parity and holes: 4096, 1.5G (GiB), 300GB, or
    /// `none`.
    #[arg(long, value_name = "BYTES", value_parser = bytes)]
    quota: Option<Limit>,

    /// Limit the number of files and directories, including the volume's own directory, or `none`.
    #[arg(long, value_name = "FILES", value_parser = files)]
    quota_files: Option<Limit>,

    /// How long changed and removed files can be restored: 30d, 2 weeks, or `off`. See `okapifs
    /// history`.
    #[arg(long, value_name = "DAYS", value_parser = days)]
    history: Option<u32>,

    /// Protect one snapshot a day for this long: 7d, 2 weeks, or `off`.
    ///
    /// Protected snapshots cannot be deleted and are not dropped to free space, so writers get
    /// ENOSPC instead. If you shorten the period, set `--history off` or reduce parity, the change
    /// takes effect only after the old period has passed. New volumes do not inherit protection.
    #[arg(long, value_name = "DAYS", value_parser = days)]
    protect: Option<u32>,

    /// Encrypt file contents. The volume must not contain files yet. Run `okapifs key save` first.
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
        Command::Set { change, new_key, recursive } => {
            let nested =
                if *recursive { nested_volumes(&change.path, cluster)? } else { Vec::new() };
            for path in nested {
                set(&Change { path: path.clone(), ..*change }, *new_key, cluster)?;
                print::line(format_args!("changed the nested volume {}", path.display()));
            }
            set(change, *new_key, cluster)
        }
        Command::Unprotect { volume, node, yes } => {
            let node = NodeDir::existing(&find::node_dir(node.as_deref(), cluster)?)?;
            block_on(unprotect(volume, &node, *yes))
        }
        Command::Delete(arguments) => volume_delete::run(arguments, cluster),
        Command::List { path, json } => list(path.as_deref(), *json, cluster),
    }
}

fn set(change: &Change, new_key: bool, cluster: Option<&str>) -> anyhow::Result<()> {
    let directory = find::directory_of(&change.path)?;
    let changes = change.changes();
    if changes == VolumeChanges::default()
        && change.history.is_none()
        && change.protect.is_none()
        && !change.encrypt
        && !new_key
    {
        bail!(
            "nothing to change: pass --history, --protect, --quota, --quota-files, --data, --parity, --min-copies, --class, --encrypt or --new-key"
        );
    }
    let forecast = forecast(change, new_key, directory, cluster)?;
    if change.encrypt {
        encrypt(
            &change.path,
            cluster,
            &Request::Encrypt { directory },
            readable(Sealing::Contents),
        )?;
    }
    if new_key {
        let news = "existing data is being re-encrypted in the background: `okapifs volume list` shows how much is left";
        encrypt(&change.path, cluster, &Request::NewKey { directory }, news)?;
    }
    if changes != VolumeChanges::default() {
        ask(&change.path, cluster, &Request::SetVolume { directory, changes })?;
        explain_lent(&change.path, directory, cluster)?;
    }
    explain_width(change, directory, cluster)?;
    forecast.print();
    set_history(change, directory, cluster)?;
    protect(change, directory, cluster)?;
    explain_pending(change, directory, cluster)
}

/// Returns the paths of the volumes inside a volume, each before the one that contains it.
fn nested_volumes(path: &Path, cluster: Option<&str>) -> anyhow::Result<Vec<PathBuf>> {
    let id = VolumeId::of(find::directory_of(path)?);
    let all = admin::run(&find::cluster_of(path, cluster)?, Admin::volumes)?;
    let Some(own) = all.iter().find(|it| it.id == id) else { return Ok(Vec::new()) };
    let others = all.iter().rev().filter(|it| it.id != id);
    let below =
        others.filter_map(|it| Some((it, Path::new(&it.path).strip_prefix(&own.path).ok()?)));
    let checked = |(volume, below): (&VolumeStatus, &Path)| {
        ensure!(
            find::directory_of(&path.join(below))
                .is_ok_and(|found| VolumeId::of(found) == volume.id),
            "nothing was changed, because the volume {} cannot be opened by that path: change the volumes one by one",
            volume.path
        );
        Ok(path.join(below))
    };
    below.map(checked).collect()
}

/// Estimates the space that is left after the volume's data is rewritten, if it has to be.
fn forecast(
    change: &Change,
    new_key: bool,
    directory: Ino,
    cluster: Option<&str>,
) -> anyhow::Result<Forecast> {
    if !new_key && change.data.is_none() && change.parity.is_none() && change.class.is_none() {
        return Ok(Forecast::default());
    }
    let work = Work::Rewrite(VolumeId::of(directory), change.changes());
    admin::run(&find::cluster_of(&change.path, cluster)?, async |admin| {
        Ok(Forecast::of(admin, work).await)
    })
}

/// Creates a volume. If that definitely fails, a directory that was created for it is removed
/// again.
fn create(change: &Change, sealing: Option<Sealing>, cluster: Option<&str>) -> anyhow::Result<()> {
    let path = &change.path;
    let is_new = match fs::create_dir(path) {
        Ok(()) => true,
        Err(error) if error.kind() == ErrorKind::AlreadyExists => false,
        Err(error) => {
            return Err(error).with_context(|| format!("{} cannot be created", path.display()));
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
        print::note(format_args!("{} was created, but is not a volume: {error}", path.display()));
    }
    let directory = created?;
    print::line(format_args!("created the volume {}", path.display()));
    explain_lent(path, directory, cluster)?;
    explain_width(change, directory, cluster)?;
    protect(change, directory, cluster).context("the volume was created, but --protect failed")
}

/// After a change of the width, says what is really stored, and which nested volumes keep theirs.
fn explain_width(change: &Change, directory: Ino, cluster: Option<&str>) -> anyhow::Result<()> {
    if change.data.is_none() && change.parity.is_none() {
        return Ok(());
    }
    let all = admin::run(&find::cluster_of(&change.path, cluster)?, Volume::all)?;
    let Some(own) = all.iter().find(|it| it.status.id == VolumeId::of(directory)) else {
        return Ok(());
    };
    if let Some(stored) = own.narrowed {
        print::note(format_args!(
            "new stripes are {stored} and take {:.2} times the size of their data, because each shard needs its own failure domain: add machines to get the full width",
            stored.total() as f64 / f64::from(stored.data)
        ));
    }
    let width = |volume: &Volume| (volume.status.data, volume.status.parity);
    let nested = all.iter().filter(|it| Path::new(&it.status.path).starts_with(&own.status.path));
    let others = nested.filter(|it| width(it) != width(own));
    let others = Vec::from_iter(others.map(|it| format!("{} ({})", it.status.path, it.stripes())));
    if !others.is_empty() {
        print::note(format_args!(
            "nested volumes keep their own width: add --recursive if {} should follow",
            listed(&others)
        ));
    }
    Ok(())
}

/// Explains the consequences if a volume is stored on lent servers.
fn explain_lent(path: &Path, directory: Ino, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster_of(path, cluster)?;
    admin::run(&cluster, async |admin| {
        let id = VolumeId::of(directory);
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
        let volumes = Volume::all(admin).await?;
        if volumes.iter().any(|volume| volume.status.id == id && volume.sealing().is_none()) {
            print::note(format_args!(
                "anyone with the disk of {} can read the data on it: a volume created with --encrypt prevents that",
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

/// Sends a request that concerns a volume's keys, and then prints `news`.
fn encrypt(
    path: &Path,
    cluster: Option<&str>,
    request: &Request,
    news: &str,
) -> anyhow::Result<()> {
    let cluster = find::cluster_of(path, cluster)?;
    admin::run(&cluster, async |admin| {
        key::whole_key(admin).await?.into_iter().for_each(print::note);
        admin.have_done(request).await.with_context(|| path.display().to_string())?;
        print::line(format_args!("{}: {news}", path.display()));
        Ok(())
    })
}

fn set_history(change: &Change, directory: Ino, cluster: Option<&str>) -> anyhow::Result<()> {
    let Some(days) = change.history else { return Ok(()) };
    let cluster = find::cluster_of(&change.path, cluster)?;
    admin::run(&cluster, async |admin| {
        let volumes = admin.outlook(&[]).await?.volumes;
        let before = volumes.iter().find(|volume| volume.id == VolumeId::of(directory));
        let path = change.path.display();
        let request = Request::SetHistory { directory, days };
        admin.have_done(&request).await.with_context(|| path.to_string())?;
        let is_pending = days == 0 && admin.protection(VolumeId::of(directory)).await?.is_some();
        if !is_pending
            && before.is_some_and(|was| was.history_since.is_some() && days < was.history_days)
        {
            print::line(match days {
                0 => format!("{path}: deleting its history; named snapshots stay"),
                _ => format!("{path}: deleting history older than {}", counted(days.into(), "day")),
            });
        }
        Ok(())
    })
}

fn protect(change: &Change, directory: Ino, cluster: Option<&str>) -> anyhow::Result<()> {
    let Some(days) = change.protect else { return Ok(()) };
    let (cluster, path) = (find::cluster_of(&change.path, cluster)?, change.path.display());
    admin::run(&cluster, async |admin| {
        let answer = admin::snapshots::request(admin, Request::Protect { directory, days }).await;
        snapshot::warn_of_absent_mounts(
            "the protected snapshot",
            answer.with_context(|| path.to_string())?,
        )?;
        let volumes = Volume::all(admin).await?;
        let own = volumes.iter().find(|volume| volume.status.id == VolumeId::of(directory));
        let Some(Volume { status, protection: Some(protection), .. }) = own else { return Ok(()) };
        if protection.days != days {
            return Ok(());
        }
        let period = counted(days.into(), "day");
        print::line(format_args!("{path}: one snapshot a day is protected for {period}"));
        let is_exposed = |other: &&Volume| {
            other.protection.is_none() && Path::new(&other.status.path).starts_with(&status.path)
        };
        let exposed = volumes.iter().filter(is_exposed).map(|other| other.status.path.as_str());
        let exposed: Vec<&str> = exposed.collect();
        if !exposed.is_empty() {
            print::note(format_args!(
                "the volumes inside it are not protected: set --protect for {} too",
                listed(&exposed)
            ));
        }
        Ok(())
    })
}

/// Says which of the requested changes a protected volume has postponed.
fn explain_pending(change: &Change, directory: Ino, cluster: Option<&str>) -> anyhow::Result<()> {
    let requested = [
        change.protect.map(Weakening::Period),
        (change.history == Some(0)).then_some(Weakening::HistoryOff),
        change.parity.map(Weakening::Parity),
    ];
    if requested.iter().all(Option::is_none) {
        return Ok(());
    }
    let cluster = find::cluster_of(&change.path, cluster)?;
    let protection =
        admin::run(&cluster, async |admin| admin.protection(VolumeId::of(directory)).await)?;
    for (pending, left_s) in protection.map(|protection| protection.pending).unwrap_or_default() {
        if requested.contains(&Some(pending)) {
            print::line(format_args!(
                "{} is protected: {pending} takes effect in {}; `okapifs status` shows it until then",
                change.path.display(),
                retention::time_left(left_s)
            ));
        }
    }
    Ok(())
}

async fn unprotect(path: &Path, node: &NodeDir, yes: bool) -> anyhow::Result<()> {
    let cluster = find::configured(&node.client())?;
    let monitors = node.live_monitors()?;
    ensure!(
        !monitors.is_empty(),
        "this machine has no monitor: run the command as root on the machines that `okapifs monitor list` shows"
    );
    let admin = Admin::connect(&cluster).await?;
    let volumes = admin.volumes().await?;
    let mut found = volumes.iter().find(|volume| Path::new(&volume.path) == path);
    if found.is_none() && path.is_dir() {
        // Refuses a mount of another cluster.
        find::cluster_of(path, Some(&node.client().to_string_lossy()))?;
        let id = VolumeId::of(find::directory_of(path)?);
        found = volumes.iter().find(|volume| volume.id == id);
    }
    let VolumeStatus { id, path, .. } = found.with_context(|| {
        format!("{} is not a volume: `okapifs volume list` shows the volumes", path.display())
    })?;
    if !yes && admin.protection(*id).await?.is_some() {
        consent::confirm(&format!("this lets the protected snapshots of {path} be deleted"))?;
    }
    for monitor in monitors {
        protection::vote(&admin, &find::credentials(&node.of(&monitor))?, *id).await?;
    }
    print::line(match admin.protection(*id).await? {
        None => format!("{path} is no longer protected"),
        Some(protection) => format!(
            "{path} is still protected: within an hour, run the same command on the machines of {}",
            counted(protection.votes_missing, "more monitor")
        ),
    });
    Ok(())
}

fn ask(path: &Path, cluster: Option<&str>, request: &Request) -> anyhow::Result<()> {
    let cluster = find::cluster_of(path, cluster)?;
    admin::run(&cluster, async |admin| {
        admin.have_done(request).await.with_context(|| path.display().to_string())
    })
}

fn list(path: Option<&Path>, json: bool, cluster: Option<&str>) -> anyhow::Result<()> {
    let volumes = admin::run(&find::cluster_at(path, cluster)?, Volume::all)?;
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
        "MAX FILES",
        "HISTORY",
        "ENCRYPTED",
        "PROTECTED",
    ];
    let mut rows = vec![heading.map(str::to_owned).to_vec()];
    rows.extend(volumes.iter().map(|listed @ Volume { status: volume, outlook, .. }| {
        let free = match outlook {
            None => "-".to_owned(),
            Some(VolumeOutlook { takes_writes: false, .. }) => "writes wait".to_owned(),
            Some(outlook) => print::bytes(outlook.free_bytes),
        };
        vec![
            volume.path.clone(),
            listed.stripes(),
            volume.min_copies.to_string(),
            volume.class.clone().unwrap_or_else(|| "any".to_owned()),
            print::bytes(volume.used_bytes),
            free,
            volume.quota_bytes.map_or("none".to_owned(), print::bytes),
            volume.used_files.to_string(),
            volume.quota_files.map_or("none".to_owned(), |most| most.to_string()),
            listed.history(),
            listed.encryption(),
            listed.protected(),
        ]
    }));
    if volumes.iter().any(|volume| volume.claim.is_some()) {
        let claims = volumes.iter().map(|volume| volume.claim.as_deref().unwrap_or("-"));
        for (row, cell) in rows.iter_mut().zip(std::iter::once("CLAIM").chain(claims)) {
            row.push(cell.to_owned());
        }
    }
    rows
}
