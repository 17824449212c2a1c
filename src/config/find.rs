//! Determines which cluster a command applies to.
//!
//! `--cluster WHERE`, or OKAPIFS_CLUSTER (which clap parses into the same argument), names it
//! explicitly: a directory of `okapifs up`, a client configuration directory, or monitor addresses.
//! A path inside a mount also selects a cluster, because the mount reports its configuration
//! directory. Otherwise the command uses `/etc/okapifs` or, on a node without that directory,
//! `/var/lib/okapifs`. If neither exists, it uses the only cluster that runs on this machine.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};

use super::{ClientFile, ConfigFile, running, xattr};
use okapifs_protocol::crypto::Credentials;
use okapifs_protocol::types::{ClusterId, Ino};
use okapifs_runtime as env;
use okapifs_runtime::net::LoadError;

/// Where a machine's own cluster is configured.
pub const SYSTEM_CONFIG: &str = "/etc/okapifs";
/// The default node directory.
pub const NODE_DIR: &str = "/var/lib/okapifs";
/// The default port of a monitor.
pub(crate) const DEFAULT_PORT: u16 = 7001;

/// Advice for a user who is not root.
const NOT_ROOT: &str = "run this command as root (sudo okapifs …), or ask root for a client token of your own (okapifs token new --role client), join with `okapifs join HOST TOKEN --dir DIR`, and pass --cluster DIR";

/// How to reach a cluster.
#[derive(Clone)]
pub struct Cluster {
    /// `host:port` of monitors.
    pub monitors: Vec<String>,
    /// The credentials that authenticate this client.
    pub credentials: Credentials,
    /// The client configuration directory that the credentials are from.
    pub config_dir: PathBuf,
}

/// Returns the cluster that `chosen` names, or else the machine's own.
pub fn cluster(chosen: Option<&str>) -> anyhow::Result<Cluster> {
    let Some(chosen) = chosen else { return configured(&default_config()?) };
    let dir = Path::new(chosen);
    if dir.is_dir() {
        return configured(&config_dir(dir)?);
    }
    refuse_if_hidden(dir)?;
    match addresses(chosen) {
        Some(monitors) if !chosen.contains('/') => Ok(Cluster {
            monitors,
            ..configured(&own_config()).context(
                "a monitor address needs the credentials in /etc/okapifs or /var/lib/okapifs; name a directory instead",
            )?
        }),
        _ => bail!("{chosen} is neither a directory nor a HOST[:PORT]"),
    }
}

/// Returns the client configuration directory of the machine's own cluster, or else of the only
/// cluster that runs here.
pub fn default_config() -> anyhow::Result<PathBuf> {
    let own = own_config();
    refuse_if_hidden(&own.join(ClientFile::NAME))?;
    if own.join(ClientFile::NAME).exists() {
        return Ok(own);
    }
    let running: Vec<PathBuf> = running::nodes().into_iter().collect();
    match running.as_slice() {
        [] => bail!(
            "no cluster runs here, and none was named: pass --cluster DIR or HOST, or start with `okapifs up DIR` or `okapifs join`"
        ),
        [dir] => config_dir(dir),
        several => {
            let all: Vec<String> = several.iter().map(|dir| dir.display().to_string()).collect();
            bail!("{} clusters run here: pass --cluster with one of {}", all.len(), all.join(", "))
        }
    }
}

/// Fails, with advice, if this user lacks permission to access `path`.
fn refuse_if_hidden(path: &Path) -> anyhow::Result<()> {
    let looked = path.metadata();
    match looked.is_err_and(|error| error.kind() == ErrorKind::PermissionDenied) {
        true => bail!("{} belongs to another user: {NOT_ROOT}", path.display()),
        false => Ok(()),
    }
}

/// The client configuration directory of this machine.
pub(crate) fn own_config() -> PathBuf {
    let system = PathBuf::from(SYSTEM_CONFIG);
    let node = Path::new(NODE_DIR).join("client");
    let is_there = |dir: &Path| dir.join(ClientFile::NAME).exists();
    if !is_there(&system) && is_there(&node) { node } else { system }
}

/// Returns the default directory for run files and run locks. Like the processes that these files
/// describe, it does not survive a reboot.
pub fn default_run_dir() -> PathBuf {
    let root = rustix::process::geteuid().is_root();
    match std::env::var_os("XDG_RUNTIME_DIR") {
        Some(dir) if !root && !dir.as_bytes().is_empty() => Path::new(&dir).join("okapifs"),
        _ if root => PathBuf::from("/run/okapifs"),
        _ => std::env::temp_dir().join("okapifs"),
    }
}

/// Returns the directory of the node that gets a new member: the given one, else the one that
/// `--cluster` names, else this machine's own.
pub fn node_dir(given: Option<&Path>, chosen: Option<&str>) -> anyhow::Result<PathBuf> {
    let config = match (given, chosen.map(Path::new).filter(|dir| dir.is_dir())) {
        (Some(dir), _) => return Ok(dir.to_owned()),
        (None, Some(chosen)) => config_dir(chosen)?,
        (None, None) if Path::new(NODE_DIR).join("client").exists() => return Ok(NODE_DIR.into()),
        (None, None) => default_config()?,
    };
    let node = config.parent().filter(|_| config.ends_with("client"));
    Ok(node.unwrap_or(Path::new(NODE_DIR)).to_owned())
}

