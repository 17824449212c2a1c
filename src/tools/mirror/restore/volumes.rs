//! Creates the volumes of a mirror in another cluster, as far as that cluster can provide them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context, anyhow, ensure};

use crate::admin::volumes::{Volume, is_key_new};
use crate::admin::{self, Admin, quotas};
use crate::mirror::layout::{Layout, Limits, Settings};
use crate::mirror::report::Progress;
use crate::survey::Tree;
use okapifs_config::find::Cluster;
use okapifs_protocol::types::level::OWNER_QUOTA_LEVEL;
use okapifs_protocol::types::{
    Ino, Limit, PlacementMap, Sealing, ServerDuty, StorageClass, VolumeChanges, VolumeEntry,
    VolumeId, Width,
};
use okapifs_protocol::wire::admin::{Request, counted, listed};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::path::quoted;
use okapifs_text::print;

pub(super) struct Volumes<'a> {
    cluster: &'a Cluster,
    /// The recorded volumes, with the settings that they get here.
    layout: Layout,
}

impl<'a> Volumes<'a> {
    /// Says what the cluster cannot provide, and changes nothing. `nearest` is the directory of the
    /// restore, or its parent if that does not exist yet.
    pub(super) fn plan(
        cluster: &'a Cluster,
        mut layout: Layout,
        nearest: &Tree,
        directory: &Path,
    ) -> anyhow::Result<Self> {
        if layout.0.is_empty() {
            return Ok(Self { cluster, layout });
        }
        let (map, all, level) = ask(cluster, async |it| {
            Ok((it.placement().await?, Volume::all(it).await?, it.status().await?.level))
        })?;
        ensure!(
            layout.0.values().all(|it| it.encrypted.is_none()) || !ask(cluster, is_key_new)?,
            "the mirror has encrypted volumes, so this cluster needs a master key: run `okapifs key save FILE` first"
        );
        let around = all.iter().find(|it| it.status.id == nearest.volume);
        let inherited = around.and_then(Volume::sealing);
        let existing =
            around.filter(|it| directory.exists() && it.status.id.directory() == nearest.top);
        let top = layout.0.get(Path::new("")).and_then(|it| it.encrypted);
        ensure!(
            existing.is_none() || top <= inherited.max(Some(Sealing::Contents)),
            "the mirror's names were encrypted, but those in the volume {} are not: restore into a new directory",
            quoted(directory)
        );

        // The volumes of which each sentence is true.
        let mut notes = BTreeMap::<String, Vec<String>>::new();
        let mut note = |path: &Path, text: String| {
            notes
                .entry(text)
                .or_default()
                .push(quoted(&directory.join(path).components().collect::<PathBuf>()));
        };
        let has_secret_names = |it: Option<Sealing>| it == Some(Sealing::ContentsAndNames);
        let recorded = layout.clone();
        layout.0.retain(|path, _| {
            let mut above = path.ancestors().skip(1).filter_map(|dir| recorded.0.get(dir));
            let is_existing = existing.is_some() && path == Path::new("");
            let is_hidden = has_secret_names(inherited) && !is_existing
                || above.any(|it| has_secret_names(it.encrypted));
            if is_hidden {
                note(path, "a volume with encrypted names cannot contain volumes, so ordinary directories take their place".to_owned());
            }
            !is_hidden
        });
        for (path, settings) in &mut layout.0 {
            if level < OWNER_QUOTA_LEVEL && !std::mem::take(&mut settings.owner_quotas).is_empty() {
                note(path, "the cluster needs an upgrade for the quotas of users and groups, so they are not set for".to_owned());
            }
            let existing = existing.filter(|_| path == Path::new(""));
            if existing.is_some() {
                note(path, "the mirror's stripe width, class, quota and history replace the present ones of".to_owned());
            }
            for text in fit(settings, &map).into_iter().chain(spare(settings, existing)) {
                note(path, text);
            }
        }
        for (text, paths) in notes {
            print::note(format_args!("{text}: {}", listed(&paths)));
        }
        Ok(Self { cluster, layout })
    }

    pub(super) fn count(&self) -> u64 {
        self.layout.0.len() as u64
    }

    /// Makes the directory of the restore a volume, if the mirror's source was one.
    pub(super) fn create_top(&self, top: &Dir) -> anyhow::Result<()> {
        self.each(top, |path| path == Path::new(""), create)
    }

    pub(super) fn create_nested(&self, top: &Dir) -> anyhow::Result<()> {
        self.each(top, |path| path != Path::new(""), create)
    }

    /// Sets the quotas and the protection.
    pub(super) fn limit(&self, top: &Dir, progress: Progress<'_>) -> anyhow::Result<()> {
        self.each(top, |_| true, async |admin, dir, it| limit(admin, dir, it, progress).await)
    }

    /// Works on some of the volumes. A missing directory is created for root alone.
    fn each(
        &self,
        top: &Dir,
        is_meant: impl Fn(&Path) -> bool,
        work: impl AsyncFn(&Admin, &Dir, &Settings) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        for (path, settings) in self.layout.0.iter().filter(|(path, _)| is_meant(path)) {
            let dir = path.iter().try_fold(top.dir("")?, |dir, name| dir.ensure_dir(name))?;
            ask(self.cluster, async |admin| work(admin, &dir, settings).await).with_context(
                || format!("the volume {} cannot be restored", quoted(&top.path_of(path))),
            )?;
        }
        Ok(())
    }
}

