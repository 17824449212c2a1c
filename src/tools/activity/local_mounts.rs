//! Asks this machine's mounts over [their sockets](okapifs_mount::names), with time limits.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use okapifs_config::find::{self, Cluster};
use okapifs_mount::names::{Answer, Identity, Question, Socket};
use okapifs_protocol::wire::activity::Locations;

/// A mount answers this from memory. The leader then waits for a silent one for another second.
const IDENTITY_TIMEOUT: Duration = Duration::from_millis(400);
const TRANSLATION_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct LocalMounts {
    pub(super) cluster: Cluster,
    /// They are asked only if they are needed.
    answering: OnceCell<Vec<(Socket, Identity)>>,
}

impl LocalMounts {
    pub(super) fn new(cluster: Cluster) -> Self {
        Self { cluster, answering: OnceCell::new() }
    }

    pub(super) async fn with_device(&self, device: &str) -> Option<&Identity> {
        self.answering().await.iter().map(|(_, mount)| mount).find(|mount| mount.device == device)
    }

    pub(super) fn is_of_cluster(&self, mount: &Identity) -> bool {
        mount.cluster == self.cluster.credentials.identity().cluster
    }

    /// Returns the answer of the first mount that has the key.
    pub(super) async fn translate(&self, question: &Question) -> Option<Answer> {
        for (socket, mount) in self.answering().await {
            if self.is_of_cluster(mount)
                && let Some(answer) = ask(socket, question, TRANSLATION_TIMEOUT).await
            {
                return Some(answer);
            }
        }
        None
    }

    /// Decrypts the paths for which a mount has the keys.
    pub(super) async fn decrypt(&self, locations: &mut Locations) {
        let mut failed = BTreeSet::new();
        for location in locations.values_mut() {
            if let Some(path) = &mut location.path
                && path.iter().any(|component| component.key.is_some())
                && !failed.contains(&location.volume)
            {
                match self.translate(&Question::DecryptPath(path.clone())).await {
                    Some(Answer::Path(plain)) => *path = plain,
                    _ => failed.extend([location.volume]),
                }
            }
        }
    }

    async fn answering(&self) -> &[(Socket, Identity)] {
        let of_node = self.cluster.config_dir.join("../run");
        let dirs = [of_node, format!("{}/run", find::NODE_DIR).into(), find::default_run_dir()];
        let find = || async move {
            let dirs = BTreeSet::from_iter(dirs.iter().flat_map(std::fs::canonicalize));
            let sockets = Vec::from_iter(dirs.iter().flat_map(|dir| Socket::all_in(dir)));
            join_all(sockets.into_iter().map(identify)).await.into_iter().flatten().collect()
        };
        self.answering.get_or_init(find).await
    }
}

async fn identify(socket: Socket) -> Option<(Socket, Identity)> {
    let Answer::Identity(mount) = ask(&socket, &Question::Identity, IDENTITY_TIMEOUT).await? else {
        return None;
    };
    Some((socket, mount))
}

async fn ask(socket: &Socket, question: &Question, limit: Duration) -> Option<Answer> {
    let answer = timeout(limit, socket.ask(question)).await.unwrap_or_else(|late| Err(late.into()));
    answer.map_err(|error| log::debug!("a local mount has not answered: {error:#}")).ok()
}
