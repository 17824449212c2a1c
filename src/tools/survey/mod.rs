//! Finds out what changed in a tree and what takes its space, without walking it through the
//! kernel.
//!
//! The monitors do the reading, in [surveys](okapifs_protocol::wire::survey) that a [`Tree`] sends through its
//! mount. A [`View`] is the tree at one moment, with one snapshot for each of its
//! volumes. [`diff`] compares two views, [`moment`] finds the view for a name or a time, and
//! [`usage`] adds up sizes.

pub mod diff;
pub mod moment;
pub mod usage;
pub mod view;

use std::path::PathBuf;

use anyhow::{Context, anyhow, bail, ensure};
use data_encoding::HEXLOWER;
use rustix::io::Errno;

use self::view::{State, View};
use crate::admin;
use okapifs_config::find::Cluster;
use okapifs_protocol::types::{Ino, Timestamp, VolumeId};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::mirrors::{self, STALLED, TEMPORARY};
use okapifs_protocol::wire::queries::SnapshotEntry;
use okapifs_protocol::wire::survey::{ATTRIBUTE, Cursor, PAGE_BYTES_MAX, Page, Row, Step, Survey};
use okapifs_protocol::wire::{decode, encode};
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::beneath::Dir;
use okapifs_text::path::quoted;
use okapifs_text::print;

/// The advice for a backup that lacks the writes of an absent mount.
pub const WHEN_BACK: &str = "run the command again when that mountpoint is mounted again, or run `okapifs machine remove` if its machine is gone";

/// Marks the error of a survey whose snapshot no longer exists.
#[derive(Debug, thiserror::Error)]
#[error(
    "a snapshot was deleted while it was being read, which happens when the cluster runs out of space: see `okapifs status`, free some space or pause the programs that write, and run the command again"
)]
pub(crate) struct SnapshotGone;

/// A new temporary snapshot.
pub struct Taken {
    pub name: String,
    /// Whether a mount may have failed to save its writes for it.
    pub(crate) lacks_writes: bool,
}

/// A directory on a mount, with everything below it.
pub struct Tree {
    /// Open for reading, because extended attributes cannot be read from a mere handle.
    pub(crate) dir: Dir,
    pub(crate) top: Ino,
    /// The volume of the directory itself.
    pub(crate) volume: VolumeId,
}

/// A volume that holds a part of a tree.
#[derive(Clone, Copy, Debug)]
pub struct Volume {
    pub(crate) id: VolumeId,
    /// The volume that contains its directory.
    within: VolumeId,
    /// When its part of the tree was created.
    created: Timestamp,
    pub(crate) is_encrypted: bool,
}

impl Tree {
    pub fn new(dir: &Dir) -> anyhow::Result<Self> {
        let shown = quoted(&dir.path_of(""));
        let (top, volume) =
            (dir.number("", "user.okapifs.ino")?, dir.number("", "user.okapifs.volume")?);
        let (top, volume) = top.map(Ino).zip(volume.map(VolumeId)).with_context(|| {
            format!("{shown} is not on an OkapiFS mount: mount it, or name a directory on a mount")
        })?;
        ensure!(!top.is_past(), "{shown} is in a snapshot: name the directory itself");
        ensure!(
            rustix::process::geteuid().is_root(),
            "only root may do this, because it reads the names of all users' files: use sudo"
        );
        Ok(Self { dir: dir.opened()?, top, volume })
    }

    /// Returns the topmost directory that the tree has in one of its volumes.
    fn top_of(&self, volume: VolumeId) -> Ino {
        if volume == self.volume { self.top } else { volume.directory() }
    }

    fn path(&self) -> PathBuf {
        self.dir.path_of("")
    }

