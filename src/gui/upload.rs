//! File uploads from a browser. A file gets its name only when it is complete and durable, so an
//! interrupted upload leaves nothing behind and replaces nothing.

use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;

use axum::Json;
use axum::body::{Body, BodyDataStream, Bytes};
use futures::StreamExt;
use rustix::fs::{OFlags, RenameFlags};
use rustix::io::Errno;
use serde_json::json;
use tokio::runtime::Handle;

use super::app::Shared;
use super::failure::{Answer, Failure};
use super::mounts::{SILENCE_TIMEOUT, Target};
use super::params::Params;
use okapifs_runtime::system::beneath::{Dir, PathError, hidden_name, if_there};
use okapifs_runtime::system::copy::{copy_rights, give_to_owner_of, overwrite};

pub(super) async fn file(app: Shared, params: Params, body: Body) -> Answer {
    let (may_replace, mut body) = (params.has("replace"), body.into_data_stream());
    let write = move |target: &Target| {
        let (parent, name) = target.parent()?;
        let old = match if_there(parent.metadata(name))? {
            None => None,
            // As with `cp`, replacing a file requires permission to write to it.
            Some(old) if may_replace && old.is_file() => {
                Some(parent.regular(name, OFlags::WRONLY)?)
            }
            Some(_) => return Err(parent.error(name)(Errno::EXIST).into()),
        };
        let mut new = parent.nameless(0o666)?;
        give_to_owner_of(&parent.metadata("")?, &new).map_err(parent.error(name))?;
        while let Some(chunk) = Handle::current().block_on(next(&mut body))? {
            new.write_all(&chunk).map_err(parent.error(name))?;
        }
        new.sync_all().map_err(parent.error(name))?;
        if !target.is_awaited() {
            return Err(Failure::malformed("the upload was cancelled"));
        }
        match old {
            Some(old) => replace(&parent, name, &old, &new)?,
            None => parent.link(&new, name)?,
        }
        Ok(Json(json!({})))
    };
    app.mounts.at(params.path()?, write).await
}

async fn next(body: &mut BodyDataStream) -> Result<Option<Bytes>, Failure> {
    let chunk = tokio::time::timeout(SILENCE_TIMEOUT, body.next()).await;
    let chunk = chunk.ok().and_then(|chunk| chunk.transpose().ok());
    chunk.ok_or_else(|| Failure::malformed("the upload was interrupted: try again"))
}

fn replace(parent: &Dir, name: &OsStr, old: &File, new: &File) -> Result<(), PathError> {
    if !can_stand_in(old, new).map_err(parent.error(name))? {
        return overwrite(new, old).map_err(parent.error(name));
    }
    let beside = hidden_name("uploaded");
    parent.link(new, &beside)?;
    let renamed = parent.rename(&beside, name, RenameFlags::empty());
    renamed.or_else(|error| parent.remove_all(&beside, &|| {}).and(Err(error)))
}

/// Copies the old file's permissions to the new one. Returns true if a rename would neither change
/// the ownership nor break a hard link.
fn can_stand_in(old: &File, new: &File) -> io::Result<bool> {
    copy_rights(old, new)?;
    let (was, is) = (old.metadata()?, new.metadata()?);
    Ok(was.nlink() <= 1 && (was.uid(), was.gid()) == (is.uid(), is.gid()))
}
