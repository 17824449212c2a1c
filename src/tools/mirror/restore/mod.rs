//! Restores a mirror into an empty directory of a cluster, with its volumes.
//!
//! 1. It compares the mirror with the cluster, and says what that cannot provide.
//! 2. It marks the directory as its own, and closes it to other users.
//! 3. It creates the [`volumes`], so that encrypted files are never written in plain form.
//! 4. It copies the [`files`], and makes them durable.
//! 5. It sets the limits, which the files may exceed.
//! 6. It gives the directory its attributes, and removes the mark.
//!
//! Each step can be repeated, so an interrupted restore simply begins again. Only a directory with
//! the mark need not be empty. No user can have worked in it, so no user's file is overwritten.

mod files;
mod volumes;

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, chown};
use std::path::PathBuf;

use anyhow::{Context, anyhow, bail, ensure};
use rustix::fs::{OFlags, XattrFlags, fremovexattr, fsetxattr};

use self::files::Copier;
use self::volumes::Volumes;
use super::destination::{Destination, HOME, Reader};
use super::exclusions::Exclusions;
use super::layout::Layout;
use super::original::MARK;
use super::report::{Progress, Report};
use super::state::State;
use super::{moves, refusals};
use crate::survey::Tree;
use okapifs_config::find;
use okapifs_runtime::system::beneath::{Dir, by_descriptor};
use okapifs_runtime::system::copy::set_mode;
use okapifs_runtime::system::mount_sync::sync_and_report;
use okapifs_text::path::quoted;
use okapifs_text::{print, when};

pub struct Restore<'a> {
    /// Both paths are absolute.
    pub mirror: PathBuf,
    pub directory: PathBuf,
    /// As `--cluster`.
    pub cluster: Option<&'a str>,
    pub exclude: &'a [PathBuf],
}

