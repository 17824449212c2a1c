//! `okapifs key`: saves and loads the master key of encrypted volumes.

use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};

use super::options::consent;
use okapifs_config::find;
use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::types::{ClusterId, MonitorRole};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_runtime::system::files::write_atomic;
use okapifs_text::{self as text, print};
use okapifs_tools::admin::volumes::is_key_new;
use okapifs_tools::admin::{self, Admin, payload};

/// Back up or restore the master encryption key.
///
/// The keys of all encrypted volumes are derived from the master key.
#[derive(clap::Subcommand, Debug)]
pub(super) enum Command {
    /// Save the master key to a file.
    ///
    /// You need this file if the monitors are lost. The key is the same each time you save it. Only
    /// if the monitors have lost it, and no encrypted volume is left, does this make a new key.
    Save {
        /// A new file outside the cluster, for example on a USB stick.
        file: PathBuf,

        /// Create the key without asking, even if one machine's disk would hold all of it.
        #[arg(short, long)]
        yes: bool,
    },
    /// Restore the master key to the monitors, or verify a key file.
    ///
    /// Run this when `okapifs status` asks for the key. At any other time, the command only checks
    /// the file.
    Load {
        /// The file that `okapifs key save` wrote.
        file: PathBuf,
    },
}

pub(super) fn run(command: &Command, cluster: Option<&str>) -> anyhow::Result<()> {
    let cluster = find::cluster(cluster)?;
    admin::run(&cluster, async |admin| {
        let id = cluster.credentials.identity().cluster;
        match command {
            Command::Save { file, yes } => save(admin, id, file, *yes).await,
            Command::Load { file } => {
                let (of, key) = read(file)?;
                ensure!(
                    of == id,
                    "{} names cluster {of}, but this cluster is {id}: use another file, or correct its second line",
                    file.display()
                );
                admin.have_done(&Request::KeyIsSaved(key.0)).await?;
                print::line("that is the key of this cluster, and the monitors have it");
                Ok(())
            }
        }
    })
}

async fn save(admin: &Admin, cluster: ClusterId, file: &Path, yes: bool) -> anyhow::Result<()> {
    let (whole, shown) = (std::path::absolute(file)?, file.display());
    ensure!(
        whole.parent().is_none_or(|dir| find::inode_of(dir).is_err()),
        "{shown} is on OkapiFS, and could be lost together with the monitors: save the key elsewhere"
    );
    let exposure = whole_key(admin).await?;
    if let Some(exposure) = exposure.as_ref().filter(|_| !yes)
        && is_key_new(admin).await?
    {
        consent::confirm(exposure)?;
    }
    let key = payload!(admin.ask(&Request::MasterKey).await?, Response::MasterKey)?;
    let key = MasterKey(key);
    if file.symlink_metadata().is_err() {
        write_atomic(file, key.to_file(cluster).as_bytes(), 0o600)?;
    }
    let is_there =
        file.is_file() && read(file).is_ok_and(|(of, saved)| of == cluster && saved == key);
    ensure!(is_there, "{shown} already exists, and is not this key: name another file");
    admin.have_done(&Request::KeyIsSaved(key.0)).await?;
    print::line(format_args!(
        "{shown} has the master key. Take it off this machine, and keep it in two safe places.\n\
         With it and the servers' disks anyone can read every encrypted volume.\n\
         Without it and a majority of the monitors, no one can: the files are gone."
    ));
    exposure.into_iter().for_each(print::note);
    Ok(())
}

pub(super) fn read(file: &Path) -> anyhow::Result<(ClusterId, MasterKey)> {
    MasterKey::from_file(&text::file::read(file)?).with_context(|| file.display().to_string())
}

/// Returns a warning if a single machine holds enough shares to reconstruct the master key.
pub(super) async fn whole_key(admin: &Admin) -> anyhow::Result<Option<String>> {
    let mut voters = admin.status().await?.monitors;
    voters.retain(|monitor| monitor.role != MonitorRole::Learner);
    let hosts = voters.iter().filter_map(|monitor| Some(monitor.address.rsplit_once(':')?.0));
    let has_most =
        |host: &&str| 2 * hosts.clone().filter(|other| other == host).count() > voters.len();
    Ok(hosts.clone().find(has_most).map(|host| {
        format!(
            "the disk of the machine at {host} holds the whole key, so its thief could read every encrypted volume; with monitors on three machines, no single disk does"
        )
    }))
}