/// Returns the cluster that `path` is mounted from, or else [`cluster`]. For a mounted path,
/// `chosen` can select other credentials, but it must name the same cluster.
pub fn cluster_of(path: &Path, chosen: Option<&str>) -> anyhow::Result<Cluster> {
    let Some(config) = xattr::get(path, "user.okapifs.config")? else {
        return cluster(chosen);
    };
    let Some(chosen) = chosen else {
        let config = String::from_utf8(config).context("the mount's configuration path")?;
        return configured(Path::new(&config));
    };
    let named = cluster(Some(chosen))?;
    let id = named.credentials.identity().cluster.to_string();
    if xattr::get(path, "user.okapifs.cluster")?.is_some_and(|of| of != id.as_bytes()) {
        bail!(
            "{} belongs to a different cluster than {chosen}, which --cluster or OKAPIFS_CLUSTER names: omit that setting",
            path.display()
        );
    }
    Ok(named)
}

/// The cluster of a path inside a mount, if one is given.
pub fn cluster_at(path: Option<&Path>, chosen: Option<&str>) -> anyhow::Result<Cluster> {
    path.map_or_else(|| cluster(chosen), |path| cluster_of(path, chosen))
}

/// Returns the cluster's inode number for `path`, which may differ from the number that programs
/// see.
pub fn inode_of(path: &Path) -> anyhow::Result<Ino> {
    let number = xattr::get(path, "user.okapifs.ino")?;
    let number = number.and_then(|number| String::from_utf8(number).ok()?.parse().ok());
    let number =
        number.with_context(|| format!("{} is not on an OkapiFS mount", path.display()))?;
    Ok(Ino(number))
}

/// The inode of a directory on a mount.
pub fn directory_of(path: &Path) -> anyhow::Result<Ino> {
    let metadata =
        fs::metadata(path).with_context(|| format!("{} cannot be read", path.display()))?;
    if !metadata.is_dir() {
        bail!("{} is not a directory: name the directory of a volume", path.display());
    }
    if xattr::get(path, "user.okapifs.config")?.is_none() {
        bail!("{} is not on an OkapiFS mount: name a directory on one", path.display());
    }
    inode_of(path)
}

/// The client configuration directory in (or equal to) `dir`, which exists.
pub fn config_dir(dir: &Path) -> anyhow::Result<PathBuf> {
    let candidates = [dir.to_owned(), dir.join("client")];
    // Only root can read a node's client directory.
    candidates
        .iter()
        .try_for_each(|candidate| refuse_if_hidden(&candidate.join(ClientFile::NAME)))?;
    let found = candidates.into_iter().find(|candidate| candidate.join(ClientFile::NAME).exists());
    let Some(found) = found else {
        bail!(
            "{} is neither a directory of `okapifs up` nor a client configuration (it has no {})",
            dir.display(),
            ClientFile::NAME
        );
    };
    Ok(std::path::absolute(found)?)
}

/// Loads a client configuration directory.
pub fn configured(dir: &Path) -> anyhow::Result<Cluster> {
    refuse_if_hidden(&dir.join(ClientFile::NAME))?;
    Ok(Cluster {
        monitors: ClientFile::in_force(dir, &[])?.0.monitors,
        credentials: credentials(dir)?,
        config_dir: dir.to_owned(),
    })
}

/// The credentials in `dir/tls`.
pub fn credentials(dir: &Path) -> anyhow::Result<Credentials> {
    let tls = dir.join("tls");
    match env::net::load_credentials(dir) {
        Err(LoadError::Unreadable { error, .. }) if error.kind() == ErrorKind::PermissionDenied => {
            bail!("the keys in {} belong to another user: {NOT_ROOT}", tls.display())
        }
        loaded => {
            loaded.with_context(|| format!("the credentials in {} cannot be used", tls.display()))
        }
    }
}

/// The credentials of the member in `dir`, whose configuration file names `cluster`.
pub fn credentials_for(dir: &Path, cluster: ClusterId) -> anyhow::Result<Credentials> {
    let credentials = credentials(dir)?;
    let certified = credentials.identity().cluster;
    ensure!(
        certified == cluster,
        "{} belongs to cluster {cluster}, but its certificate is for cluster {certified}; they were mixed up",
        dir.display()
    );
    Ok(credentials)
}

/// Parses `HOST[:PORT][,HOST[:PORT]]…` into a list of `host:port`. IPv6 addresses are in brackets.
/// Returns `None` if the text is malformed.
pub fn addresses(list: &str) -> Option<Vec<String>> {
    list.split(',').map(str::trim).map(address).collect()
}

fn address(text: &str) -> Option<String> {
    let (host, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (host, rest) = rest.split_once(']')?;
            (format!("[{host}]"), rest.strip_prefix(':').or(rest.is_empty().then_some("")))
        }
        None => match text.split_once(':') {
            Some((host, port)) => (host.to_owned(), Some(port)),
            None => (text.to_owned(), Some("")),
        },
    };
    let port = match port? {
        "" if !text.ends_with(':') => DEFAULT_PORT,
        port => port.parse().ok()?,
    };
    let plain = !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || c == '/');
    plain.then(|| format!("{host}:{port}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_get_the_default_port() {
        let read = |text| addresses(text).map(|list| list.join(" "));
        assert_eq!(read("a"), Some("a:7001".to_owned()));
        assert_eq!(read("a,b:1"), Some("a:7001 b:1".to_owned()));
        assert_eq!(read("[::1]"), Some("[::1]:7001".to_owned()));
        assert_eq!(read("[::1]:9,c"), Some("[::1]:9 c:7001".to_owned()));
    }

    #[test]
    fn malformed_addresses_are_refused() {
        for text in ["", "a,", ":1", "a:", "a:x", "a:70000", "::1", "[::1", "[::1]x", "a b", "a/b"]
        {
            assert_eq!(addresses(text), None, "{text:?}");
        }
    }

    #[test]
    fn a_directory_without_configuration_is_named() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let error = config_dir(dir.path()).expect_err("empty").to_string();
        assert!(error.contains("okapifs.toml"), "{error}");
    }
}
