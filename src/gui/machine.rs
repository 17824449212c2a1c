//! Supplies cluster information to the web UI, using the same functions as the commands.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::Context;
use futures::FutureExt;
use parking_lot::Mutex;
use serde_json::{Value, json};

use okapifs_config::node_dir::NodeDir;
use okapifs_config::{find, xattr};
use okapifs_fuse as fuse;
use okapifs_protocol::types::{Ino, ServerDuty, VolumeId};
use okapifs_protocol::wire::activity::Grouping;
use okapifs_protocol::wire::admin::Request;
use okapifs_runtime::system::node;
use okapifs_runtime::task;
use okapifs_tools::activity::top::Top;
use okapifs_tools::activity::who::Who;
use okapifs_tools::admin::fleet::{Disks, Fleet};
use okapifs_tools::admin::losses::Verdict;
use okapifs_tools::admin::unequal::Unequal;
use okapifs_tools::admin::volumes::Volume;
use okapifs_tools::admin::{Admin, duties, machines, mirrors, summary, tables};
use okapifs_tools::metrics::collect;
use okapifs_tools::metrics::sample::samples;

/// How long a connection to the monitors is reused. With this limit an idle UI holds no
/// connections, and picks up new keys and addresses.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Clone, Debug)]
pub(crate) enum Question {
    Status,
    Volumes,
    Events {
        after: u64,
    },
    Who,
    Top(Grouping),
    /// Checks whether these servers can be stopped safely.
    Losses {
        servers: Vec<String>,
    },
    /// Begins or ends a duty of a server, or of all servers of a machine.
    SetDuty {
        name: String,
        duty: ServerDuty,
        end: bool,
    },
    /// Creates a snapshot of the volume with that directory, if the mount belongs to this cluster.
    Snapshot {
        mount: PathBuf,
        directory: Ino,
        name: String,
    },
}

/// Bytes that programs have read and written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize)]
pub(crate) struct Moved {
    pub(crate) read: u64,
    pub(crate) written: u64,
}

pub struct ThisMachine {
    /// The client configuration directory, if this user may read one.
    keys: Option<PathBuf>,
    /// A path inside the mount that is listed first.
    chosen: Option<PathBuf>,
    admin: Mutex<Weak<Admin>>,
}

impl ThisMachine {
    pub fn new(keys: Option<PathBuf>, chosen: Option<PathBuf>) -> Self {
        Self { keys, chosen, admin: Mutex::default() }
    }

    /// Returns the node that the client configuration belongs to, if any.
    pub fn node(&self) -> Option<NodeDir> {
        NodeDir::new(self.keys.as_ref()?.parent()?).ok().filter(NodeDir::has_agent)
    }

    async fn admin(&self) -> anyhow::Result<Arc<Admin>> {
        if let Some(admin) = self.admin.lock().upgrade() {
            return Ok(admin);
        }
        let keys = self.keys.as_ref().context("only root can do that: run `sudo okapifs gui`")?;
        let admin = Arc::new(Admin::connect(&find::configured(keys)?).await?);
        *self.admin.lock() = Arc::downgrade(&admin);
        let kept = Arc::clone(&admin);
        task::spawn(tokio::time::sleep(CONNECTION_LIFETIME).map(|()| drop(kept)));
        Ok(admin)
    }

    async fn answer(&self, question: Question) -> anyhow::Result<Value> {
        if self.keys.is_none() && matches!(question, Question::Status) {
            let mount = self.mounts().into_iter().next();
            let mount = mount.context("nothing is mounted here: ask root to mount it")?;
            return task::blocking(move || status_by_mount(&mount)).await?;
        }
        let admin = self.admin().await?;
        Ok(match question {
            Question::Status => status(&admin).await?,
            Question::Volumes => volumes(&Volume::all(&admin).await?),
            Question::Events { after } => json!({ "events": admin.events(after).await? }),
            Question::Who => {
                let who = Who::of(&admin, None).await?;
                let mut answer = who.json();
                answer["says"] = json!({ "table": who.table(), "notes": who.notes() });
                answer
            }
            Question::Top(by) => {
                let top = Top::of(&admin, by).await?;
                let mut answer = top.json();
                answer["says"] = json!({ "table": top.table(), "notes": [] });
                answer
            }
            Question::Losses { servers } => {
                let Verdict { is_safe, sentence, .. } = Verdict::of(&admin, &servers).await?;
                json!({ "safe": is_safe, "sentence": sentence })
            }
            Question::SetDuty { name, duty, end } => {
                let intent = if end { machines::Intent::Adjust } else { duty.into() };
                let chosen = machines::to_change(&Fleet::settled(&admin).await?, &name, intent)?;
                let mut told = match end {
                    true => duties::end(&admin, chosen.get(), duty).await?,
                    false => duties::assign(&admin, &name, chosen.get(), duty).await?,
                };
                told.sentences.extend(chosen.spared.into_iter().chain(told.notes));
                json!({ "sentences": told.sentences, "warning": told.warning })
            }
            Question::Snapshot { mount, directory, name } => {
                let keys = self.keys.clone().unwrap_or_default().to_string_lossy().into_owned();
                task::blocking(move || find::cluster_of(&mount, Some(&keys))).await??;
                admin.change(Request::CreateSnapshot { directory, name }).await?;
                json!({})
            }
        })
    }

