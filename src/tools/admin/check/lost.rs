//! Tells the administrator how to give up data that cannot be read.
//!
//! An unreadable stripe is an error, and keeps its servers from being removed, for as long as any
//! file or snapshot shows it. The cluster never gives it up by itself, because a disk may return.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::ops::RangeInclusive;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::time::UNIX_EPOCH;

use super::Say;
use crate::admin::{Admin, payload, unexpected};
use okapifs_config::{find, xattr};
use okapifs_protocol::types::level::REFERENCES_LEVEL;
use okapifs_protocol::types::{Ino, StripeId};
use okapifs_protocol::wire::admin::{Request, Response, Status, counted};
use okapifs_protocol::wire::holders::{Cursor, Holders, REFERENCES_MAX, Reference, STRIPES_MAX};
use okapifs_text::path::{for_shell, quoted};
use okapifs_text::{print, when};

/// Some stripes, and the windows in which the leader searches for their holders.
type Search = (BTreeSet<StripeId>, RangeInclusive<Cursor>);

/// Returns the files and snapshots that keep these stripes alive.
pub async fn holders(admin: &Admin, stripes: &[StripeId]) -> anyhow::Result<Holders> {
    let (mut all, searches) = (Holders::default(), searches(admin, stripes).await?);
    let bar = print::progress(searches.len() as u64, "searching for the lost data");
    for (stripes, windows) in searches {
        let mut cursor = Some(*windows.start());
        while let Some(from) = cursor.filter(|at| windows.contains(at)) {
            let request = Request::Holders { stripes: stripes.clone(), from };
            let Response::Holders { found, next } = admin.ask(&request).await? else {
                return Err(unexpected());
            };
            all.files.extend(found.files);
            all.snapshots.extend(found.snapshots);
            cursor = next;
        }
        bar.inc(1);
    }
    bar.finish_and_clear();
    Ok(all)
}

/// Divides the work by windows. A division by stripes makes the leader read a disk image once for
/// each part, because each of its windows can have data in thousands of stripes.
async fn searches(admin: &Admin, stripes: &[StripeId]) -> anyhow::Result<Vec<Search>> {
    let parts = stripes.chunks(STRIPES_MAX).map(|some| some.iter().copied().collect());
    if admin.status().await?.level < REFERENCES_LEVEL {
        return Ok(parts.map(|some| (some, (Ino(0), 0)..=(Ino(u64::MAX), u64::MAX))).collect());
    }
    let mut all = Vec::new();
    for some in parts {
        all.extend(references(admin, &some).await?);
    }
    all.sort_unstable();
    let search = |some: &[Reference]| {
        (some.iter().map(|(_, stripe)| *stripe).collect(), some[0].0..=some[some.len() - 1].0)
    };
    Ok(all.chunks(STRIPES_MAX).map(search).collect())
}

async fn references(admin: &Admin, stripes: &BTreeSet<StripeId>) -> anyhow::Result<Vec<Reference>> {
    let mut all = Vec::new();
    loop {
        let request = Request::References { stripes: stripes.clone(), after: all.last().copied() };
        let found = payload!(admin.ask(&request).await?, Response::References)?;
        all.extend(&found);
        if found.len() < REFERENCES_MAX {
            return Ok(all);
        }
    }
}

/// Prints the steps that give up this many unreadable stripes.
pub(super) async fn advise(
    admin: &Admin,
    stripes: usize,
    holders: &Holders,
    say: Say,
) -> anyhow::Result<()> {
    say(format_args!(
        "\n{} cannot be read. If a missing server or disk can return, bring it back instead of taking these steps.",
        counted(stripes as u64, "stripe")
    ));
    say(format_args!(
        "* Restore the files that you need from a backup or an older snapshot, before you delete a snapshot or a mirror runs again. Copy any that are still readable out of the cluster."
    ));
    list_files(admin, holders, say).await?;
    list_snapshots(admin, holders, say).await?;
    say(format_args!(
        "* Run `okapifs check` again, because removing a file can add a snapshot to the history.\n"
    ));
    Ok(())
}

async fn list_files(admin: &Admin, holders: &Holders, say: Say) -> anyhow::Result<()> {
    if holders.files.is_empty() {
        return Ok(());
    }
    say(format_args!(
        "* Remove or replace these files (`find MOUNT -inum INODE` shows hard links and decrypted names):"
    ));
    let paths = admin.paths(holders.files.iter().copied()).await?;
    for ino in &holders.files {
        let name = match paths.get(ino) {
            Some(path) => quoted(Path::new(OsStr::from_bytes(path))),
            None => "a removed file that a program must close; see `okapifs who`".to_owned(),
        };
        say(format_args!("    {name} (inode {ino})"));
    }
    Ok(())
}

async fn list_snapshots(admin: &Admin, holders: &Holders, say: Say) -> anyhow::Result<()> {
    if holders.snapshots.is_empty() {
        return Ok(());
    }
    say(format_args!(
        "* Delete the snapshots that show the lost data. This also deletes their versions of all other files:"
    ));
    let (volumes, mirrors) = (admin.volumes().await?, admin.mirrors().await?);
    let protections = admin.protections().await?;
    let mount = root_mount(&admin.status().await?).unwrap_or_else(|| "MOUNT".into());
    for (id, name) in &holders.snapshots {
        // A volume that was just deleted has taken its snapshots along.
        let Some(volume) = volumes.iter().find(|volume| volume.id == *id) else { continue };
        let protection = protections.iter().find(|protection| protection.volume == *id);
        let mut protected = protection.into_iter().flat_map(|protection| &protection.snapshots);
        if let Some((_, left_s)) = protected.find(|(protected, _)| protected == name) {
            let end = when::printed((UNIX_EPOCH.elapsed()?.as_secs() + left_s).cast_signed());
            say(format_args!(
                "    # {name} of {} is protected until {end}: check again then, or see `okapifs volume unprotect --help`",
                quoted(volume.path.as_ref())
            ));
            continue;
        }
        for mirror in mirrors.iter().filter(|mirror| mirror.bases.contains(name)) {
            say(format_args!(
                "    # without {name}, the next run of the mirror at {}:{} compares all files",
                mirror.host, mirror.destination
            ));
        }
        let directory = for_shell(format!("{mount}{}", volume.path).as_ref());
        say(format_args!("    okapifs snapshot delete {} {directory}", for_shell(name.as_ref())));
    }
    Ok(())
}

/// Returns a working mount of the whole cluster on this machine, so that commands can be pasted.
fn root_mount(status: &Status) -> Option<String> {
    let id = Some(status.cluster.to_string().into_bytes());
    let local = status.clients.iter().filter(|client| client.pid.is_some());
    local.map(|client| client.mountpoint.clone()).find(|mountpoint| {
        let path = Path::new(mountpoint);
        xattr::get(path, "user.okapifs.cluster").is_ok_and(|cluster| cluster == id)
            && find::directory_of(path).is_ok_and(|ino| ino == Ino::ROOT)
    })
}
