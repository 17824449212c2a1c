//! Shows what the programs on all machines are doing, for the command line and the web UI.
//!
//! [`who`] lists locks, writers and waits, and [`top`] lists the load. People ask when something is
//! stuck, so nothing here makes a system call on a mount: [`resolve`] finds a file through the
//! mount table and the leader, and [`local_mounts`] translate encrypted names over their sockets.

mod local_mounts;
mod resolve;
pub mod top;
pub mod who;

use std::path::{Path, PathBuf};

use anyhow::anyhow;
use serde_json::{Value, json};

use crate::admin::{Admin, payload};
use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::activity::{Locations, Request, Response};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::path::joined;
use okapifs_text::path::{self, quoted};

pub async fn ask(admin: &Admin, request: Request) -> anyhow::Result<Response> {
    match admin.ask(&admin::Request::Activity(request)).await {
        Err(error) if error.downcast_ref() == Some(&Refusal::Forbidden) => Err(anyhow!(
            "only an administrator may see other machines' programs: run this on a machine whose client has --admin (see `okapifs client list`)"
        )),
        answer => payload!(answer?, admin::Response::Activity),
    }
}

/// A file in a row.
struct File {
    ino: Ino,
    /// From the root of the filesystem. `None` if it has no name, or no mount has decrypted it.
    path: Option<PathBuf>,
}

impl File {
    fn of(ino: Ino, locations: &Locations) -> Self {
        let path = locations.get(&ino).and_then(|location| location.path.as_ref());
        let plain = path.filter(|path| path.iter().all(|component| component.key.is_none()));
        Self { ino, path: plain.map(|path| Path::new("/").join(joined(path))) }
    }

    fn text(&self) -> String {
        match &self.path {
            Some(path) => quoted(path),
            None if self.ino.is_past() => format!("inode {} in a snapshot", self.ino.present()),
            None => format!("inode {}", self.ino),
        }
    }

    fn add_to(&self, object: &mut Value) {
        object["inode"] = json!(self.ino.present().0);
        self.path.iter().for_each(|path| path::insert(object, "path", path));
    }
}

/// Quotes the name of a program or a machine like a path.
fn name(text: &str) -> String {
    quoted(Path::new(text))
}

fn cells(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}
