//! Keeps older programs out of a cluster that this one is about to [migrate](crate::migrations).
//!
//! A monitor whose state is below the levels that it supports is in one of two situations. Either
//! the whole cluster is that old, or this monitor has only missed the last rise. It greets the
//! recorded monitors and servers to find out:
//!
//! | answer | conclusion |
//! |---|---|
//! | a monitor of the previous release runs at a supported level | this monitor lags, and joins as usual |
//! | any other older program answers, or an older mount runs on this machine | the cluster still runs, so this monitor exits |
//! | neither | the monitor *migrates*: it speaks only the newest level, which no older program knows |
//!
//! A silent machine does not block a migration. If it returns with an older program, it is refused.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use super::peers::Peers;
use crate::namespace::query;
use crate::namespace::records::MonitorState;
use crate::raft::{Raft, offline};
use crate::service::config::RunError;
use crate::store::StoreError;
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::Levels;
use okapifs_protocol::wire::metadata::ClientInfo;
use okapifs_runtime::net::rpc::{ConnectError, Connection};
use okapifs_runtime::system::lock::RunLock;
use okapifs_runtime::system::{node, proc};

/// How long a member may take to answer, and the pause between two rounds.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

enum Finding {
    Lags,
    /// This member runs an older program.
    StillRuns(String),
    Migrates,
}

/// Decides whether this monitor migrates. Call this before it serves its peers.
pub(crate) async fn decide(peers: &Peers, log_dir: &Path) -> Result<(), RunError> {
    if !is_outdated(peers)? {
        return Ok(());
    }
    let level = query::level(&*peers.store)?;
    match greet_members(peers).await? {
        Finding::Lags => Ok(()),
        Finding::StillRuns(member) => Err(RunError::OlderProgram { member, level }),
        Finding::Migrates if peers.profile.program.level < Levels::OURS.newest => {
            Err(RunError::HeldDuringMigration { level })
        }
        Finding::Migrates => {
            if let Some(member) = old_mount(peers, log_dir)? {
                return Err(RunError::OlderProgram { member, level });
            }
            log::info!("the cluster is at level {level}, and is migrated once a monitor leads");
            peers.links.set_migrating(true);
            Ok(())
        }
    }
}

/// Ends the migration when the state has risen, or when a monitor that was silent shows that this
/// one only lags.
pub(crate) async fn watch(peers: Arc<Peers>) {
    while peers.links.is_migrating() {
        tokio::time::sleep(ANSWER_TIMEOUT).await;
        // A store that cannot be read stops the monitor anyway.
        if matches!(is_outdated(&peers), Ok(false))
            || matches!(greet_members(&peers).await, Ok(Finding::Lags))
        {
            peers.links.set_migrating(false);
        }
    }
}

fn is_outdated(peers: &Peers) -> Result<bool, StoreError> {
    let store = &*peers.store;
    Ok(query::cluster(store)?.is_some() && query::level(store)? < Levels::OURS.oldest)
}

/// Names an older mount that still runs on this machine. It may hold unsaved writes, which only an
/// older cluster can take. Mounts do not listen, so those of other machines go unnoticed.
fn old_mount(peers: &Peers, log_dir: &Path) -> Result<Option<String>, RunError> {
    if !Raft::has_log(log_dir)? {
        return Ok(None);
    }
    // The store of a killed monitor lacks the latest sessions.
    let state = offline::replay(log_dir, &*peers.store)?;
    if query::level(&state)? >= Levels::OURS.oldest {
        return Ok(None);
    }
    let open = query::sessions(&state)?.into_iter().map(|(_, session)| session.client);
    let evicted = query::evicted_mounts(&state)?.into_iter().map(|(_, gone)| gone.client);
    let is_alive = |client: &ClientInfo| {
        // A new mount in the same place takes the same lock, but has another process ID.
        node().is_ok_and(|here| client.boot == here.boot)
            && !RunLock::is_free(Path::new(&client.run_lock))
            && proc::status(client.pid).is_some()
    };
    let mount = open.chain(evicted).find(|client| client.is_mount() && is_alive(client));
    Ok(mount.map(|client| format!("the mount at {}", client.mountpoint)))
}

async fn greet_members(peers: &Peers) -> Result<Finding, StoreError> {
    let mut members = Vec::new();
    for (_, monitor) in query::monitors(&*peers.store)? {
        if monitor.state != MonitorState::Gone && monitor.name != peers.name {
            members.push((Role::Monitor, monitor.name, monitor.profile.address));
        }
    }
    for (_, server) in query::servers(&*peers.store)? {
        members.push((Role::Server, server.name, server.info.address));
    }
    let newest = Levels::only(Levels::OURS.newest);
    let greetings = members.iter().map(|(role, _, address)| {
        Connection::greet(address, &peers.credentials, *role, newest, ANSWER_TIMEOUT)
    });
    let mut finding = Finding::Migrates;
    for ((role, name, address), answer) in members.iter().zip(join_all(greetings).await) {
        let Err(ConnectError::OtherLevels { theirs, .. }) = answer else { continue };
        // The lowest level that a monitor accepts is its cluster's level.
        if *role == Role::Monitor && theirs.oldest >= Levels::OURS.oldest {
            return Ok(Finding::Lags);
        }
        finding = Finding::StillRuns(format!("{name} at {address}"));
    }
    Ok(finding)
}
