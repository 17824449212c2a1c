//! Streams a folder, or some of its entries, to a browser as one tar archive.
//!
//! The archive is produced while it is sent, so its length is unknown, and an error can occur after
//! the response has begun. The body therefore ends normally only if the whole archive was written.
//! Otherwise the connection is aborted, and the browser marks the download as failed. A browser
//! does not tell the page about that, so the page asks for the [`outcome`] and shows the reason.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::io::{self, Read};
use std::mem;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::http::StatusCode;
use axum::response::Response;
use futures::{FutureExt, StreamExt, stream};
use rustix::fs::OFlags;
use rustix::io::Errno;
use serde_json::json;
use tokio::runtime::Handle;
use tokio::sync::mpsc;

use super::app::{App, Shared};
use super::download::{CHUNK_BYTES, CHUNKS_AHEAD, describe};
use super::failure::{Answer, Failure};
use super::mounts::{SILENCE_TIMEOUT, Target};
use super::params::Params;
use super::tar::{self, Kind};
use okapifs_runtime::system::beneath::{Dir, PathError};
use okapifs_runtime::task;
use okapifs_tools::restore::LastState;

/// How many finished downloads are remembered for [`outcome`].
const OUTCOMES_MAX: usize = 64;

pub(super) async fn download(app: Shared, params: Params) -> Result<Response, Failure> {
    let (path, names, at) = (params.path()?, params.names()?, params.text("at"));
    let is_gone = params.has("gone");
    let only = names.first().filter(|_| names.len() == 1).map(OsString::as_os_str);
    let mut saved_as = only.unwrap_or_else(|| folder_name(&path)).to_owned();
    saved_as.push(".tar");

    let (chunks, mut sent) = mpsc::channel(CHUNKS_AHEAD);
    let pack = move |target: &Target| {
        let archive = Archive { chunks, buffer: Vec::new(), is_live: at.is_none() };
        if let Some(at) = &at
            && let Some(last) = target.last_state((!is_gone).then_some(&**at), usize::MAX)?
        {
            return archive.pack_last_state(&last, &target.path, &names);
        }
        let (above, way) = target.find(at.as_deref())?;
        archive.pack(above.dir(way)?, folder_name(&target.path), names)
    };
    let (app, id) = (Arc::clone(&app), params.text("id"));
    let packing = task::spawn(async move {
        let packed = app.mounts.at(path, pack).await;
        remember(&app, id, packed.as_ref().err());
        packed
    });
    let end = packing.map(|ended| ended?.map(|()| Vec::new()));
    // An error before the first chunk still gets an ordinary error response.
    let Some(first) = sent.recv().await else {
        return Err(end.await.expect_err("a complete archive has at least its end marker"));
    };
    let chunks = stream::iter([first]).chain(stream::poll_fn(move |task| sent.poll_recv(task)));
    let body = Body::from_stream(chunks.map(Ok).chain(stream::once(end)));
    let head = describe(Response::builder(), Path::new(&saved_as), None);
    Ok(head.body(body).expect("all headers are ASCII"))
}

fn folder_name(path: &Path) -> &OsStr {
    path.file_name().unwrap_or(OsStr::new("files"))
}

fn remember(app: &App, id: Option<String>, failure: Option<&Failure>) {
    if let Some(failure) = failure {
        log::warn!("an archive is incomplete: {failure}");
    }
    let mut outcomes = app.archives.lock();
    outcomes.extend(id.map(|id| (id, failure.map(Failure::to_string))));
    if outcomes.len() > OUTCOMES_MAX {
        outcomes.remove(0);
    }
}

/// Says whether the download with the given ID has ended, and why it failed.
pub(super) async fn outcome(app: Shared, params: Params) -> Answer {
    let wanted = params.text("id").ok_or_else(|| Failure::malformed("add ?id=ID"))?;
    let outcomes = app.archives.lock();
    let ended = outcomes.iter().rfind(|(id, _)| *id == wanted);
    let trouble = ended.and_then(|(_, trouble)| trouble.as_ref());
    Ok(Json(json!({ "has_ended": ended.is_some(), "trouble": trouble })))
}

/// A folder that is being archived. Only the folders above the current file are held in memory.
struct Level {
    dir: Dir,
    /// The folder's path in the archive.
    path: PathBuf,
    left: BTreeSet<OsString>,
}

struct Archive {
    chunks: mpsc::Sender<Vec<u8>>,
    buffer: Vec<u8>,
    /// False in a snapshot, where an entry can disappear only if the whole snapshot does.
    is_live: bool,
}

