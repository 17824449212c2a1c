//! `okapifs lend`: contributes disk space from a computer that is not always on, such as one that
//! is switched off at night.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, bail, ensure};

use crate::admin::{Admin, block_on, unexpected};
use crate::config::find::{self, Cluster};
use crate::config::node_dir::make_dir;
use crate::config::{ConfigFile, ServerFile};
use crate::crypto::{Issued, NewKey};
use crate::env::system::{ReservedPort, credentials};
use crate::mount::lender::{Lender, LentDir};
use crate::node::new_server;
use crate::text::{print, size, words};
use crate::wire::admin::counted;
use crate::wire::lending::{self, Lending};
use crate::wire::metadata::{Request, Response};

const DEFAULT_DIR: &str = "/var/lib/okapifs-lent";
/// The last of the ports that the manual has people open.
const PORT: u16 = 7010;
/// With less a server is nearly full from the start.
const BYTES_MIN: u64 = 100_000_000;
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
/// After so many looks without progress people are told what may be the matter.
const STALLED: u32 = 15;

/// Lend disk space to the cluster while this machine has a mount.
///
/// A storage server of class `lent` runs on this machine from the first mount until the last
/// unmount. At other times the server is offline, and the cluster waits a week before it rebuilds
/// the server's data. Only volumes that request this class store data on it: `okapifs volume create
/// DIR --class lent --data 4 --parity 4 --encrypt`.
#[derive(clap::Args, Debug)]
pub(super) struct Arguments {
    /// The maximum space to lend, such as 200G. 0 moves the data to other computers and removes the
    /// server.
    #[arg(value_parser = lent_size)]
    size: u64,

    /// A directory on the disk to lend [default: /var/lib/okapifs-lent].
    dir: Option<PathBuf>,
}

fn lent_size(text: &str) -> Result<u64, String> {
    if words::is_off(text) { Ok(0) } else { size::parse(text) }
}

pub(super) fn run(arguments: &Arguments, cluster: Option<&str>) -> anyhow::Result<()> {
    let Arguments { size, dir: disk } = arguments;
    ensure!(*size == 0 || *size >= BYTES_MIN, "that is too little: lend 100M or more");
    let cluster = find::cluster(cluster)?;
    let dir = LentDir::of(&cluster.config_dir);
    if let Ok(there) = fs::read_link(dir.path()) {
        ensure!(
            there.exists(),
            "{} does not exist: mount its disk, or remove the link {}",
            there.display(),
            dir.path().display()
        );
    }
    block_on(async {
        match (dir.file()?, *size) {
            (None, 0) => {
                take_away(&dir).await?;
                print::line("this machine lends nothing");
            }
            (Some(file), 0) => {
                drain(&cluster, &dir).await?;
                // By that it ends, and is not started again.
                ServerFile { removed: true, ..file }.save(dir.path())?;
                take_away(&dir).await?;
                print::line(
                    "this machine's data has moved to other servers, and it no longer lends space",
                );
            }
            (Some(file), size) => {
                let now = dir.path().canonicalize()?;
                if disk
                    .as_ref()
                    .is_some_and(|disk| disk.canonicalize().ok().as_deref() != now.parent())
                {
                    bail!("this machine lends {} already: `okapifs lend 0` first", now.display());
                }
                as_server(&cluster, &dir).await?.call(&Request::Lending(Lending::Stay)).await?;
                ServerFile { capacity_bytes: Some(size), ..file }.save(dir.path())?;
                print::line(format_args!("this machine lends up to {}", print::bytes(size)));
            }
            (None, size) => {
                take_away(&dir).await?;
                create(&cluster, &dir, disk.as_deref(), size).await?;
            }
        }
        Ok(())
    })
}

