//! Builds the cluster and the mounts of a plan.
//!
//! The cluster runs on host 1, and each mount without an agent has a host of its own.
//!
//! ```text
//!   /subtree                 the root of a restricted client
//!   /subtree/volume          the volume with the plan's settings
//!   /subtree/volume/trees    one directory for each thread
//!   /subtree/volume/shared   the files on which threads race
//! ```

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use super::plan::{Client, MountPlan, Plan};
use crate::common::cluster::{Cluster, OKAPIFS, success};
use crate::common::daemons::Mount;
use crate::common::net::Net;

/// The environment variable that names a debug build's directory of traps.
pub(super) const TRAPS: &str = "OKAPIFS_TEST_TRAPS";

pub(super) struct World {
    pub(super) plan: Arc<Plan>,
    pub(super) views: [Arc<View>; 2],
    pub(super) cluster: Cluster,
    pub(super) net: Net,
}

/// A mount, and the place where it shows the test's files.
pub(super) struct View {
    pub(super) mount: Mount,
    pub(super) host: usize,
    pub(super) subtree: PathBuf,
    pub(super) traps: PathBuf,
    outage: Mutex<Option<Instant>>,
}

impl World {
    pub(super) fn build(plan: Plan) -> Self {
        let net = Net::new(4);
        net.enter(1);
        let cluster = Cluster::listening(plan.monitors, &net.ip(1));
        cluster.save_key();
        let volume = cluster.mnt().join("subtree/volume");
        fs::create_dir_all(&volume).expect("made");
        success(Command::new(OKAPIFS).args(["volume", "create"]).arg(volume).args(&plan.volume));
        let view = |index| Arc::new(View::new(&cluster, &net, index, &plan.mounts[index]));
        Self { views: [view(0), view(1)], plan: Arc::new(plan), cluster, net }
    }

    pub(super) fn fresh_view(&self) -> View {
        let plan = MountPlan { client: Client::Named, options: Vec::new() };
        View::new(&self.cluster, &self.net, self.views.len(), &plan)
    }

    /// The volume, on the agent's mount, which may administer it.
    pub(super) fn volume(&self) -> PathBuf {
        self.cluster.mnt().join("subtree/volume")
    }

    /// The local model of [`View::trees`].
    pub(super) fn local(&self) -> PathBuf {
        self.cluster.scratch().join("local")
    }

    /// Updates a mount's mirror of the trees, and returns the mirror's directory.
    pub(super) fn mirror(&self, view: &View) -> PathBuf {
        let mirror = self.cluster.scratch().join(format!("mirror-{}", view.host));
        success(self.net.command(view.host, OKAPIFS).arg("mirror").arg(view.trees()).arg(&mirror));
        // A removed name that is kept there would count as a link of its file.
        success(Command::new("rm").arg("-rf").arg(mirror.join(".okapifs-mirror/replaced")));
        mirror
    }
}

impl View {
    fn new(cluster: &Cluster, net: &Net, index: usize, plan: &MountPlan) -> Self {
        let traps = traps(index);
        fs::create_dir(&traps).expect("made");
        let (host, at) = match plan.client {
            Client::Agent => (1, cluster.mnt()),
            _ => (index + 2, mount(cluster, net, index + 2, &traps, plan)),
        };
        let subtree = if plan.client == Client::Subtree { at.clone() } else { at.join("subtree") };
        let mount = Mount::of(cluster, &at);
        let view = Self { mount, host, subtree, traps, outage: Mutex::default() };
        if plan.options.contains(&"ro") {
            view.remount("rw");
        }
        view
    }

    pub(super) fn trees(&self) -> PathBuf {
        self.subtree.join("volume/trees")
    }

    pub(super) fn remount(&self, option: &str) {
        let options = format!("remount,{option}");
        success(Command::new("mount").args(["-i", "-o", &options]).arg(&self.mount.at));
    }

    /// The start of the current outage, if the mount certainly cannot reach a monitor.
    pub(super) fn outage(&self) -> Option<Instant> {
        *self.outage.lock().expect("no panic")
    }

    /// Records an outage that lasts as long as `wait`.
    pub(super) fn has_outage(&self, wait: impl FnOnce()) {
        *self.outage.lock().expect("no panic") = Some(Instant::now());
        wait();
        *self.outage.lock().expect("no panic") = None;
    }
}

/// A mount's directory of traps. The agent's processes inherit the first one.
pub(super) fn traps(index: usize) -> PathBuf {
    format!("/run/traps-{index}").into()
}

/// Mounts on a host, and returns the mountpoint.
fn mount(cluster: &Cluster, net: &Net, host: usize, traps: &Path, plan: &MountPlan) -> PathBuf {
    let at = cluster.scratch().join(format!("host-{host}"));
    fs::create_dir(&at).expect("made");
    let join = |policy| {
        let mut new = Command::new(OKAPIFS);
        new.args(["token", "new", "--role=client", policy, "--cluster"]).arg(cluster.root());
        let (token, config) = (success(&mut new), at.with_extension("config"));
        let words = ["join", &net.ip(1), token.trim(), "--dir"];
        success(net.command(host, OKAPIFS).args(words).arg(&config));
        config
    };
    let (config, root) = match plan.client {
        Client::Agent | Client::Discovered => (None, "/"),
        Client::Named => (Some(cluster.root().join("client")), "/"),
        Client::Subtree => (Some(join("--subtree=/subtree")), "/subtree"),
        // The IDs in use map to themselves, so that all mounts show the same owners.
        Client::Mapped => (Some(join("--uid-map=0:0:2000,2000:3000:1")), "/"),
    };
    let mut options = vec![format!("run_dir={0}.run,log={0}.log", at.display())];
    options.extend(config.map(|config| format!("config={}", config.display())));
    options.extend(plan.options.iter().map(ToString::to_string));
    let mut command = net.command(host, OKAPIFS);
    command.args(["mount", "-o", &options.join(","), &format!("{}:{root}", net.ip(1))]).arg(&at);
    success(command.arg("--ready").arg(at.with_extension("json")).env(TRAPS, traps));
    at
}
