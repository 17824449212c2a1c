//! The volume plugin for Docker and Podman, which is JSON over HTTP on a Unix socket.
//!
//! The engines do not pair `Mount` with `Unmount` reliably, so the plugin counts nothing. `Mount`
//! returns a path in the shared mount, and the engine makes the bind mount itself.

use std::collections::BTreeMap;
use std::os::fd::FromRawFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::extract::State as Shared;
use axum::http::{StatusCode, Uri};
use axum::{Json, Router};
use bytes::Bytes;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::net::UnixListener;

use super::calls::{self, Error, within};
use super::mount::SharedMount;
use super::options;
use super::volumes::{UPKEEP_INTERVAL, Volumes};
use okapifs_config::find;
use okapifs_config::node_dir::make_dir;
use okapifs_protocol::wire::containers::{Change, Settings, State};
use okapifs_runtime::system::files::{SECRET, write_atomic};

const SOCKET: &str = "/run/docker/plugins/okapifs.sock";
const RUN_DIR: &str = "/run/okapifs-plugin";
const STATE_DIR: &str = "/var/lib/okapifs-plugin";

/// Docker asks every plugin about each unknown name, so this also delays local volumes.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// Docker gives up on a removal after 60 s.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(50);
/// Docker gives up on a mount after 120 s, and does not retry a container that fails at boot.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(110);
/// No new attempt to mount begins after this time.
const MOUNT_RETRIES: Duration = Duration::from_secs(90);

/// The path of each volume on this machine.
type Paths = BTreeMap<String, PathBuf>;

struct Plugin {
    volumes: Arc<Volumes>,
    /// The volumes as last seen. Docker takes any error for "no such volume" and silently creates a
    /// local one, so the plugin answers from this list during an outage, even after a reboot.
    known: Mutex<Paths>,
    known_file: PathBuf,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct Call {
    name: String,
    opts: Option<BTreeMap<String, String>>,
}

/// Serves the engines until SIGTERM. The mount stays.
pub fn run(cluster: Option<String>, mount_options: &[String]) -> anyhow::Result<()> {
    let activated = socket_from_systemd()?;
    let mount =
        SharedMount::new(RUN_DIR.as_ref(), std::env::current_exe()?, mount_options, Vec::new())?;
    make_dir(STATE_DIR.as_ref(), 0o700)?;
    let known_file = Path::new(STATE_DIR).join("volumes.json");
    // A missing or damaged list is replaced as soon as the cluster answers.
    let known: Option<Paths> =
        std::fs::read(&known_file).ok().and_then(|bytes| serde_json::from_slice(&bytes).ok());
    let volumes = Volumes::start(move || find::cluster(cluster.as_deref()), mount)?;
    let plugin =
        Arc::new(Plugin { volumes, known: Mutex::new(known.unwrap_or_default()), known_file });
    let refreshed = Arc::clone(&plugin);
    calls::repeat(UPKEEP_INTERVAL, move || refreshed.list().map(drop))?;
    calls::serve(async {
        let listener = match activated {
            Some(listener) => UnixListener::from_std(listener)?,
            None => calls::listen(SOCKET.as_ref())?,
        };
        log::info!("the volume plugin is ready");
        Ok(axum::serve(listener, Router::new().fallback(respond).with_state(plugin)).await?)
    })
}

/// Takes the socket that systemd passes to an activated service; see sd_listen_fds(3).
fn socket_from_systemd() -> anyhow::Result<Option<std::os::unix::net::UnixListener>> {
    if std::env::var("LISTEN_PID") != Ok(std::process::id().to_string()) {
        return Ok(None);
    }
    // SAFETY: systemd has passed the socket as descriptor 3, and no other code uses it.
    let listener = unsafe { std::os::unix::net::UnixListener::from_raw_fd(3) };
    rustix::io::fcntl_setfd(&listener, rustix::io::FdFlags::CLOEXEC)?;
    listener.set_nonblocking(true)?;
    Ok(Some(listener))
}

async fn respond(
    Shared(plugin): Shared<Arc<Plugin>>,
    uri: Uri,
    body: Bytes,
) -> (StatusCode, Json<Value>) {
    match answer(plugin, uri.path(), body.trim_ascii()).await {
        Ok(answer) => (StatusCode::OK, Json(answer)),
        Err(error) => {
            (StatusCode::INTERNAL_SERVER_ERROR, Json(json!({ "Err": error.to_string() })))
        }
    }
}

async fn answer(plugin: Arc<Plugin>, method: &str, body: &[u8]) -> Result<Value, Error> {
    let Call { name, opts } = match body {
        b"" | b"null" => Call::default(),
        _ => serde_json::from_slice(body)
            .map_err(|error| Error::Invalid(format!("the request is malformed: {error}")))?,
    };
    let this = Arc::clone(&plugin);
    match method {
        "/Plugin.Activate" => Ok(json!({ "Implements": ["VolumeDriver"] })),
        "/VolumeDriver.Capabilities" => Ok(json!({ "Capabilities": { "Scope": "global" } })),
        "/VolumeDriver.Create" => {
            let settings = options::parse(&opts.unwrap_or_default())?;
            within(CHANGE_TIMEOUT, move || this.create(&name, settings)).await
        }
        "/VolumeDriver.Remove" => within(CHANGE_TIMEOUT, move || this.remove(&name)).await,
        "/VolumeDriver.Mount" => within(MOUNT_TIMEOUT, move || this.mount(&name)).await,
        "/VolumeDriver.Unmount" => Ok(json!({})),
        "/VolumeDriver.Get" => Ok(json!({ "Volume": plugin.get_or_recall(name).await? })),
        "/VolumeDriver.Path" => {
            Ok(json!({ "Mountpoint": plugin.get_or_recall(name).await?["Mountpoint"] }))
        }
        "/VolumeDriver.List" => {
            let paths = within(QUERY_TIMEOUT, move || this.list()).await.or_else(|error| {
                Some(plugin.known.lock().clone()).filter(|known| !known.is_empty()).ok_or(error)
            })?;
            let volumes =
                paths.iter().map(|(name, path)| json!({ "Name": name, "Mountpoint": path }));
            Ok(json!({ "Volumes": Vec::from_iter(volumes) }))
        }
        _ => Err(Error::Invalid(format!("this plugin does not implement {method}"))),
    }
}

impl Plugin {
    fn create(&self, name: &str, settings: Settings) -> Result<Value, Error> {
        let (listing, volume) = self.volumes.create(name, settings)?;
        if settings != Settings::default() && settings != volume.settings {
            return Err(Error::Exists(volume.name));
        }
        // The volume may be filled through a mount, and must survive a prune on another machine.
        self.volumes.change(volume.directory, Change::Use)?;
        let path = self.volumes.local_home(&listing)?.join(name);
        self.remember(|known| known.extend([(volume.name, path)]));
        Ok(json!({}))
    }

