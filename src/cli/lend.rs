//! `okapifs lend`: contributes disk space from a computer that is not always on, such as one that
//! is switched off at night.

use std::fs;
use std::path::PathBuf;

use anyhow::{bail, ensure};

use okapifs_config::{ConfigFile, ServerFile, find, turn};
use okapifs_mount::lender::LentDir;
use okapifs_node::lend::{as_server, create, drain, take_away};
use okapifs_protocol::wire::lending::Lending;
use okapifs_protocol::wire::metadata::Request;
use okapifs_text::{print, size, words};
use okapifs_tools::admin::block_on;

/// The smallest size to lend. A smaller server would be nearly full from the start.
const BYTES_MIN: u64 = 100_000_000;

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
    let turn = turn::take(&cluster.config_dir)?;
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
            (Some(_), 0) => {
                // A drain can take hours, and other commands must not wait for it.
                drop(turn);
                drain(&cluster, &dir).await?;
                let _turn = turn::take(&cluster.config_dir)?;
                // This makes the server exit, and keeps it from being restarted.
                ServerFile::update(dir.path(), |file| file.removed = true)?;
                take_away(&dir).await?;
                print::line(
                    "this machine's data has moved to other servers, and it no longer lends space",
                );
            }
            (Some(_), size) => {
                let now = dir.path().canonicalize()?;
                if disk
                    .as_ref()
                    .is_some_and(|disk| disk.canonicalize().ok().as_deref() != now.parent())
                {
                    bail!("this machine lends {} already: `okapifs lend 0` first", now.display());
                }
                as_server(&cluster, &dir).await?.call(&Request::Lending(Lending::Stay)).await?;
                ServerFile::update(dir.path(), |file| file.capacity_bytes = Some(size))?;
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
