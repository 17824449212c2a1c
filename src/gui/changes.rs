//! Handlers for requests that change the namespace: creating folders, renaming, moving and deleting.

use std::ffi::OsStr;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use axum::Json;
use axum::http::StatusCode;
use rustix::fs::{RenameFlags, renameat_with};
use rustix::io::Errno;
use serde_json::{Value, json};

use super::app::Shared;
use super::failure::{Answer, Failure};
use super::long_changes::{self, Tell};
use super::mounts::Target;
use super::params::{Params, decode, plain_name, readable};
use okapifs_protocol::wire::admin::counted;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::system::beneath::Dir;
use okapifs_runtime::system::copy::give_to_owner_of;
use okapifs_tools::restore;

const VOLUME: &str = "user.okapifs.volume";

#[derive(serde::Deserialize)]
pub(super) struct Change {
    path: String,
    /// For a rename: the new path, in the same folder. For a move: the destination folder.
    to: Option<String>,
    /// For a move or a deletion: the entries of the folder `path` that it applies to. Without this
    /// field, it applies to `path` itself.
    names: Option<Vec<String>>,
}

pub(super) async fn make_dir(app: Shared, Json(change): Json<Change>) -> Answer {
    let make = |target: &Target| {
        let (parent, name) = target.parent()?;
        let made = parent.make_and_open(name, 0o777)?.handle("")?;
        give_to_owner_of(&parent.metadata("")?, &made).map_err(parent.error(name))?;
        Ok(Json(json!({})))
    };
    app.mounts.at(decode(&change.path), make).await
}

pub(super) async fn rename(app: Shared, Json(change): Json<Change>) -> Answer {
    let to = decode(&change.to.unwrap_or_default());
    let rename = move |target: &Target| {
        let new = to.file_name().filter(|_| to.parent() == target.path.parent());
        let new = new.ok_or_else(|| Failure::malformed("choose a name without a slash"))?;
        let (parent, name) = target.parent()?;
        parent.rename(name, new, RenameFlags::NOREPLACE)?;
        Ok(Json(json!({})))
    };
    app.mounts.at(decode(&change.path), rename).await
}

/// Moves an entry into another folder. It keeps its name, and never replaces anything.
pub(super) async fn move_entry(app: Shared, Json(change): Json<Change>) -> Answer {
    let to = change.to.ok_or_else(|| Failure::malformed("choose a folder to move it to"))?;
    let to = decode(&to);
    let mountpoint = app.mounts.mountpoint_of(&to)?;
    let work = move |target: &Target, _: Tell<'_>| {
        let refusal = |status, why: &str| {
            let (from, to) = (target.path.display(), to.display());
            Failure(status, format!("{from} cannot be moved to {to}, {why}"))
        };
        let conflict = |why: &str| refusal(StatusCode::CONFLICT, why);
        let across = |border: &str| {
            let advice = "use `mv` in a terminal, which copies the data and deletes the original";
            conflict(&format!("which is in another {border}: {advice}"))
        };
        let (parent, name) = target.parent()?;
        if mountpoint != target.mountpoint {
            return Err(across("mount"));
        }
        let destination = target.open(&to)?;
        if to.starts_with(&target.path) {
            return Err(conflict("because a folder cannot contain itself: choose another folder"));
        }
        if target.path.parent() == Some(to.as_path()) {
            return Err(conflict("because it is already there: choose another folder"));
        }
        let moved = renameat_with(&parent, name, &destination, name, RenameFlags::NOREPLACE);
        moved.map_err(|errno| match errno {
            Errno::XDEV => across("volume"),
            Errno::EXIST => conflict("where that name already exists: rename one of the two"),
            Errno::ACCESS | Errno::PERM => {
                refusal(StatusCode::FORBIDDEN, "because you lack permission: ask the owners")
            }
            _ => parent.error(name)(errno).into(),
        })
    };
    change_each(&app, (&change.path, change.names), "moving", work).await
}

/// Says whether a path could be restored if it were deleted, and for how long.
pub(super) async fn retention(app: Shared, params: Params) -> Answer {
    let tell = |target: &Target| {
        let (parent, name) = target.parent()?;
        let found = parent.metadata(name)?;
        // A mount that is restricted to a subtree does not learn this setting.
        let days = parent.number("", "user.okapifs.history").ok().flatten();
        let stood_s = SystemClock::new().now().seconds - found.ctime();
        Ok(Json(json!({ "sentence": restore::retention(days, found.is_dir(), stood_s) })))
    };
    app.mounts.at(params.path()?, tell).await
}

pub(super) async fn delete(app: Shared, Json(change): Json<Change>) -> Answer {
    let delete = |target: &Target, tell: Tell<'_>| {
        let ((parent, name), done) = (target.parent()?, AtomicU64::new(1));
        refuse_volumes(&parent, name)?;
        // A user may move a volume into the tree meanwhile.
        let own = parent.number("", VOLUME)?;
        let check = |dir: &Dir| match dir.number("", VOLUME)? == own {
            true => Ok(()),
            false => {
                Err(dir.error("")(io::Error::other("it is a volume: move it out, and try again")))
            }
        };
        parent.remove_all_checked(name, &check, &|| {
            tell(&format_args!(
                "{} deleted",
                counted(done.fetch_add(1, Ordering::Relaxed), "file")
            ));
        })?;
        Ok(())
    };
    change_each(&app, (&change.path, change.names), "deleting", delete).await
}

/// Changes a path, or the named entries of a folder. The failure of one entry does not stop the
/// others, and is listed in the answer.
async fn change_each(
    app: &Shared,
    (path, names): (&str, Option<Vec<String>>),
    doing: &'static str,
    change: impl Fn(&Target, Tell<'_>) -> Result<(), Failure> + Send + 'static,
) -> Answer {
    let work = move |target: &Target, tell: Tell<'_>| {
        let Some(names) = names else { return change(target, tell).map(|()| json!({})) };
        let names: Vec<_> = names.iter().map(|name| plain_name(name)).collect::<Result<_, _>>()?;
        let mut failed = Vec::<Value>::new();
        for (name, number) in names.iter().zip(1..) {
            let step = format!("{doing} “{}” ({number} of {})", readable(name), names.len());
            tell(&step);
            let detail = |detail: &dyn std::fmt::Display| tell(&format_args!("{step}: {detail}"));
            if let Err(failure) = change(&target.entry(name)?, &detail) {
                failed.push(json!({ "name": readable(name), "error": failure.to_string() }));
            }
        }
        Ok(json!({ "failed": failed }))
    };
    long_changes::run(app, path, work).await
}

/// Refuses to delete a tree that contains a volume. A volume has its own history or none, so the
/// retention that was promised for its parent does not apply. Also, the deletion would empty the
/// volume before it failed to remove it.
fn refuse_volumes(parent: &Dir, name: &OsStr) -> Result<(), Failure> {
    let volume = |below: &Path| parent.number(below, VOLUME);
    let own = volume(Path::new(""))?;
    let mut left = Vec::from_iter(parent.metadata(name)?.is_dir().then(|| PathBuf::from(name)));
    while let Some(below) = left.pop() {
        if volume(&below)? != own {
            let path = parent.path_of(below);
            let why = format!(
                "{} is a volume, so nothing was deleted: open it, and delete its contents",
                path.display()
            );
            return Err(Failure(StatusCode::CONFLICT, why));
        }
        let folders = parent.dir(&below)?.names()?.into_iter().filter(|(_, is_folder)| *is_folder);
        left.extend(folders.map(|(name, _)| below.join(name)));
    }
    Ok(())
}
