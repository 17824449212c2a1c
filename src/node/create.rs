//! Creates the directory of a new cluster, with its certificate authority and its first monitor.
//! Also adds further members, as long as the certificate authority is still in that directory.

use std::ffi::OsStr;
use std::fs;
use std::path::Path;

use anyhow::{Context, bail};

use okapifs_agent::stages::Role as UnitRole;
use okapifs_config::node_dir::{AGENT, NodeDir, make_dir, make_private_dir, server_name};
use okapifs_config::{
    AgentFile, ClientFile, ClusterFile, ConfigFile, MonitorFile, ServerFile, find, turn,
};
use okapifs_monitor::founding::{self, Founding, MemberKey};
use okapifs_protocol::crypto::seal::SealKey;
use okapifs_protocol::crypto::{Authority, Identity, Role};
use okapifs_protocol::types::{ClusterId, Timestamp, TokenGrant, TokenHash, Width};
use okapifs_protocol::wire::registry::FIRST_MACHINE;
use okapifs_runtime::clock::{Clock, SystemClock};
use okapifs_runtime::net::credentials;
use okapifs_runtime::random::{Random, SystemRandom};
use okapifs_runtime::system::files::{PUBLIC, SECRET, write_atomic};
use okapifs_text::file;

/// The name of the first monitor.
pub const FIRST_MONITOR: &str = "monitor-1";

/// A cluster under construction: it has an authority, its first monitor and a client configuration.
pub struct Begun {
    cluster: ClusterFile,
    pub authority: Authority,
    seal: SealKey,
}

/// Starts creating a cluster in an empty directory. The caller can add members, and must then call
/// [`Begun::found`].
pub fn begin(dir: &NodeDir, width: Width, listen: &str) -> anyhow::Result<Begun> {
    make_dir(dir.root(), 0o755)?;
    refuse_unless_empty(dir.root())?;
    let id = ClusterId(SystemRandom.u128());
    let cluster = ClusterFile {
        cluster: id.to_string(),
        incarnation: 1,
        data: width.data,
        parity: width.parity,
        min_copies: if width.parity == 0 { 1 } else { 2 },
    };
    let authority = Authority::create(id, SystemClock::new().now())
        .context("the certificate authority cannot be created")?;
    save_authority(&dir.ca(), &authority)?;

    issue(&authority, &dir.of(FIRST_MONITOR), Role::Monitor, FIRST_MONITOR)?;
    let monitor = MonitorFile::new(listen.to_owned(), Vec::new());
    MonitorFile { new_cluster: Some(cluster.clone()), ..monitor }.save(&dir.of(FIRST_MONITOR))?;
    let seal = SealKey::generate();
    credentials::save_seal_key(&dir.of(FIRST_MONITOR), &seal)?;

    issue(&authority, &dir.client(), Role::Client, FIRST_MACHINE)?;
    let client = ClientFile { monitors: vec![listen.to_owned()] };
    client.save(&dir.client())?;
    Ok(Begun { cluster, authority, seal })
}

impl Begun {
    /// Completes the cluster by writing the initial state for the first monitor: the members
    /// created so far, and optionally a token.
    pub fn found(
        self,
        dir: &NodeDir,
        token: Option<(TokenHash, TokenGrant, Timestamp)>,
    ) -> anyhow::Result<ClusterFile> {
        let mut homes = vec![dir.client()];
        homes.extend(dir.has_agent().then(|| dir.agent()));
        let roles = dir.monitors()?.into_iter().chain(dir.servers()?);
        homes.extend(roles.map(|name| dir.of(&name)));
        let mut members = Vec::new();
        for home in homes {
            let credentials = find::credentials(&home)?;
            let Identity { role, name, .. } = credentials.identity().clone();
            members.push(MemberKey { role, name, key: credentials.key_hash() });
        }
        let founding = Founding {
            authority: self.authority.cert_pem().to_owned(),
            sealed_key: self.authority.encrypted_key(&self.seal),
            members,
            token,
        };
        founding::leave(&dir.of(FIRST_MONITOR), &founding)?;
        // Written last, so that its presence implies that all other files exist.
        self.cluster.save(dir.root())?;
        Ok(self.cluster)
    }
}

/// Creates monitor directories until there are `count`. Each new monitor joins through an existing
/// one.
pub fn add_monitors(dir: &NodeDir, count: u32, listen: &str) -> anyhow::Result<()> {
    let there = dir.live_monitors()?;
    let missing = (count as usize).saturating_sub(there.len());
    let Some(asked) = there.first().map(|name| dir.of(name)).filter(|_| missing > 0) else {
        return Ok(());
    };
    let first = MonitorFile::load(&asked)?.listen;
    // Every monitor gets the key, so that any leader can issue certificates.
    let Some(seal) = credentials::load_seal_key(&asked)? else {
        bail!("{} has no tls/seal.key: copy it from another monitor", asked.display());
    };
    let authority = load_authority(dir)?;
    for number in (dir.next_number(UnitRole::Monitor)?..).take(missing) {
        let name = format!("monitor-{number}");
        let home = dir.of(&name);
        issue(&authority, &home, Role::Monitor, &name)?;
        credentials::save_seal_key(&home, &seal)?;
        MonitorFile::new(listen.to_owned(), vec![first.clone()]).save(&home)?;
    }
    Ok(())
}