/// The configuration comes last: what is half made is never started.
async fn create(
    cluster: &Cluster,
    dir: &LentDir,
    disk: Option<&Path>,
    size: u64,
) -> anyhow::Result<()> {
    let disk = match disk {
        Some(disk) => disk,
        None => make_dir(Path::new(DEFAULT_DIR), 0o700).map(|()| Path::new(DEFAULT_DIR))?,
    };
    ensure!(find::inode_of(disk).is_err(), "{} is on OkapiFS: name a local disk", disk.display());
    let (home, admin) = (dir.path(), Admin::connect_at(cluster, lending::LEVEL).await?);
    new_server::put_on_disk(home, disk)?;
    let key = NewKey::generate().context("no key can be made")?;
    let Response::Enrolled(enrolled) =
        admin.call(&Request::EnrollLent { request: key.request()? }).await?
    else {
        return Err(unexpected());
    };
    let issued = Issued { cert_pem: enrolled.certificate, key_pem: key.key_pem() };
    make_dir(&home.join("tls"), 0o700)?;
    credentials::save(&home.join("tls"), &enrolled.authority, &issued)?;
    let port = ReservedPort::new(&format!("0.0.0.0:{PORT}"))
        .or_else(|_| ReservedPort::new("0.0.0.0:0"))?;
    let (name, listen) = (enrolled.name, port.address().to_owned());
    drop(port);
    let id = cluster.credentials.identity().cluster;
    let file = ServerFile::new(id, listen.clone(), name.clone(), enrolled.monitors);
    ServerFile { capacity_bytes: Some(size), ..file }.save(home)?;
    print::line(format_args!(
        "{name} has up to {} in {}, and runs whenever this machine has a mount. The others must reach its port {}.",
        print::bytes(size),
        home.canonicalize()?.display(),
        listen.rsplit(':').next().unwrap_or_default(),
    ));
    Ok(())
}

/// The way to the monitors with the server's certificate, which may speak for it alone.
async fn as_server(cluster: &Cluster, dir: &LentDir) -> anyhow::Result<Admin> {
    let (credentials, config_dir) = (find::credentials(dir.path())?, dir.path().to_owned());
    Admin::connect(&Cluster { monitors: cluster.monitors.clone(), credentials, config_dir }).await
}

/// Returns when the cluster has let the server go.
async fn drain(cluster: &Cluster, dir: &LentDir) -> anyhow::Result<()> {
    let _running = Lender::start(&cluster.config_dir)?;
    let server = as_server(cluster, dir).await?;
    let bar = print::progress(0, "moving shards to other computers");
    let (mut all, mut last, mut stalled) = (0, 0, 0);
    while let Response::ShardsLeft(left) = server.call(&Request::Lending(Lending::End)).await? {
        (all, stalled, last) = (left.max(all), if left == last { stalled + 1 } else { 0 }, left);
        bar.set_length(all);
        bar.set_position(all - left);
        if stalled == STALLED {
            bar.suspend(|| print::note(format_args!(
                "{} left, waiting for more lending computers with free space: see `okapifs status`. After Ctrl-C the move continues in the background; `okapifs lend 0` then finishes it",
                counted(left, "shard")
            )));
        }
        tokio::time::sleep(DRAIN_INTERVAL).await;
    }
    bar.finish_and_clear();
    Ok(())
}

/// Removes what is left of a server that the cluster has let go, or that never ran.
async fn take_away(dir: &LentDir) -> anyhow::Result<()> {
    let Ok(there) = dir.path().canonicalize() else { return Ok(()) };
    let failed = || format!("{} cannot be removed: remove it by hand", there.display());
    let mut entries = fs::read_dir(&there).with_context(failed)?;
    let never_ran = entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "tls"));
    ensure!(
        never_ran || ServerFile::load(&there).is_ok_and(|file| file.removed),
        "{} has no {}, but the cluster may still need its data: put that file back, or drain and remove the server, and then delete the directory and the link {}",
        there.display(),
        ServerFile::NAME,
        dir.path().display()
    );
    ensure!(dir.has_ended().await, "its server does not stop: see {}", there.join("log").display());
    // The link goes first: a server that has just ended may still write its configuration through it.
    fs::remove_file(dir.path()).and_then(|()| fs::remove_dir_all(&there)).with_context(failed)
}