    fn remove(&self, name: &str) -> Result<Value, Error> {
        self.volumes.delete(name)?;
        self.remember(|known| drop(known.remove(name)));
        Ok(json!({}))
    }

    fn mount(&self, name: &str) -> Result<Value, Error> {
        let since = Instant::now();
        let attempt = || {
            let (listing, volume) = self.volumes.find(name)?;
            // An engine protects a volume only from removals on its own machine.
            self.volumes.change(volume.directory, Change::Use)?;
            self.volumes.open(&listing, name)?;
            Ok(json!({ "Mountpoint": self.volumes.local_home(&listing)?.join(name) }))
        };
        loop {
            match attempt() {
                Err(Error::Unavailable(_)) if since.elapsed() < MOUNT_RETRIES => {
                    std::thread::sleep(Duration::from_secs(1));
                }
                outcome => return outcome,
            }
        }
    }

    async fn get_or_recall(self: Arc<Self>, name: String) -> Result<Value, Error> {
        let (known, asked) = (self.known.lock().get(&name).cloned(), name.clone());
        match (within(QUERY_TIMEOUT, move || self.get(&asked)).await, known) {
            (Err(Error::Unavailable(why) | Error::Refused(why)), Some(path)) => {
                Ok(json!({ "Name": name, "Mountpoint": path, "Status": { "error": why } }))
            }
            (outcome, _) => outcome,
        }
    }

    fn get(&self, name: &str) -> Result<Value, Error> {
        let (listing, volume) = self.volumes.find(name)?;
        let path = self.volumes.local_home(&listing)?.join(name);
        self.remember(|known| known.extend([(volume.name, path.clone())]));
        let status = json!({ "path": Path::new(&listing.home).join(name), "used_bytes": volume.used_bytes, "quota_bytes": volume.quota_bytes });
        let created = self.volumes.created(volume.directory)?.to_string();
        Ok(json!({ "Name": name, "Mountpoint": path, "Status": status, "CreatedAt": created }))
    }

    fn list(&self) -> Result<Paths, Error> {
        let before = self.known.lock().clone();
        let listing = self.volumes.list(None)?;
        let home = self.volumes.local_home(&listing)?;
        let live = listing.volumes.iter().filter(|volume| volume.state == State::Live);
        let paths: Paths =
            live.map(|volume| (volume.name.clone(), home.join(&volume.name))).collect();
        self.remember(|known| {
            // The listing may lack a volume that was created while it was on its way.
            known.retain(|name, _| !before.contains_key(name));
            known.extend(paths.clone());
        });
        Ok(paths)
    }

    fn remember(&self, update: impl FnOnce(&mut Paths)) {
        let mut known = self.known.lock();
        let before = known.clone();
        update(&mut known);
        if *known != before
            && let Err(error) =
                write_atomic(&self.known_file, json!(*known).to_string().as_bytes(), SECRET)
        {
            log::warn!("the list of volumes was not saved: {error}");
        }
    }
}
