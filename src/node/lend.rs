//! Creates, drains and removes the lent server of a client machine.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, ensure};

use super::new_server;
use okapifs_config::find::{self, Cluster};
use okapifs_config::node_dir::{make_dir, make_private_dir};
use okapifs_config::{ConfigFile, ServerFile};
use okapifs_mount::lender::{Lender, LentDir};
use okapifs_protocol::crypto::{Issued, NewKey};
use okapifs_protocol::types::{ServerChanges, ServerDuty};
use okapifs_protocol::wire::admin::counted;
use okapifs_protocol::wire::lending::Lending;
use okapifs_protocol::wire::metadata::{Request, Response};
use okapifs_runtime::net::credentials;
use okapifs_runtime::system::ReservedPort;
use okapifs_runtime::system::beneath::{Dir, by_descriptor};
use okapifs_text::print;
use okapifs_tools::admin::forecast::{Forecast, Work};
use okapifs_tools::admin::{Admin, payload};

const DEFAULT_DIR: &str = "/var/lib/okapifs-lent";
/// The last of the ports that the manual tells users to open.
const PORT: u16 = 7010;
const DRAIN_INTERVAL: Duration = Duration::from_secs(1);
/// After this many polls without progress, the user is told the likely cause.
const STALLED: u32 = 15;

/// Creates a lent server. The configuration is written last, so an incomplete server is never
/// started.
pub async fn create(
    cluster: &Cluster,
    dir: &LentDir,
    disk: Option<&Path>,
    size: u64,
) -> anyhow::Result<()> {
    let disk = match disk {
        Some(disk) => disk,
        None => make_dir(Path::new(DEFAULT_DIR), 0o700).map(|()| Path::new(DEFAULT_DIR))?,
    };
    let (home, admin) = (dir.path(), Admin::connect(cluster).await?);
    new_server::put_on_disk(home, disk)?;
    let key = NewKey::generate().context("no key can be made")?;
    let enrolled = payload!(
        admin.call(&Request::EnrollLent { request: key.request()? }).await?,
        Response::Enrolled
    )?;
    let issued = Issued { cert_pem: enrolled.certificate, key_pem: key.key_pem() };
    make_private_dir(&home.join("tls"))?;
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

/// Connects to the monitors with the server's certificate, which can act only for that server.
pub async fn as_server(cluster: &Cluster, dir: &LentDir) -> anyhow::Result<Admin> {
    let (credentials, config_dir) = (find::credentials(dir.path())?, dir.path().to_owned());
    Admin::connect(&Cluster { monitors: cluster.monitors.clone(), credentials, config_dir }).await
}

/// Drains the server, and returns once the cluster has removed it.
pub async fn drain(cluster: &Cluster, dir: &LentDir) -> anyhow::Result<()> {
    let _running = Lender::start(
        &cluster.config_dir,
        std::env::current_exe().context("/proc is not mounted")?,
    )?;
    let server = as_server(cluster, dir).await?;
    let names = [server.client_name().to_owned()];
    let changes = ServerChanges { duty: Some(ServerDuty::Drain), ..ServerChanges::default() };
    Forecast::in_cluster(cluster, Work::Servers(&names, changes)).await.print();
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

/// Deletes the files of a server that the cluster has removed, or that never ran.
pub async fn take_away(dir: &LentDir) -> anyhow::Result<()> {
    let Ok(there) = dir.path().canonicalize() else { return Ok(()) };
    let failed = || format!("{} cannot be removed: remove it by hand", there.display());
    // The directory may be in a user's home, so the checks and the removal use one descriptor.
    let home = Dir::open(&there).with_context(failed)?;
    let never_ran = home.names().with_context(failed)?.iter().all(|(name, _)| name == "tls");
    ensure!(
        never_ran || ServerFile::load(&by_descriptor(&home)).is_ok_and(|file| file.removed),
        "{} has no {}, but the cluster may still need its data: put that file back, or drain and remove the server, and then delete the directory and the link {}",
        there.display(),
        ServerFile::NAME,
        dir.path().display()
    );
    ensure!(dir.has_ended().await, "its server does not stop: see {}", there.join("log").display());
    // Remove the link first, because a server that has just stopped may still write its
    // configuration through it.
    fs::remove_file(dir.path()).with_context(failed)?;
    home.empty(&|| {}).with_context(failed)?;
    fs::remove_dir(&there).with_context(failed)
}
