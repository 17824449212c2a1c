//! Joins the node to the OkapiFS cluster with the address and the token from the Secret.
//!
//! The node joins once, and keeps its identity on its own disk. Until then the driver keeps trying,
//! so a corrected Secret takes effect without a restart. Calls meanwhile fail with the reason.

use std::fs::File;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use futures::future::select_ok;
use parking_lot::Mutex;

use crate::calls::repeat;
use okapifs_config::find::{self, Cluster};
use okapifs_config::node_dir::NodeDir;
use okapifs_config::{ClientFile, ConfigFile};
use okapifs_node::{join, rejoin};
use okapifs_protocol::crypto::{NewKey, Token};
use okapifs_protocol::types::TokenRole;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_text::{file, words};
use okapifs_tools::admin::block_on;

const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const JOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// The Secret's directory, which stays readable after the driver has left its container.
pub(super) struct Secret(File);

struct Member {
    secret: Secret,
    dir: PathBuf,
    name: String,
    /// Every attempt uses the same key, so a lost reply does not leave a second client behind.
    keys: Vec<NewKey>,
    /// The token and the address that need no further action.
    settled: Option<(Token, String)>,
}

/// Starts joining, and returns the function that finds the cluster.
pub(super) fn start(
    secret: Secret,
    dir: PathBuf,
    name: String,
) -> anyhow::Result<impl Fn() -> anyhow::Result<Cluster>> {
    let problem = Arc::new(Mutex::new(format!("node {name} is still joining the OkapiFS cluster")));
    let (keys, latest) = (join::new_keys(TokenRole::Client, false)?, Arc::clone(&problem));
    let mut member = Member { secret, dir: dir.clone(), name, keys, settled: None };
    repeat(RETRY_INTERVAL, move || {
        let joined = member
            .join()
            .with_context(|| format!("node {} cannot join with the Secret okapifs", member.name));
        Ok(joined.inspect_err(|error| *latest.lock() = format!("{error:#}"))?)
    })?;
    Ok(move || match dir.join(ClientFile::NAME).exists() {
        true => find::configured(&dir),
        false => bail!("{}", problem.lock()),
    })
}

impl Member {
    fn join(&mut self) -> anyhow::Result<()> {
        let token = Token::parse(&self.secret.read("token")?)?;
        let address = words::tidy(&self.secret.read("address")?);
        if self.settled == Some((token.clone(), address.clone())) {
            return Ok(());
        }
        ensure!(
            token.role == TokenRole::Client,
            "the token is for a storage node: create one with `okapifs token new --role client --reusable`"
        );
        // The error does not show the text, because the two keys may have been mixed up.
        let monitors = find::addresses(&address)
            .context("the address is invalid: write HOST[:PORT][,HOST…]")?;
        if self.dir.join(ClientFile::NAME).exists() {
            self.update(&monitors, &token)?;
        } else {
            self.redeem(&monitors, &token)?;
        }
        self.settled = Some((token, address));
        Ok(())
    }

    /// Follows monitors that have moved, or that a recovery has given a new certificate authority.
    fn update(&self, named: &[String], token: &Token) -> anyhow::Result<()> {
        rejoin::machine(&NodeDir::new(&self.dir)?, &named[0], token)?;
        let Cluster { credentials, .. } = find::configured(&self.dir)?;
        ensure!(
            credentials.authority() == token.authority,
            "it belongs to another cluster: drain it, delete {}, and reboot it",
            self.dir.display()
        );
        ClientFile::update(&self.dir, |ClientFile { monitors }| {
            let new = named.iter().filter(|address| !monitors.contains(address));
            *monitors = monitors.iter().chain(new).cloned().collect();
        })
    }

    fn redeem(&self, monitors: &[String], token: &Token) -> anyhow::Result<()> {
        let attempts = monitors.iter().map(|monitor| {
            Box::pin(async {
                match join::ask(monitor, token, self.name.clone(), &self.keys).await {
                    // A refusal is the cluster's answer, so the other monitors need not be awaited.
                    Err(error) if !error.is::<Refusal>() => Err(error),
                    answer => Ok(answer),
                }
            })
        });
        let silence = || {
            format!(
                "no monitor answers at {}: check the address and the firewall",
                monitors.join(", ")
            )
        };
        let joined = block_on(async {
            tokio::time::timeout(JOIN_TIMEOUT, select_ok(attempts))
                .await
                .ok()
                .with_context(silence)??
                .0
        })?;
        join::save(&self.dir, &joined, 0, &self.keys)?;
        log::info!("joined cluster {} as {}", joined.cluster, joined.name);
        ClientFile { monitors: joined.monitors }.save(&self.dir)
    }
}

impl Secret {
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        File::open(dir)
            .map(Self)
            .with_context(|| format!("mount the Secret okapifs on {}", dir.display()))
    }

    fn read(&self, key: &str) -> anyhow::Result<String> {
        let path = PathBuf::from(format!("/proc/self/fd/{}/{key}", self.0.as_raw_fd()));
        ensure!(path.exists(), "it has no key `{key}`: create it again with `address` and `token`");
        Ok(file::read(&path)?.to_string())
    }
}