impl Archive {
    /// Writes the chosen entries of a folder, or the folder itself if none are chosen.
    fn pack(mut self, dir: Dir, name: &OsStr, chosen: BTreeSet<OsString>) -> Result<(), Failure> {
        for name in &chosen {
            dir.metadata(name)?;
        }
        let mut levels = vec![match chosen.is_empty() {
            true => self.enter(dir, name.into())?,
            false => Level { dir, path: PathBuf::new(), left: chosen },
        }];
        while let Some(level) = levels.last_mut() {
            match level.left.pop_first() {
                Some(name) => {
                    let deeper = self.add(&level.dir, &name, level.path.join(&name))?;
                    levels.extend(deeper);
                }
                None => levels.truncate(levels.len() - 1),
            }
        }
        self.buffer.extend(tar::END);
        self.send()
    }

    /// Like [`Self::pack`], for a deleted folder.
    fn pack_last_state(
        mut self,
        last: &LastState,
        folder: &Path,
        chosen: &BTreeSet<OsString>,
    ) -> Result<(), Failure> {
        let is_chosen = |path: &Path| {
            chosen.is_empty() || path.iter().next().is_some_and(|name| chosen.contains(name))
        };
        if let Some((path, why)) = last.gaps().find(|(path, _)| is_chosen(path)) {
            return Err(conflict(&folder.join(path), &format!("cannot be read: {why}")));
        }
        let top = Path::new(if chosen.is_empty() { folder_name(folder) } else { "".as_ref() });
        for (path, dir, _) in last.entries().filter(|(path, ..)| is_chosen(path)) {
            self.add(dir, path.as_os_str(), top.join(path).components().collect())?;
        }
        self.buffer.extend(tar::END);
        self.send()
    }

    /// Writes one entry. If it is a folder, returns its entries, which remain to be written.
    /// Devices, pipes and sockets have no content to download, and are omitted.
    fn add(&mut self, dir: &Dir, name: &OsStr, path: PathBuf) -> Result<Option<Level>, Failure> {
        self.send_if_full()?;
        let Some(found) = self.unless_deleted(dir.metadata(name))? else {
            return Ok(None);
        };
        if found.is_dir() {
            let below = self.unless_deleted(dir.dir(name))?;
            return below.map(|below| self.enter(below, path)).transpose();
        }
        if found.is_file() {
            self.add_file(dir, name, &path)?;
        } else if found.is_symlink()
            && let Some(to) = self.unless_deleted(dir.read_link(name))?
        {
            self.buffer.extend(tar::header(&path, Kind::Link(&to), &found));
        }
        Ok(None)
    }

    fn enter(&mut self, dir: Dir, path: PathBuf) -> Result<Level, Failure> {
        self.buffer.extend(tar::header(&path, Kind::Folder, &dir.metadata("")?));
        let left = dir.names()?.into_iter().map(|(name, _)| name).collect();
        Ok(Level { dir, path, left })
    }

    fn add_file(&mut self, dir: &Dir, name: &OsStr, path: &Path) -> Result<(), Failure> {
        let Some(mut file) = self.unless_deleted(dir.regular(name, OFlags::RDONLY))? else {
            return Ok(());
        };
        let found = file.metadata().map_err(dir.error(name))?;
        self.buffer.extend(tar::header(path, Kind::File, &found));
        for offset in (0..found.len()).step_by(CHUNK_BYTES as usize) {
            let start = self.buffer.len();
            self.buffer.resize(start + CHUNK_BYTES.min(found.len() - offset) as usize, 0);
            match file.read_exact(&mut self.buffer[start..]) {
                Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    return Err(conflict(
                        &dir.path_of(name),
                        "shrank while it was read: try again",
                    ));
                }
                read => read.map_err(dir.error(name))?,
            }
            self.send_if_full()?;
        }
        self.buffer.extend(tar::padding(found.len()));
        Ok(())
    }

    /// Returns `None` for an entry that was deleted after its folder was listed.
    fn unless_deleted<T>(&self, found: Result<T, PathError>) -> Result<Option<T>, Failure> {
        match found {
            Err(error) if self.is_live && error.is(Errno::NOENT) => Ok(None),
            Err(error) if error.is(Errno::XDEV) => Err(conflict(
                &error.path,
                "is another mount, or a volume that this snapshot lacks: select the entries beside it",
            )),
            found => Ok(Some(found?)),
        }
    }

    fn send_if_full(&mut self) -> Result<(), Failure> {
        if self.buffer.len() < CHUNK_BYTES as usize { Ok(()) } else { self.send() }
    }

    fn send(&mut self) -> Result<(), Failure> {
        let sending = self.chunks.send_timeout(mem::take(&mut self.buffer), SILENCE_TIMEOUT);
        let sent = Handle::current().block_on(sending);
        sent.map_err(|_| Failure::malformed("the browser cancelled it, or paused it for too long"))
    }
}

fn conflict(path: &Path, why: &str) -> Failure {
    Failure(StatusCode::CONFLICT, format!("{} {why}", path.display()))
}
