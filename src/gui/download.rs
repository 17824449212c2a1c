//! Serves the content of a file to a browser.
//!
//! Any user may have written the file, and it is served from the same origin as the API that can
//! delete everything. So only file types that cannot run code are displayed inline. All others,
//! including HTML, SVG and PDF, are sent as downloads.

use std::fs::{File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::Path;

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header, response};
use axum::response::Response;
use http_range_header::parse_range_header;
use rustix::fs::OFlags;
use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};

use super::app::Shared;
use super::failure::Failure;
use super::mounts::{SILENCE_TIMEOUT, Target};
use super::params::{Params, encode, readable};

pub(super) const CHUNK_BYTES: u64 = 256 << 10;
pub(super) const CHUNKS_AHEAD: usize = 4;

pub(super) async fn file(
    app: Shared,
    params: Params,
    asked: HeaderMap,
) -> Result<Response, Failure> {
    let (path, at, is_saved) = (params.path()?, params.text("at"), params.has("download"));
    let (opened, is_open) = oneshot::channel();
    let read = move |target: &Target| {
        let (dir, way) = target.find(at.as_deref())?;
        let file = dir.regular(&way, OFlags::RDONLY)?;
        let (head, range) = part(&file.metadata().map_err(dir.error(&way))?, &asked);
        let (chunks, mut sent) = mpsc::channel(CHUNKS_AHEAD);
        let body = Body::from_stream(futures::stream::poll_fn(move |task| sent.poll_recv(task)));
        let kind = if is_saved { None } else { shown_as(&target.path, &file) };
        let response = describe(head, &target.path, kind).body(body);
        if opened.send(response.expect("all headers are ASCII")).is_ok() {
            send(&file, range, &chunks);
        }
        Ok(())
    };
    // The thread keeps reading after the response has begun.
    tokio::select! {
        Err(failure) = app.mounts.at(path, read) => Err(failure),
        Ok(response) = is_open => Ok(response),
    }
}

/// Sends the range, unless the browser stops reading. A read error aborts the connection, so that
/// the browser cannot mistake a partial file for a complete one.
fn send(file: &File, range: Range<u64>, chunks: &mpsc::Sender<io::Result<Vec<u8>>>) {
    for offset in range.clone().step_by(CHUNK_BYTES as usize) {
        let mut chunk = vec![0; CHUNK_BYTES.min(range.end - offset) as usize];
        let read = file.read_exact_at(&mut chunk, offset).map(|()| chunk);
        let has_failed = read.is_err();
        let sent = Handle::current().block_on(chunks.send_timeout(read, SILENCE_TIMEOUT));
        if sent.is_err() || has_failed {
            return;
        }
    }
}

/// Selects the bytes to send: a single range if one is requested for this version of the file, and
/// otherwise the whole file.
fn part(file: &Metadata, asked: &HeaderMap) -> (response::Builder, Range<u64>) {
    let size = file.len();
    let tag = format!("\"{:x}-{size:x}-{:x}.{:x}\"", file.ino(), file.ctime(), file.ctime_nsec());
    let is_same = asked.get(header::IF_RANGE).is_none_or(|known| *known == *tag);
    let ranges = asked.get(header::RANGE).filter(|_| is_same);
    let ranges = ranges.and_then(|ranges| parse_range_header(ranges.to_str().ok()?).ok());
    let head = Response::builder().header(header::ETAG, tag).header(header::ACCEPT_RANGES, "bytes");
    let (head, range) =
        match ranges.map(|ranges| ranges.validate(size)).as_ref().map(Result::as_deref) {
            Some(Ok([one])) => {
                let range = format!("bytes {}-{}/{size}", one.start(), one.end());
                let head = head.status(StatusCode::PARTIAL_CONTENT);
                (head.header(header::CONTENT_RANGE, range), *one.start()..one.end() + 1)
            }
            Some(Err(_)) => {
                let head = head.status(StatusCode::RANGE_NOT_SATISFIABLE);
                (head.header(header::CONTENT_RANGE, format!("bytes */{size}")), 0..0)
            }
            _ => (head, 0..size),
        };
    (head.header(header::CONTENT_LENGTH, range.end - range.start), range)
}

/// Adds the headers that say whether the browser displays the file as this type or saves it, and
/// under which name.
pub(super) fn describe(
    head: response::Builder,
    path: &Path,
    shown_as: Option<&str>,
) -> response::Builder {
    let (how, kind) = match shown_as {
        Some(kind) => ("inline", kind),
        None => ("attachment", "application/octet-stream"),
    };
    let name = encode(readable(path.file_name().unwrap_or_default()));
    // A browser's player fetches the file a second time, and needs the cookie for that. Scripts
    // stay forbidden.
    let is_played = kind.starts_with("video/") || kind.starts_with("audio/");
    let policy = if is_played { "sandbox allow-same-origin" } else { "sandbox" };
    head.header(header::CONTENT_TYPE, kind)
        .header(header::CONTENT_DISPOSITION, format!("{how}; filename*=UTF-8''{name}"))
        .header(header::CONTENT_SECURITY_POLICY, format!("{policy}; frame-ancestors 'none'"))
}

fn shown_as(path: &Path, file: &File) -> Option<&'static str> {
    Some(match &*path.extension().unwrap_or_default().to_string_lossy().to_lowercase() {
        "png" => "image/png",
        "jpg" | "jpeg" => "image/jpeg",
        "gif" => "image/gif",
        "webp" => "image/webp",
        "avif" => "image/avif",
        "mp4" => "video/mp4",
        "webm" => "video/webm",
        "mp3" => "audio/mpeg",
        "ogg" => "audio/ogg",
        "flac" => "audio/flac",
        "html" | "htm" | "svg" | "pdf" => return None,
        _ => is_text(file).then_some("text/plain; charset=utf-8")?,
    })
}

/// Returns true if a file begins without a zero byte, as `grep` and `git` judge text.
fn is_text(file: &File) -> bool {
    let mut start = [0; 4096];
    file.read_at(&mut start, 0).is_ok_and(|length| !start[..length].contains(&0))
}
