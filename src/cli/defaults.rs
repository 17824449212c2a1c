//! Chooses the path for a command whose argument was omitted, if only one choice makes sense.

use std::path::{Path, PathBuf};

use anyhow::{Context, bail};

use okapifs_config::{find, running, xattr};
use okapifs_fuse as fuse;
use okapifs_protocol::wire::admin::any_of;
use okapifs_text::path::quoted;

/// Returns the current directory if it is on a mount, or else the only mountpoint.
pub(super) fn directory() -> anyhow::Result<PathBuf> {
    if let Ok(Some(_)) = xattr::get(Path::new("."), "user.okapifs.ino") {
        return Ok(std::env::current_dir()?);
    }
    only(fuse::mountpoints()?, "OkapiFS is not mounted here: mount it, or name a path")
}

/// Returns the top of the volume that contains [`directory`].
pub(super) fn volume() -> anyhow::Result<PathBuf> {
    volume_of(&directory()?)
}

/// Returns the top of the volume that contains a directory with an absolute path.
pub(super) fn volume_of(start: &Path) -> anyhow::Result<PathBuf> {
    let volume = xattr::get(start, "user.okapifs.volume")?;
    let is_top = |dir: &&Path| xattr::get(dir, "user.okapifs.ino").is_ok_and(|ino| ino == volume);
    let top = start.ancestors().find(is_top).map(Path::to_owned);
    top.context("this mount shows only a part of its volume: name the volume's directory")
}

/// Returns the node that `--cluster` names, or else the only one that runs here.
pub(super) fn node(chosen: Option<&str>) -> anyhow::Result<PathBuf> {
    let Some(chosen) = chosen else {
        return only(Vec::from_iter(running::nodes()), "no cluster runs here: name its directory");
    };
    let config = find::config_dir(chosen.as_ref())?;
    let node = config.parent().filter(|_| config.ends_with("client")).map(Path::to_owned);
    node.with_context(|| format!("{chosen} is only a client: name the directory of a node"))
}

fn only(mut paths: Vec<PathBuf>, if_none: &'static str) -> anyhow::Result<PathBuf> {
    if paths.len() > 1 {
        let paths = Vec::from_iter(paths.iter().map(|path| quoted(path)));
        bail!("this command needs a path here: name {}", any_of(&paths));
    }
    paths.pop().context(if_none)
}
