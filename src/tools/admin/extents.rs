//! Queries the monitors for the location of a file's data.

use std::fs::{self, Metadata};
use std::path::Path;

use anyhow::{Context, bail};

use super::{Admin, unexpected};
use okapifs_protocol::types::{Ino, ServerId};
use okapifs_protocol::wire::admin::{Request, Response, ServerStatus};
use okapifs_protocol::wire::queries::{Extents, MapSlice};

/// Returns a file's metadata, without following a symbolic link.
pub fn metadata(file: &Path) -> anyhow::Result<Metadata> {
    fs::symlink_metadata(file).with_context(|| format!("{} cannot be read", file.display()))
}

/// Calls `look` for each slice of a file's extent map, in order.
pub async fn slices(
    admin: &Admin,
    file: &Path,
    ino: Ino,
    mut look: impl FnMut(&Extents),
) -> anyhow::Result<()> {
    let mut from = 0;
    while let Some(part) = slice(admin, file, ino, from).await?.extents {
        look(&part);
        if part.to == u64::MAX {
            break;
        }
        from = part.to;
    }
    Ok(())
}

pub async fn slice(admin: &Admin, file: &Path, ino: Ino, offset: u64) -> anyhow::Result<MapSlice> {
    match admin.ask(&Request::Where { ino, offset }).await? {
        Response::Map(slice) => Ok(slice),
        Response::NotFound => bail!(
            "the cluster does not know {} (inode {ino}): name a file on a mount of this cluster, and not in a snapshot",
            file.display()
        ),
        _ => Err(unexpected()),
    }
}

/// Describes a server for the user: its name, failure domain and address.
pub fn server_text(servers: &[ServerStatus], id: ServerId) -> String {
    servers.iter().find(|server| server.id == id).map_or_else(
        || format!("the removed server {id}"),
        |server| {
            let fast = if server.is_fast() { ", fast" } else { "" };
            format!("{} ({}, {}{fast})", server.name, server.domain, server.address)
        },
    )
}
