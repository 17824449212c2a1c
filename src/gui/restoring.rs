//! Handlers for requests that restore files, or roll a folder back.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use axum::Json;
use axum::http::StatusCode;
use serde_json::Value;

use super::app::Shared;
use super::failure::{Answer, Failure};
use super::long_changes::{self, Tell};
use super::machine::Question;
use super::mounts::Target;
use okapifs_protocol::types::Ino;
use okapifs_runtime::system::beneath::if_there;
use okapifs_text::when;
use okapifs_tools::restore::{Job, LastState, Mode, Report, Undo, Watcher, When};

/// The maximum number of paths in a response.
const LINES_MAX: usize = 20;

#[derive(serde::Deserialize)]
pub(super) struct Restore {
    path: String,
    /// The name of a snapshot, or `None` to restore a deleted file.
    at: Option<String>,
}

#[derive(serde::Deserialize)]
pub(super) struct Rollback {
    path: String,
    /// The name of a snapshot.
    at: Option<String>,
    /// A time in seconds since 1970, instead of a snapshot.
    time: Option<i64>,
    /// Only report what it would do.
    #[serde(default)]
    dry_run: bool,
    /// The `plan` of the dry run that the user has agreed to.
    plan: Option<String>,
}

pub(super) async fn restore(app: Shared, Json(Restore { path, at }): Json<Restore>) -> Answer {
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
        let watcher = Watcher { progress: &|step| tell(&step), is_ended: &AtomicBool::new(false) };
        let job = Job::new(&target.path, (when, Mode::Missing), open, watcher)?;
        completed(&job.run(watcher)?, None)
    };
    long_changes::run(&app, &path, restore).await
}

pub(super) async fn rollback(app: Shared, Json(rollback): Json<Rollback>) -> Answer {
    let Rollback { path, at, time, dry_run, plan } = rollback;
    let (host, runtime) = (Arc::clone(&app.host), tokio::runtime::Handle::current());
    let roll_back = move |target: &Target, tell: Tell<'_>| {
        let when = at.as_deref().map(When::Snapshot).or(time.map(when::after_epoch).map(When::At));
        let when = when.ok_or_else(|| Failure::malformed("choose a snapshot to roll back to"))?;
        let watcher = Watcher { progress: &|step| tell(&step), is_ended: &AtomicBool::new(false) };
        let job =
            Job::new(&target.path, (when, Mode::Rollback), &|path| target.open(path), watcher)?;
        if plan.is_some_and(|agreed| agreed != digest(&job.dry_run())) {
            let why = "the folder has changed since the preview, so nothing was rolled back";
            return Err(Failure(StatusCode::PRECONDITION_FAILED, why.to_owned()));
        }
        if dry_run {
            let report = job.dry_run();
            let mut answer = told(&report);
            answer["plan"] = digest(&report).into();
            answer["changes"] = report.planned().count().into();
            return Ok(answer);
        }
        let take = |directory: Ino, name: &str| {
            let (mount, name) = (target.mountpoint.clone(), name.to_owned());
            runtime.block_on(host.ask(Question::Snapshot { mount, directory, name })).map(drop)
        };
        let mut undo = Undo::default();
        undo.secure(&job, &take, watcher)?;
        completed(&job.run(watcher)?, Some(&undo))
    };
    long_changes::run(&app, &path, roll_back).await
}

/// Identifies the changes that a dry run has listed.
fn digest(report: &Report) -> String {
    let mut hasher = DefaultHasher::new();
    report.planned().for_each(|line| line.hash(&mut hasher));
    format!("{:016x}", hasher.finish())
}

/// Answers a restore, with an error if it is incomplete.
fn completed(report: &Report, undo: Option<&Undo>) -> Result<Value, Failure> {
    let (mut answer, undo) = (told(report), Value::from(undo.map(Undo::json)));
    let mut sentences = Vec::from_iter(report.failures().take(LINES_MAX));
    if sentences.is_empty() {
        answer["undo"] = undo;
        return Ok(answer);
    }
    sentences.insert(0, format!("{report:#}"));
    sentences.extend((!undo.is_null()).then(|| "History has the folder as it was before".into()));
    Err(Failure(StatusCode::CONFLICT, sentences.join(". ")))
}

fn told(report: &Report) -> Value {
    let mut answer = report.json();
    answer["sentence"] = format!("{report:#}").into();
    answer["lines"] = report.failures().chain(report.planned()).take(LINES_MAX).collect();
    answer["planned"].take();
    answer
}