/// Changes the settings under which no file could be written. Returns a sentence for each thing
/// that the servers cannot provide.
fn fit(settings: &mut Settings, map: &PlacementMap) -> Vec<String> {
    let mut notes = Vec::new();
    let domains = |class: StorageClass| {
        let servers = map.servers.iter().filter(|it| it.duty != ServerDuty::Drain);
        BTreeSet::from_iter(servers.filter(|it| class.takes(it.class)).map(|it| &it.domain)).len()
    };
    let (class, needed) = (class_of(settings), usize::from(settings.min_copies));
    let is_too_small = domains(class) < needed && domains(class) < domains(StorageClass::NONE);
    if let Some(class) = settings.class.take_if(|_| is_too_small) {
        notes.push(format!("too few servers are of the class {class}, so any server is used for"));
    }
    let (class, width) =
        (class_of(settings), Width { data: settings.data, parity: settings.parity });
    let domains = domains(class);
    let has = format!("the servers form {}", counted(domains as u64, "failure domain"));
    if (1..needed).contains(&domains) {
        settings.min_copies = domains as u8;
        notes.push(format!("{has}, so --min-copies is {domains} instead of {needed} for"));
    }
    let (id, min_copies) = (VolumeId::of(Ino::ROOT), settings.min_copies);
    let entry = VolumeEntry { id, width, min_copies, class, is_limited: false };
    if let Some(stored) = entry.stripe_width(domains, u32::MAX).filter(|it| *it != width) {
        notes.push(format!("{has}, so the stripes are {stored} instead of {width} for"));
    }
    if settings.limits.is_none() {
        notes.push("a client that is restricted to a subtree made the mirror, and recorded no volume quota, history or protection for".to_owned());
    }
    notes
}

/// Keeps the longer history of an existing volume that has deleted files in it.
fn spare(settings: &mut Settings, existing: Option<&Volume>) -> Option<String> {
    let (limits, present) = (settings.limits.as_mut()?, existing?.outlook.as_ref()?);
    (present.kept_bytes > 0 && present.history_days > limits.history_days).then(|| {
        limits.history_days = present.history_days;
        "a shorter history would delete old files, so the present one stays for".to_owned()
    })
}

/// Makes a directory a volume with these settings, but without a quota.
async fn create(admin: &Admin, dir: &Dir, settings: &Settings) -> anyhow::Result<()> {
    let directory = inode_of(dir)?;
    let Settings { data, parity, min_copies, encrypted, .. } = *settings;
    let unlimited = settings.limits.as_ref().map(|_| Limit::None);
    let changes = VolumeChanges {
        data: Some(data),
        parity: Some(parity),
        min_copies: Some(min_copies),
        class: Some(class_of(settings)),
        bytes_max: unlimited,
        files_max: unlimited,
    };
    if admin.placement().await?.volume(VolumeId::of(directory)).is_some() {
        if encrypted.is_some() {
            admin.have_done(&Request::Encrypt { directory }).await?;
        }
        admin.have_done(&Request::SetVolume { directory, changes }).await?;
    } else {
        let request = match encrypted {
            Some(sealing) => Request::CreateEncrypted { directory, changes, sealing },
            None => Request::CreateVolume { directory, changes },
        };
        admin.have_done(&request).await?;
    }
    if let Some(Limits { history_days: days, .. }) = settings.limits {
        admin.have_done(&Request::SetHistory { directory, days }).await?;
    }
    Ok(())
}

async fn limit(
    admin: &Admin,
    dir: &Dir,
    settings: &Settings,
    progress: Progress<'_>,
) -> anyhow::Result<()> {
    let (directory, path) = (inode_of(dir)?, dir.path_of(""));
    let counted =
        |percent| progress(&format_args!("counting the files of {}: {percent} %", quoted(&path)));
    for quota in &settings.owner_quotas {
        let account = quota.account.to_cluster(&quotas::policy_at(&path)?);
        quotas::set(admin, (directory, account), quota.change(), counted).await?;
    }
    let Some(Limits { protect_days: days, quota_bytes, quota_files, .. }) = settings.limits else {
        return Ok(());
    };
    let [bytes_max, files_max] = [quota_bytes, quota_files].map(|it| it.map(Limit::AtMost));
    let changes = VolumeChanges { bytes_max, files_max, ..VolumeChanges::default() };
    admin.have_done(&Request::SetVolume { directory, changes }).await?;
    if days > 0 {
        admin::snapshots::request(admin, Request::Protect { directory, days }).await?;
    }
    Ok(())
}

fn class_of(settings: &Settings) -> StorageClass {
    settings.class.as_ref().and_then(|name| name.parse().ok()).unwrap_or_default()
}

fn inode_of(dir: &Dir) -> anyhow::Result<Ino> {
    dir.number("", "user.okapifs.ino")?.map(Ino).context("it is not on an OkapiFS mount")
}

fn ask<T>(
    cluster: &Cluster,
    work: impl AsyncFnOnce(&Admin) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    admin::run(cluster, work).map_err(|error| match error.downcast_ref() {
        Some(Refusal::Forbidden) => anyhow!(
            "only an administrator can create the mirror's volumes: run the command on a node, or on a client that joined with --admin"
        ),
        _ => error,
    })
}
