//! The static files of the web UI, which are embedded in the binary.

use axum::http::{StatusCode, Uri, header};
use axum::response::IntoResponse;

use super::failure::Failure;

macro_rules! embedded {
    ($($name:literal),* $(,)?) => { &[$(($name, include_str!(concat!("assets/", $name)))),*] };
}

const ASSETS: &[(&str, &str)] = embedded![
    "index.html",
    "style.css",
    "main.js",
    "api.js",
    "dom.js",
    "text.js",
    "health.js",
    "overview.js",
    "machines.js",
    "activity.js",
    "events.js",
    "files.js",
    "listing.js",
    "entry.js",
    "selection.js",
    "picker.js",
    "uploads.js",
    "ok.svg",
    "warn.svg",
    "error.svg",
];

pub(super) async fn asset(uri: Uri) -> Result<impl IntoResponse, Failure> {
    let wanted = uri.path().strip_prefix('/').filter(|name| !name.is_empty());
    let found = ASSETS.iter().find(|(name, _)| *name == wanted.unwrap_or("index.html"));
    let missing = || Failure(StatusCode::NOT_FOUND, "there is no such page: start at /".to_owned());
    let (name, text) = found.ok_or_else(missing)?;
    let kind = match name.rsplit('.').next() {
        Some("js") => "text/javascript; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/html; charset=utf-8",
    };
    Ok(([(header::CONTENT_TYPE, kind)], *text))
}