    fn page(&self, step: &Step) -> anyhow::Result<Page> {
        let name = format!("{ATTRIBUTE}{}", HEXLOWER.encode(&encode(step)));
        let mut value = Vec::with_capacity(PAGE_BYTES_MAX);
        match rustix::fs::fgetxattr(&self.dir, name, rustix::buffer::spare_capacity(&mut value)) {
            Ok(_) => Ok(decode(&value)?),
            Err(Errno::STALE) => Err(SnapshotGone.into()),
            Err(Errno::NODATA | Errno::NOTSUP) => {
                bail!(
                    "this needs root outside a container: run the command with sudo, on a host whose client has no --root-squash"
                )
            }
            Err(errno) => Err(anyhow!(
                "{} cannot be surveyed: {errno}; see `okapifs status`",
                quoted(&self.path())
            )),
        }
    }

    /// Visits the rows of all pages of a survey.
    fn each_row(
        &self,
        survey: Survey,
        mut visit: impl FnMut(Row) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        let mut next = Some(Cursor::default());
        while let Some(cursor) = next {
            let page = self.page(&Step { survey, cursor })?;
            page.rows.into_iter().try_for_each(&mut visit)?;
            next = page.next;
        }
        Ok(())
    }

    fn rows(&self, survey: Survey) -> anyhow::Result<Vec<Row>> {
        let mut rows = Vec::new();
        self.each_row(survey, |row| {
            rows.push(row);
            Ok(())
        })?;
        Ok(rows)
    }

    /// Returns the volumes that the tree has now.
    pub fn volumes(&self) -> anyhow::Result<Vec<Volume>> {
        let volume = |row| match row {
            Row::Volume { volume: id, within, created, is_encrypted } => {
                Ok(Volume { id, within, created, is_encrypted })
            }
            _ => Err(admin::unexpected()),
        };
        self.rows(Survey::Volumes { top: self.top })?.into_iter().map(volume).collect()
    }

    /// Returns false if the names in the top directory are certainly stored in plain text.
    pub(crate) fn may_encrypt_names(&self) -> anyhow::Result<bool> {
        Ok(self.dir.attribute("", "user.okapifs.encryption")?.is_none_or(|it| it == "names"))
    }

    /// Returns the snapshots and parts of one of its volumes, oldest first.
    fn snapshots(&self, volume: VolumeId) -> anyhow::Result<Vec<SnapshotEntry>> {
        let rows = self.rows(Survey::Snapshots { dir: self.top_of(volume) })?;
        rows.into_iter().map(|row| admin::payload!(row, Row::Snapshot)).collect()
    }

    /// Returns the view of the tree as it is now.
    pub(crate) fn live(&self) -> anyhow::Result<View<'_>> {
        Ok(View::new(self, self.volumes()?.into_iter().map(|volume| (volume, State::Live))))
    }

    /// Creates a temporary snapshot of all its volumes, and warns of writes that it may lack.
    pub fn take_snapshot(&self, cluster: &Cluster, purpose: &str) -> anyhow::Result<Taken> {
        // A leader of 0.4.0 takes a name with 16 digits for an older mirror's, and waits for it.
        let name = format!("{TEMPORARY}{purpose}-{:018x}", SystemRandom.u128() >> 56);
        let request = mirrors::Request::Snapshot { directory: self.top, name: name.clone() };
        let answer = admin::run(cluster, async |it| {
            admin::snapshots::request(it, Request::Mirror(request)).await
        })?;
        let Response::SnapshotCreated { absent_mounts } = answer else {
            return Err(admin::unexpected());
        };
        for mount in &absent_mounts {
            print::note(match mount.strip_suffix(STALLED) {
                Some(mount) => format!(
                    "continuing without the unsaved writes of the mount {mount}, so the files that it is writing may be empty or incomplete: run the command again when `okapifs sync` succeeds there"
                ),
                None => format!(
                    "continuing without the unsaved writes of the mount {mount}, which is out of reach: {WHEN_BACK}"
                ),
            });
        }
        Ok(Taken { name, lacks_writes: !absent_mounts.is_empty() })
    }
}
