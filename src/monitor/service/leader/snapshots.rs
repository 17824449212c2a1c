//! Creates snapshots of volumes.
//!
//! A snapshot shows only committed data, but must include every `write` that returned before it was
//! requested. So the leader recalls each exclusive grant on the volume's files once, which makes
//! the holder commit its data. A mount that is cut off is evicted instead, and writes its data only
//! when it returns, so the administrator is told its name. A mount that is waiting for servers
//! holds up every snapshot except a temporary one.

use std::collections::BTreeSet;

use futures::future::try_join_all;

use super::Leadership;
use super::state::evicted::replaces;
use crate::namespace::command::Action;
use crate::namespace::records::Evicted;
use crate::namespace::{holds, query};
use okapifs_protocol::crypto::Role;
use okapifs_protocol::types::level::NESTED_LEVEL;
use okapifs_protocol::types::{FileKind, Ino, SessionId, VolumeId};
use okapifs_protocol::wire::claims::MOUNTS_DIR;
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::mirrors::STALLED;

impl Leadership {
    /// Makes a snapshot of the volume with that directory. Returns the mounts whose unsaved writes
    /// it may lack, as `host:mountpoint`.
    pub(super) async fn create_snapshot(
        &self,
        id: Option<u128>,
        directory: Ino,
        name: String,
    ) -> Result<Vec<String>, Refusal> {
        let action = Action::CreateSnapshot { directory, name }.once(id);
        self.submit_after_writes(&[VolumeId::of(directory)], action).await
    }

    /// Like [`Self::create_snapshot`], and the snapshot also covers the volumes below.
    pub(super) async fn create_nested_snapshot(
        &self,
        id: Option<u128>,
        directory: Ino,
        name: String,
    ) -> Result<Vec<String>, Refusal> {
        if query::level(&*self.store)? < NESTED_LEVEL {
            return Err(Refusal::Malformed(
                "a snapshot covers nested volumes only once all machines are upgraded: add --no-nested"
                    .to_owned(),
            ));
        }
        let volumes = query::volumes_under(&*self.store, directory)?;
        let action = Action::CreateNestedSnapshot { directory, name }.once(id);
        self.submit_after_writes(&volumes, action).await
    }

    /// Makes a temporary snapshot of the volumes at and below a directory. Returns the mounts whose
    /// unsaved writes it may lack, among them the [`STALLED`] ones.
    pub(super) async fn create_temporary(
        &self,
        id: Option<u128>,
        (directory, volumes): (Ino, Vec<VolumeId>),
        name: String,
    ) -> Result<Vec<String>, Refusal> {
        // A write that waits for a key must not hold up the backup of the other volumes.
        let volumes = self.unlocked(volumes).await?;
        let action = Action::CreateTemporary { directory, name: name.clone() }.once(id);
        let returned = self.returned_mounts()?;
        let stalled = self.recall_unless_stalled(&volumes).await?;
        // An earlier attempt, whose answer was lost, may have given up on any mount.
        let is_repeated = match volumes.first() {
            Some(first) => query::snapshots(&*self.store, *first)?.iter().any(|it| it.name == name),
            None => false,
        };
        let mut sessions = query::sessions(&*self.store)?;
        sessions.retain(|(id, it)| it.client.is_mount() && (is_repeated || stalled.contains(id)));
        self.submit_about(action).await?;
        let mut absent = self.absent_mounts(&volumes, &returned)?;
        let clients = sessions.into_iter().map(|(_, session)| session.client);
        absent.extend(clients.map(|it| format!("{}:{}{STALLED}", it.host, it.mountpoint)));
        Ok(absent)
    }

    /// Submits an action that makes a snapshot, after the mounts have saved their writes to these
    /// volumes. Returns the mounts that could not.
    pub(super) async fn submit_after_writes(
        &self,
        volumes: &[VolumeId],
        action: Action,
    ) -> Result<Vec<String>, Refusal> {
        self.after_writes(volumes, self.submit_about(action)).await
    }

    /// Like [`Self::submit_after_writes`], for any work that makes a snapshot.
    pub(super) async fn after_writes(
        &self,
        volumes: &[VolumeId],
        work: impl Future<Output = Result<(), Refusal>>,
    ) -> Result<Vec<String>, Refusal> {
        let returned = self.returned_mounts()?;
        // Recall directories first, because that reveals files that the leader did not know of.
        for kind in [FileKind::Directory, FileKind::Regular] {
            try_join_all(volumes.iter().map(|volume| self.recall_in(*volume, kind))).await?;
        }
        work.await?;
        self.absent_mounts(volumes, &returned)
    }

    /// Returns the evicted mounts that may have unsaved writes to these volumes.
    fn absent_mounts(
        &self,
        volumes: &[VolumeId],
        returned: &BTreeSet<SessionId>,
    ) -> Result<Vec<String>, Refusal> {
        let mut holders: Vec<SessionId> = Vec::new();
        for volume in volumes {
            holders.extend(
                holds::latest(&*self.store, *volume)?.into_iter().flat_map(|it| it.sessions),
            );
        }
        let mut absent = BTreeSet::new();
        for (session, Evicted { owner, client, .. }) in query::evicted_mounts(&*self.store)? {
            // A claim's mount writes only to its own volume, and only while it has the hold.
            if client.mountpoint.starts_with(MOUNTS_DIR) && !holders.contains(&session) {
                continue;
            }
            let held = query::evicted_grants(&*self.store, session)?;
            if held.is_some_and(|held| !volumes.iter().any(|volume| held.contains(volume))) {
                continue;
            }
            // A revoked client's mount can never return to save its writes.
            let member = query::member(&*self.store, Role::Client, &owner)?;
            if !returned.contains(&session) && member.is_none_or(|member| !member.revoked) {
                absent.insert(format!("{}:{}", client.host, client.mountpoint));
            }
        }
        Ok(absent.into_iter().collect())
    }

    /// Returns the evicted sessions whose mount has opened a newer session.
    fn returned_mounts(&self) -> Result<BTreeSet<SessionId>, Refusal> {
        let sessions = query::sessions(&*self.store)?;
        let has_returned =
            |old: &(SessionId, Evicted)| sessions.iter().any(|new| replaces(new, old));
        let evicted = query::evicted_mounts(&*self.store)?.into_iter();
        Ok(evicted.filter(has_returned).map(|(session, _)| session).collect())
    }

    /// Deletes a snapshot. The data that only this snapshot kept is freed in the background.
    pub(super) async fn delete_snapshot(
        &self,
        id: Option<u128>,
        directory: Ino,
        name: String,
    ) -> Result<(), Refusal> {
        self.submit_about(Action::DeleteSnapshot { directory, name }.once(id)).await?;
        self.orphaned.notify_one();
        Ok(())
    }

    /// Sets how many days of history a volume keeps, and deletes the surplus snapshots at once.
    pub(super) async fn set_history(
        &self,
        id: Option<u128>,
        directory: Ino,
        days: u32,
    ) -> Result<(), Refusal> {
        self.submit_about(Action::SetHistory { directory, days }.once(id)).await?;
        self.thin().await
    }
}