/// Creates the agent's directory, unless it exists.
pub fn add_agent(dir: &NodeDir, listen: &str) -> anyhow::Result<()> {
    if dir.has_agent() {
        return Ok(());
    }
    let home = dir.agent();
    issue(&load_authority(dir)?, &home, Role::Agent, AGENT)?;
    AgentFile::new(listen.to_owned()).save(&home)
}

/// Creates server directories until there are `count`. Names are never reused, because an old name
/// belongs to other data. `domain` maps a server's name to its failure domain, and `listen` maps
/// its number to its address.
pub fn add_servers(
    dir: &NodeDir,
    count: u32,
    domain: impl Fn(&str) -> String,
    listen: impl Fn(u32) -> String,
) -> anyhow::Result<()> {
    let missing = (count as usize).saturating_sub(super::new_server::main_count(dir)?);
    if missing == 0 {
        return Ok(());
    }
    let cluster = find::credentials(&dir.client())?.identity().cluster;
    let authority = load_authority(dir)?;
    for number in (dir.next_number(UnitRole::Server)?..).take(missing) {
        let name = server_name(number);
        let home = dir.of(&name);
        issue(&authority, &home, Role::Server, &name)?;
        let monitors = ClientFile::load(&dir.client())?.monitors;
        ServerFile::new(cluster, listen(number), domain(&name), monitors).save(&home)?;
    }
    Ok(())
}

pub(super) fn save_authority(ca: &Path, authority: &Authority) -> anyhow::Result<()> {
    make_private_dir(ca)?;
    write_atomic(&ca.join("ca.crt"), authority.cert_pem().as_bytes(), PUBLIC)?;
    Ok(write_atomic(&ca.join("ca.key"), authority.key_pem().as_bytes(), SECRET)?)
}

/// Reads what [`save_authority`] wrote.
pub fn read_authority(ca: &Path) -> anyhow::Result<Authority> {
    Authority::from_pem(&file::read(&ca.join("ca.crt"))?, &file::read(&ca.join("ca.key"))?)
        .with_context(|| format!("{} holds no certificate authority", ca.display()))
}

fn load_authority(dir: &NodeDir) -> anyhow::Result<Authority> {
    read_authority(&dir.ca()).with_context(|| {
        format!(
            "{} is needed to create members here; if it was moved away, `okapifs server add {1}` and `okapifs monitor add {1}` ask the monitors instead",
            dir.ca().join("ca.key").display(),
            dir.root().display()
        )
    })
}

/// Issues a certificate and key, and saves them in a role's directory.
pub(super) fn issue(
    authority: &Authority,
    home: &Path,
    role: Role,
    name: &str,
) -> anyhow::Result<()> {
    let issued = authority
        .issue(role, name, SystemClock::new().now())
        .with_context(|| format!("the certificate of {name} cannot be created"))?;
    // The directory is private, because shards contain the file data of all users.
    make_private_dir(home)?;
    make_private_dir(&home.join("tls"))?;
    Ok(credentials::save(&home.join("tls"), authority.cert_pem(), &issued)?)
}

pub fn refuse_unless_empty(dir: &Path) -> anyhow::Result<()> {
    let mut entries =
        fs::read_dir(dir).with_context(|| format!("{} cannot be read", dir.display()))?;
    if dir.join(AGENT).join(AgentFile::NAME).exists() {
        bail!(
            "this machine is a member of a cluster already (see {}): to leave it, run `okapifs machine remove` on another machine; once it is removed, run `okapifs down` with that directory, and move the directory away",
            dir.display()
        );
    }
    if dir.join(ClientFile::NAME).exists() {
        bail!(
            "{0} holds the configuration of a client: remove {0} to let this machine join again",
            dir.display()
        );
    }
    // Ignore the locks of the command that is creating the cluster, and the directory that mkfs
    // creates.
    let counts =
        |name: &OsStr| name != "up.lock" && name != turn::LOCK_FILE && name != "lost+found";
    if entries.any(|entry| entry.map_or(true, |entry| counts(&entry.file_name()))) {
        bail!(
            "{} is not empty and holds no cluster: choose another directory, or remove the files left by an interrupted `init` or `join`",
            dir.display()
        );
    }
    Ok(())
}
