//! Handlers for requests about the cluster.

use axum::Json;
use axum::http::StatusCode;
use serde_json::{Value, json};

use super::app::Shared;
use super::failure::{Answer, Failure};
use super::machine::Question;
use super::params::Params;
use super::traffic::STEP;
use okapifs_protocol::types::ServerDuty;
use okapifs_tools::activity::top::grouping;
use okapifs_tools::admin::quotas;

/// The most quotas that the overview shows.
const QUOTAS_MAX: usize = 10;

pub(super) async fn status(app: Shared) -> Json<Value> {
    Json(app.status.get().await)
}

pub(super) async fn volumes(app: Shared) -> Json<Value> {
    Json(app.volumes.get().await)
}

/// Returns the fullest of the quotas that `okapifs quota` shows to this user on the first mount.
pub(super) async fn quotas(app: Shared) -> Answer {
    let Some(mount) = app.host.mounts().into_iter().next() else { return Ok(Json(json!([]))) };
    let listed = app.mounts.at(mount, |target| {
        let rows = quotas::at(&target.mountpoint, None);
        let rows = rows.map_err(|error| Failure::unavailable(format!("{error:#}")))?;
        Ok(quotas::fullest(rows).iter().take(QUOTAS_MAX).map(quotas::named_json).collect())
    });
    listed.await.map(Json)
}

pub(super) async fn traffic(app: Shared) -> Json<Value> {
    Json(json!({ "step_s": STEP.as_secs(), "steps": app.traffic.lock().steps }))
}

pub(super) async fn events(app: Shared, params: Params) -> Answer {
    let question = Question::Events { after: params.number("after")? };
    app.host.ask(question).await.map(Json).map_err(Failure::unavailable)
}

pub(super) async fn who(app: Shared) -> Answer {
    app.host.ask(Question::Who).await.map(Json).map_err(Failure::unavailable)
}

pub(super) async fn top(app: Shared, params: Params) -> Answer {
    let by = grouping(params.text("by").as_deref().unwrap_or("program"));
    let by = by.map_err(|why| Failure::malformed(format!("after ?by=, {why}")))?;
    app.host.ask(Question::Top(by)).await.map(Json).map_err(Failure::unavailable)
}

pub(super) async fn losses(app: Shared, params: Params) -> Answer {
    let servers: Vec<String> = params.texts("server").collect();
    if servers.is_empty() {
        return Err(Failure::malformed("add ?server=NAME"));
    }
    app.host.ask(Question::Losses { servers }).await.map(Json).map_err(Failure::unavailable)
}

#[derive(serde::Deserialize)]
pub(super) struct Duty {
    name: String,
    duty: ServerDuty,
    #[serde(default)]
    end: bool,
}

pub(super) async fn set_duty(app: Shared, Json(Duty { name, duty, end }): Json<Duty>) -> Answer {
    let done = app.host.ask(Question::SetDuty { name, duty, end }).await;
    app.status.refresh().await;
    done.map(Json).map_err(|why| Failure(StatusCode::CONFLICT, why))
}