    /// The user and the host of this process: `root@host1`.
    pub(super) fn title(&self) -> String {
        let user = match rustix::process::geteuid().as_raw() {
            0 => "root".to_owned(),
            number => std::env::var("USER").unwrap_or_else(|_| number.to_string()),
        };
        node().map_or(user.clone(), |node| format!("{user}@{}", node.host))
    }

    /// Returns true if the monitors can be asked. Otherwise a mount answers [`Question::Status`].
    pub(super) fn has_keys(&self) -> bool {
        self.keys.is_some()
    }

    /// Returns the mountpoints, the most relevant first. It does not wait for any mount.
    pub fn mounts(&self) -> Vec<PathBuf> {
        let own = self.node().and_then(|node| node.mounts().ok()).unwrap_or_default();
        let mut mounts = fuse::mountpoints().unwrap_or_else(|error| {
            log::error!("cannot list the mounts: {error}; mount /proc");
            Vec::new()
        });
        mounts.sort_by_key(|mount| {
            let is_chosen = self.chosen.as_ref().is_some_and(|path| path.starts_with(mount));
            (!is_chosen, !own.iter().any(|own| own.at == *mount))
        });
        mounts
    }

    /// Returns a JSON object, or a sentence that says why there is none.
    pub(super) async fn ask(&self, question: Question) -> Result<Value, String> {
        self.answer(question).await.map_err(|error| format!("{error:#}"))
    }

    /// Returns the bytes that each mount has read and written since it started.
    pub(super) async fn moved(&self) -> BTreeMap<String, Moved> {
        let nodes = self.node().iter().map(|node| node.root().to_owned()).collect();
        moved(&collect::pages(&nodes).await)
    }
}

fn moved(pages: &[String]) -> BTreeMap<String, Moved> {
    let mut mounts: BTreeMap<String, Moved> = BTreeMap::new();
    for found in pages.iter().flat_map(|page| samples(page)) {
        let (mount, bytes) =
            (|| found.label("unit").unwrap_or_default().into(), found.value as u64);
        match found.name.as_str() {
            "read_bytes_total" => mounts.entry(mount()).or_default().read = bytes,
            "written_bytes_total" => mounts.entry(mount()).or_default().written = bytes,
            _ => {}
        }
    }
    mounts
}

/// Returns the output of `status --json`, plus the lines and tables of `status --long` in `says`.
async fn status(admin: &Admin) -> anyhow::Result<Value> {
    let fleet = Fleet::of(admin).await?;
    let status = &fleet.status;
    // A client that is restricted to a subtree may query only the status.
    let outlook = admin.outlook(&[]).await.map(Some).unwrap_or_else(|error| {
        log::debug!("there is no outlook: {error:#}");
        None
    });
    let disks = Disks::of(admin, status).await.unwrap_or_else(|error| {
        log::debug!("the disks cannot be listed: {error:#}");
        Disks::default()
    });
    let mut told = json!(status);
    told["outlook"] = json!(outlook);
    match admin.mirrors().await {
        Ok(all) => told["mirrors"] = all.iter().map(mirrors::json).collect(),
        Err(error) => log::debug!("the mirrors cannot be listed: {error:#}"),
    }
    told["unequal"] = json!(Unequal::all(admin, status).await?);
    let names = status.servers.iter().map(|server| server.name.as_str());
    let may_stop = Vec::from_iter(names.filter(|name| duties::may_stop(&fleet.reason_keys, name)));
    let volumes = admin.placement().await?.volumes;
    let policies =
        volumes.iter().map(|it| json!([it.width.to_string(), it.min_copies, it.class.name()]));
    told["says"] = json!({
        "policies": Value::from_iter(policies),
        "may_stop": may_stop,
        "problems": fleet.reason_keys,
        "spare": fleet.spare(admin, outlook.as_ref()).await,
        "history": outlook.as_ref().and_then(summary::history),
        "work": summary::work(status, outlook.as_ref()),
        "rise": summary::rise(status),
        "shared_host": summary::shared_host(&fleet.serving()),
        "machines": fleet.json(&disks),
        "monitors": tables::monitors(status),
        "servers": tables::servers(status),
        "clients": tables::clients(status),
    });
    Ok(told)
}

fn volumes(all: &[Volume]) -> Value {
    let told = |volume: &Volume| {
        let mut told = volume.json();
        told["history"] = volume.history().into();
        told["stripes"] = volume.stripes().into();
        told
    };
    let root = all.iter().find(|volume| volume.status.id == VolumeId::ROOT);
    let used: u64 = all.iter().map(|volume| volume.status.used_bytes).sum();
    let space =
        root.and_then(|root| root.outlook.as_ref()).map(|root| space(used, root.free_bytes));
    json!({ "volumes": all.iter().map(told).collect::<Value>(), "space": space })
}

/// Returns the status that any user can get with `getfattr` and `df`.
fn status_by_mount(mount: &Path) -> anyhow::Result<Value> {
    let health = xattr::get(mount, "user.okapifs.health")?;
    let health = health.context("this is no longer an OkapiFS mount: mount it again")?;
    let mut told = Value::Object(serde_json::from_slice(&health)?);
    let disk = rustix::fs::statvfs(mount)?;
    let used = disk.f_blocks.saturating_sub(disk.f_bfree);
    told["space"] = space(used * disk.f_frsize, disk.f_bavail * disk.f_frsize);
    Ok(told)
}

fn space(used: u64, free: u64) -> Value {
    json!({ "used_bytes": used, "free_bytes": free })
}
