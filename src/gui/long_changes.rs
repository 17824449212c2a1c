//! Runs deletions, moves and restores. They go on when their page is closed, and a page that is
//! opened meanwhile shows how far they are.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Json;
use axum::http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::app::Shared;
use super::failure::{Answer, Failure};
use super::mounts::Target;
use super::params::{Params, decode, encode};

/// Takes a sentence about the progress of a change.
pub(super) type Tell<'a> = &'a (dyn Fn(&dyn Display) + Sync);

#[derive(Default)]
pub(super) struct LongChanges(Mutex<BTreeMap<PathBuf, Stage>>);

enum Stage {
    /// With the latest sentence about its progress, if there is one.
    Running(Option<String>),
    /// It has ended after its page was closed. The next listing reports this once.
    Ended { sentence: String, has_failed: bool },
}

impl LongChanges {
    /// Describes the changes in a folder, or of a folder that contains it.
    pub(super) fn near(&self, folder: &Path) -> Value {
        let is_near = |path: &Path| path.starts_with(folder) || folder.starts_with(path);
        let mut all = self.0.lock();
        let told = all.iter().filter(|(path, _)| is_near(path)).map(|(path, stage)| match stage {
            Stage::Running(sentence) => json!({ "path": encode(path), "sentence": sentence }),
            Stage::Ended { sentence, has_failed } => {
                json!({ "path": encode(path), "outcome": sentence, "has_failed": has_failed })
            }
        });
        let told = told.collect();
        all.retain(|path, stage| !is_near(path) || matches!(stage, Stage::Running(_)));
        told
    }

    fn begin(&self, path: &Path) -> Result<(), Failure> {
        let mut all = self.0.lock();
        if let Some(Stage::Running(_)) = all.get(path) {
            let why = format!("{} is already being changed: wait until that ends", path.display());
            return Err(Failure(StatusCode::CONFLICT, why));
        }
        all.insert(path.to_owned(), Stage::Running(None));
        Ok(())
    }
}

/// Returns the stage after a change, unless the listing itself shows all that there is to say.
fn ended(done: &Result<Value, Failure>) -> Option<Stage> {
    let answer = match done {
        Ok(answer) if answer["plan"].is_string() => return None,
        Ok(answer) => answer,
        Err(failure) => {
            return Some(Stage::Ended { sentence: failure.to_string(), has_failed: true });
        }
    };
    let failed = answer["failed"].as_array().into_iter().flatten();
    let failed = Vec::from_iter(failed.filter_map(|entry| entry["error"].as_str()));
    let sentence = match failed[..] {
        [] => answer["sentence"].as_str()?.to_owned(),
        _ => failed.join(". "),
    };
    Some(Stage::Ended { sentence, has_failed: !failed.is_empty() })
}

/// Reports the progress of the change of one path.
pub(super) async fn progress(app: Shared, params: Params) -> Answer {
    let sentence = match app.long_changes.0.lock().get(&params.path()?) {
        Some(Stage::Running(sentence)) => sentence.clone(),
        _ => None,
    };
    Ok(Json(json!({ "sentence": sentence })))
}

/// Runs `work` for a path, unless another change of that path is running.
pub(super) async fn run(
    app: &Shared,
    path: &str,
    work: impl FnOnce(&Target, Tell<'_>) -> Result<Value, Failure> + Send + 'static,
) -> Answer {
    let shared = Arc::clone(app);
    let watched = move |target: &Target| {
        let changes = &shared.long_changes;
        changes.begin(&target.path)?;
        let set = |stage| drop(changes.0.lock().insert(target.path.clone(), stage));
        let done = work(target, &|step| set(Stage::Running(Some(step.to_string()))));
        match ended(&done).filter(|_| !target.is_awaited()) {
            Some(stage) => set(stage),
            None => drop(changes.0.lock().remove(&target.path)),
        }
        done.map(Json)
    };
    app.mounts.at(decode(path), watched).await
}
