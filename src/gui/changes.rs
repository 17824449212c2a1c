//! Handlers for requests that change the namespace: creating folders, renaming, moving, deleting
//! and restoring.

use std::ffi::OsStr;
use std::fmt::Display;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use axum::Json;
use axum::http::StatusCode;
use rustix::fs::{RenameFlags, renameat_with};
use rustix::io::Errno;
use serde_json::{Value, json};

use super::app::Shared;
use super::failure::{Answer, Failure};
use super::machine::Question;
use super::mounts::Target;
use super::params::{Params, decode};
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::admin::counted;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::system::beneath::{Dir, if_there};
use okapifs_runtime::system::copy::give_to_owner_of;
use okapifs_tools::restore::{self, Job, LastState, Mode, Report, Undo, Watcher, When};

/// The maximum number of paths in the response to a restore.
const LINES_MAX: usize = 20;
const VOLUME: &str = "user.okapifs.volume";

#[derive(serde::Deserialize)]
pub(super) struct Change {
    path: String,
    /// For a rename: the new path, in the same folder. For a move: the destination folder.
    to: Option<String>,
    /// For a restore: the name of a snapshot, or `None` to restore a deleted file.
    at: Option<String>,
    /// For a rollback: only report what it would do.
    #[serde(default)]
    dry_run: bool,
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
    let work = move |target: &Target| {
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
        moved.map(|()| Json(json!({}))).map_err(|errno| match errno {
            Errno::XDEV => across("volume"),
            Errno::EXIST => conflict("where that name already exists: rename one of the two"),
            Errno::ACCESS | Errno::PERM => {
                refusal(StatusCode::FORBIDDEN, "because you lack permission: ask the owners")
            }
            _ => parent.error(name)(errno).into(),
        })
    };
    app.mounts.at(decode(&change.path), work).await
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
        Ok(json!({}))
    };
    with_progress(&app, &change.path, delete).await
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

pub(super) async fn restore(app: Shared, Json(Change { path, at, .. }): Json<Change>) -> Answer {
    let restore = move |target: &Target, tell: Tell<'_>| {
        // A second click must not restore an even older version.
        let (root, way) = target.find(None)?;
        if at.is_none() && if_there(root.metadata(way))?.is_some() {
            let why = format!("{} exists again: see its versions", target.path.display());
            return Err(Failure(StatusCode::CONFLICT, why));
        }
        let open = &|path: &Path| target.open(path);
        let when = match at.as_deref() {
            Some(at) if !LastState::is_meant(&target.path, at, open)? => When::Snapshot(at),
            _ => When::Before,
        };
        // The restore continues even if the user leaves the page.
        let watcher = Watcher { progress: &|step| tell(&step), is_ended: &AtomicBool::new(false) };
        let job = Job::new(&target.path, (when, Mode::Missing), open, watcher)?;
        completed(&job.run(watcher)?, None)
    };
    with_progress(&app, &path, restore).await
}

/// Rolls a folder back to a snapshot.
pub(super) async fn rollback(app: Shared, Json(change): Json<Change>) -> Answer {
    let Change { path, at, dry_run, .. } = change;
    let at = at.ok_or_else(|| Failure::malformed("choose a snapshot to roll back to"))?;
    let (host, runtime) = (Arc::clone(&app.host), tokio::runtime::Handle::current());
    let roll_back = move |target: &Target, tell: Tell<'_>| {
        let watcher = Watcher { progress: &|step| tell(&step), is_ended: &AtomicBool::new(false) };
        let wanted = (When::Snapshot(&at), Mode::Rollback);
        let job = Job::new(&target.path, wanted, &|path| target.open(path), watcher)?;
        if dry_run {
            return Ok(told(&job.dry_run()));
        }
        let take = |directory: Ino, name: &str| {
            let (mount, name) = (target.mountpoint.clone(), name.to_owned());
            runtime.block_on(host.ask(Question::Snapshot { mount, directory, name })).map(drop)
        };
        let mut undo = Undo::default();
        undo.secure(&job, &take, watcher)?;
        completed(&job.run(watcher)?, Some(&undo))
    };
    with_progress(&app, &path, roll_back).await
}

/// Answers a restore, with an error if it is incomplete.
fn completed(report: &Report, undo: Option<&Undo>) -> Result<Value, Failure> {
    let failures: Vec<String> = report.failures().take(LINES_MAX).collect();
    let mut sentences = vec![report.to_string()];
    sentences.extend(failures.iter().cloned().chain(undo.and_then(Undo::advice)));
    if !failures.is_empty() {
        return Err(Failure(StatusCode::CONFLICT, sentences.join(". ")));
    }
    let mut answer = told(report);
    answer["sentence"] = sentences.join("; ").into();
    answer["undo"] = undo.map(Undo::json).into();
    Ok(answer)
}

fn told(report: &Report) -> Value {
    let mut answer = report.json();
    answer["sentence"] = report.to_string().into();
    answer["lines"] = report.failures().chain(report.planned()).take(LINES_MAX).collect();
    answer["planned"].take();
    answer
}

/// Reports the progress of a deletion or restore of the given path.
pub(super) async fn progress(app: Shared, params: Params) -> Answer {
    Ok(Json(json!({ "sentence": app.progress.lock().get(&params.path()?) })))
}

type Tell<'a> = &'a (dyn Fn(&dyn Display) + Sync);

async fn with_progress(
    app: &Shared,
    path: &str,
    work: impl FnOnce(&Target, Tell<'_>) -> Result<Value, Failure> + Send + 'static,
) -> Answer {
    let shared = Arc::clone(app);
    let watched = move |target: &Target| {
        let done = work(target, &|step| {
            shared.progress.lock().insert(target.path.clone(), step.to_string());
        });
        shared.progress.lock().remove(&target.path);
        done.map(Json)
    };
    app.mounts.at(decode(path), watched).await
}