impl Restore<'_> {
    pub fn run(&self, progress: Progress<'_>) -> anyhow::Result<Report> {
        let nearest = self.directory.ancestors().take(2).find(|dir| dir.exists());
        let nearest = nearest.with_context(|| {
            format!("the parent of {} does not exist: create it", quoted(&self.directory))
        })?;
        let tree = Tree::new(&Dir::open(nearest)?)?;
        let mirror = self.open_mirror()?;
        let state = mirror.state()?;
        let mark = state.as_ref().map_or("?".to_owned(), |it| format!("{:08x} {}", it.id, it.base));
        ensure!(
            !refusals::contains(&mirror.root, &tree.dir)?,
            "{} is inside the mirror: choose a directory outside it",
            quoted(&self.directory)
        );
        let is_begun = nearest == self.directory && self.check_place(&tree.dir, &mark)?;
        let excluded = Exclusions::parse(self.exclude, &self.mirror)?;
        excluded.check_exist(&mirror.root)?;
        if let Some(path) = excluded.0.iter().find(|it| is_begun && tree.dir.handle(it).is_ok()) {
            bail!(
                "{} is excluded, but an earlier attempt has restored a part of it: remove it or move it away, and repeat the command",
                quoted(&self.directory.join(path))
            );
        }
        let excluded = mirror.with_foreign_names(excluded)?;

        let gap = note_state(state.as_ref());
        let cluster = find::cluster_of(nearest, self.cluster)?;
        let layout = self.layout(&mirror, &excluded)?;
        let volumes = Volumes::plan(&cluster, layout, &tree, &self.directory)?;
        let total = files::measure(&mirror.root, &excluded, progress)?;
        let space = rustix::fs::fstatvfs(&tree.dir)?;
        let free = space.f_bavail.saturating_mul(space.f_frsize);
        if !is_begun && total.bytes > free {
            print::note(format_args!(
                "the mirror has {}, but only {} are free there: add servers or use --exclude if the restore stops",
                print::bytes(total.bytes),
                print::bytes(free)
            ));
        }
        let mode = self.top_mode(&mirror)?;

        let (top, _lock, is_begun) = self.claim(&volumes, &mark)?;
        let again = |error: anyhow::Error| {
            let shown = quoted(&self.directory);
            anyhow!("{error:#}; only root can enter {shown} until you repeat the command")
        };
        volumes.create_nested(&top).map_err(again)?;
        let copier = Copier::new((&mirror.root, &top), &excluded, is_begun, total, progress);
        let mut report = copier.run().map_err(again)?;
        report.volumes = Some(volumes.count());
        report.shortcomings().iter().for_each(print::note);
        let finish = || {
            ensure!(
                report.failed == 0,
                "not all paths could be restored: correct the errors above, or give those paths up with --exclude"
            );
            progress(&"waiting until the cluster has saved the files");
            sync(&top)?;
            volumes.limit(&top, progress)?;
            files::finish_top(&mirror.root, &top, mode)?;
            Ok(fremovexattr(&top, MARK).map_err(top.error(""))?)
        };
        let check = |gap| anyhow!("the restore has ended, but {gap}: check the restored files");
        report.error = finish().map_err(again).and_then(|()| sync(&top)).err().or(gap.map(check));
        Ok(report)
    }

    /// Opens the mirror, and first finishes the renames of an interrupted run.
    fn open_mirror(&self) -> anyhow::Result<Reader> {
        let mirror = Reader::open(&self.mirror)?;
        if !mirror.is_moving()? {
            return Ok(mirror);
        }
        drop(mirror);
        if let Some(destination) = Destination::open(&self.mirror, &Vec::new)? {
            moves::resume(&destination)?;
        }
        Reader::open(&self.mirror)
    }

    /// Returns true if the directory has an unfinished restore of this mirror, and false if it is
    /// empty.
    fn check_place(&self, dir: &Dir, mark: &str) -> anyhow::Result<bool> {
        let (shown, found) = (quoted(&self.directory), dir.attribute("", MARK)?);
        match found {
            Some(found) if found == mark => Ok(true),
            _ if dir.names()?.is_empty() => Ok(false),
            Some(_) => bail!(
                "{shown} has an unfinished restore of another mirror, or of an earlier state of this one: empty it, and repeat the command"
            ),
            None => bail!("{shown} is not empty: name a new or empty directory"),
        }
    }

    /// Returns the recorded volumes whose directories are restored.
    fn layout(&self, mirror: &Reader, excluded: &Exclusions) -> anyhow::Result<Layout> {
        let Some(file) = mirror.layout()? else {
            print::note(format_args!(
                "the mirror has recorded no volumes, because an older okapifs made it or {HOME}/volumes is lost, so all directories are restored as plain ones: if files were encrypted, restore into an encrypted volume"
            ));
            return Ok(Layout::default());
        };
        let mut layout = Layout::from_bytes(&file).with_context(|| {
            format!(
                "{} is damaged, or from a newer okapifs: upgrade or repair it, or remove it to restore plain, unencrypted directories",
                quoted(&self.mirror.join(HOME).join("volumes"))
            )
        })?;
        layout.0.retain(|path, _| {
            // After any other error the volume stays, because its files may be readable later.
            let found = mirror.root.metadata(path);
            !excluded.covers(path) && found.map_or_else(|it| !it.is_absence(), |it| it.is_dir())
        });
        Ok(layout)
    }

    /// Returns the mode for the directory, if that is not the mode of the mirror's top.
    fn top_mode(&self, mirror: &Reader) -> anyhow::Result<Option<u32>> {
        let shown = quoted(&self.directory);
        if !mirror.has_modes()? {
            print::note(format_args!(
                "the mirror's filesystem keeps no modes, so {shown} gets mode 700: correct the owners and modes in it before you open it with chmod"
            ));
            return Ok(Some(0o700));
        }
        let (recorded, top) = (mirror.private_mode()?, mirror.root.metadata("")?.mode() & 0o7777);
        // An older mirror does not say whether its source was private, so its own place decides.
        let was_private = recorded.is_some()
            || top & 0o011 != 0
                && mirror.layout()?.is_none()
                && !refusals::is_reachable(&self.mirror)?;
        if was_private && refusals::is_reachable(&self.directory)? {
            print::note(format_args!(
                "{shown} gets mode 700 instead of {:o}, because the files were in a private directory",
                recorded.unwrap_or(top)
            ));
            return Ok(Some(0o700));
        }
        Ok(recorded.filter(|_| top & 0o077 == 0))
    }

    /// Creates, locks, marks and closes the directory. Also returns whether it had the mark already.
    fn claim(&self, volumes: &Volumes<'_>, mark: &str) -> anyhow::Result<(Dir, File, bool)> {
        let shown = quoted(&self.directory);
        match fs::DirBuilder::new().mode(0o700).create(&self.directory) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => created.with_context(|| format!("{shown} cannot be created"))?,
        }
        let top = Dir::open(&self.directory)?.opened()?;
        let file = top.file("", OFlags::DIRECTORY)?;
        if let Err(TryLockError::WouldBlock) = file.try_lock() {
            bail!("another restore is working on {shown}: wait until it has finished");
        }
        let (is_begun, before) = (self.check_place(&top, mark)?, file.metadata()?);
        // The mark comes second, because a volume with encrypted names encrypts its value.
        volumes.create_top(&top)?;
        let close = || {
            chown(by_descriptor(&file), Some(0), None)?;
            set_mode(&file, 0o700)
        };
        close().map_err(top.error(""))?;
        if !is_begun && !top.names()?.is_empty() {
            chown(by_descriptor(&file), Some(before.uid()), None)?;
            set_mode(&file, before.mode())?;
            bail!("{shown} is no longer empty: name a new or empty directory");
        }
        fsetxattr(&file, MARK, mark.as_bytes(), XattrFlags::empty()).map_err(top.error(""))?;
        Ok((top, file, is_begun))
    }
}

/// Says how old the copy is. Returns why it may be incomplete.
fn note_state(state: Option<&State>) -> Option<String> {
    let gap = match state.map(|state| (state.copied, state.doubts.0.is_empty())) {
        Some((Some(copied), true)) => {
            print::note(format_args!("restoring the copy of {}", when::printed(copied)));
            None
        }
        Some((Some(copied), false)) => Some(format!(
            "the mirror's last run did not finish, so some files are as old as {}, and some may be more private than their originals",
            when::printed(copied)
        )),
        Some((None, _)) => Some("the mirror was never complete, so files may be missing".into()),
        None => Some("the mirror's state is damaged, so the copy may be incomplete".into()),
    };
    gap.iter().for_each(print::note);
    if let Some(State { excluded, .. }) = state.filter(|it| !it.excluded.0.is_empty()) {
        print::note(format_args!("the mirror has left out {excluded}"));
    }
    gap
}

fn sync(top: &Dir) -> anyhow::Result<()> {
    sync_and_report(&top.file("", OFlags::DIRECTORY)?)
        .context("the cluster has not saved all files: see `okapifs status` and the mount's log")
}
