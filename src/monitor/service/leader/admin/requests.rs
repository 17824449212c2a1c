//! Dispatches and carries out administrative requests.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::namespace::check::{self, Checked};
use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use crate::service::leader::Leadership;
use crate::service::origin::Origin;
use crate::store::{Read, Store, StoreError};
use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::types::{Ino, Limit, ServerId, VolumeId};
use okapifs_protocol::wire::admin::{Request, Response};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_protocol::wire::{claims, containers, holders, mirrors, quotas};
use okapifs_runtime::system::panics;
use okapifs_runtime::task;

/// The maximum number of records that one step of a check examines.
const CHECK_RECORDS: u64 = 5_000;
/// The maximum number of stripes in one response.
const STRIPES_MAX: u32 = 1024;

impl Leadership {
    /// Answers a request. With an `id`, its change is applied once however often it is sent. The
    /// work that follows the change is repeated, because the first leader may not have finished it.
    pub(crate) async fn administer(
        self: &Arc<Self>,
        caller: &Origin,
        id: Option<u128>,
        request: Request,
    ) -> Result<Response, Refusal> {
        let by = caller.identity();
        let is_status = match &request {
            Request::Status { .. }
            | Request::Overview { .. }
            | Request::Mirror(mirrors::Request::List) => true,
            Request::Outlook { without } => without.is_empty(),
            _ => false,
        };
        // A majority whose disks are full confirms nothing, and that is when people ask for the
        // status.
        let is_short = || Ok(self.member.short_of_room.load(Ordering::Relaxed).then_some(()));
        tokio::select! {
            confirmed = self.confirm_leadership() => confirmed?,
            short = self.wait_until(is_short), if is_status => short?,
        }
        self.check_may_ask(by, &request)?;
        if self.is_read_only.load(Ordering::Relaxed) && changes_files(&request) {
            return Err(Refusal::Malformed(
                "the cluster is read-only until most servers follow the recovery: see `okapifs status`".to_owned(),
            ));
        }
        self.check_unlocked(&request).await?;
        match request {
            Request::Status { node } => {
                Ok(Response::Status(Box::new(self.overview(by, &node).await?.status)))
            }
            Request::Overview { node } => {
                Ok(Response::Overview(Box::new(self.overview(by, &node).await?)))
            }
            Request::Trust(request) => {
                self.administer_trust(by, id, request).await.map(Response::Trust)
            }
            Request::Placement => Ok(Response::Placement(self.state.lock().servers.placement())),
            Request::Tickets => Ok(Response::Tickets(self.tickets_to_read(by))),
            Request::Where { ino, offset } => {
                let map = self.on_snapshot(move |read| query::map_of(read, ino, offset)).await?;
                Ok(map.map_or(Response::NotFound, Response::Map))
            }
            Request::Stripes { after, limit } => {
                let limit = limit.min(STRIPES_MAX) as usize;
                let (stripes, end) =
                    self.on_snapshot(move |read| query::live_stripes(read, after, limit)).await?;
                Ok(Response::Stripes { stripes, end })
            }
            Request::Check { cursor } => {
                let Checked { records, problems, cursor } = self
                    .on_snapshot(move |read| check::check(read, &cursor, CHECK_RECORDS))
                    .await?;
                Ok(Response::Checked { records, problems, cursor })
            }
            Request::Holders { stripes, .. } | Request::References { stripes, .. }
                if stripes.len() > holders::STRIPES_MAX =>
            {
                Err(Refusal::Malformed("too many stripes: ask for fewer at a time".to_owned()))
            }
            Request::References { stripes, after } => self
                .on_snapshot(move |read| {
                    query::references(read, &stripes, after, holders::REFERENCES_MAX)
                })
                .await
                .map(Response::References),
            Request::Holders { stripes, from } => {
                let (found, next) = self
                    .on_snapshot(move |read| query::holders(read, &stripes, from, CHECK_RECORDS))
                    .await?;
                Ok(Response::Holders { found, next })
            }
            Request::RemoveMonitor { name, once_replaced } => {
                self.remove_monitor(id, name, once_replaced).await?;
                self.wait_for_backups().await.map(|()| Response::Done)
            }
            Request::SetServer { name, changes } => {
                self.set_server(Some(caller.id()), id, name, changes).await.map(|()| Response::Done)
            }
            Request::RemoveServer { name } => {
                self.remove_server(id, name).await?;
                self.wait_for_backups().await.map(|()| Response::Done)
            }
            Request::AllowDeleting { name } => self.allow_deleting(&name).await,
            Request::Lost(stripes) => {
                let all = self.state.lock().servers.lost();
                self.on_snapshot(move |read| query::still_lost(read, &all.of_stripes(&stripes)))
                    .await
                    .map(Response::Lost)
            }
            Request::Outlook { without } => self.outlook(&without).await.map(Response::Outlook),
            Request::Losses { servers } => {
                self.losses(caller.id(), &servers).await.map(Response::Losses)
            }
            Request::Stoppage { members } => {
                self.stoppage(caller.id(), &members).await.map(Response::Stoppage)
            }
            Request::CreateVolume { directory, changes } => {
                self.begin_volume(directory, Action::CreateVolume { directory, changes }.once(id))
                    .await
            }
            Request::CreateEncrypted { directory, changes, sealing } => {
                let action = Action::CreateEncrypted { directory, changes, sealing };
                self.begin_volume(directory, action.once(id)).await
            }
            Request::Encrypt { directory } => {
                self.begin_volume(directory, Action::Encrypt(VolumeId::of(directory)).once(id))
                    .await
            }
            Request::NewKey { directory } => self
                .submit_about(Action::NewKey(VolumeId::of(directory)).once(id))
                .await
                .map(|()| Response::Done),
            Request::MasterKey => self.give_master_key(by).await.map(Response::MasterKey),
            Request::KeyIsSaved(key) => {
                self.key_is_saved(MasterKey(key)).await.map(|()| Response::Done)
            }
            Request::SetVolume { directory, changes } => {
                self.refuse_to_mix(VolumeId::of(directory), changes.class)?;
                let set = self.submit(Action::SetVolume { directory, changes }.once(id)).await?;
                let answer = self.volume_changed(set)?;
                if let Some(Limit::AtMost(_)) = changes.files_max {
                    self.recall_for_file_quota(VolumeId::of(directory)).await?;
                }
                Ok(answer)
            }
            Request::CreateSnapshot { directory, name } => {
                let absent_mounts = self.create_snapshot(id, directory, name).await?;
                // Callers that send no id are too old to know the longer answer.
                Ok(id.map_or(Response::Done, |_| Response::SnapshotCreated { absent_mounts }))
            }
            Request::CreateNestedSnapshot { directory, name } => {
                let absent_mounts = self.create_nested_snapshot(id, directory, name).await?;
                Ok(Response::SnapshotCreated { absent_mounts })
            }
            Request::DeleteSnapshot { directory, name } => {
                self.delete_snapshot(id, directory, name).await.map(|()| Response::Done)
            }
            Request::SetHistory { directory, days } => {
                self.set_history(id, directory, days).await.map(|()| Response::Done)
            }
            Request::Protect { directory, days } => {
                let absent_mounts = self.protect(id, directory, days).await?;
                Ok(Response::SnapshotCreated { absent_mounts })
            }
            Request::Protections => Ok(Response::Protections(query::protections(&*self.store)?)),
            Request::Descriptions => Ok(Response::Descriptions(query::descriptions(&*self.store)?)),
            Request::Drives => Ok(Response::Drives(query::drives(&*self.store)?)),
            Request::ReplaceMonitor { name } => self.replace_monitor(&name).await,
            Request::Activity(request) => {
                self.serve_activity(request).await.map(Response::Activity)
            }
            Request::Mirror(request) => self.serve_mirror(by, id, request).await,
            Request::Quotas(request) => self.serve_quotas(by, id, request).await,
            Request::Containers(request) => {
                self.serve_containers(by.name.clone(), id, request).await
            }
            Request::Claims(request) => {
                self.serve_claims(by.name.clone(), request).await.map(Response::Claims)
            }
            Request::Snapshots => {
                self.on_snapshot(query::all_snapshots).await.map(Response::Snapshots)
            }
            Request::Volumes => self.on_snapshot(query::volumes).await.map(Response::Volumes),
            Request::Events { after } => {
                query::events(&*self.store, after).map(Response::Events).map_err(Refusal::from)
            }
            Request::Paths(inos) => {
                self.in_background(move |store| {
                    let paths: Result<_, _> =
                        inos.into_iter().map(|ino| query::path(store, ino)).collect();
                    Ok(Response::Paths(paths?))
                })
                .await
            }
        }
    }

    /// Submits an action that turns an empty directory into a volume, or into another kind of
    /// volume.
    pub(super) async fn begin_volume(
        self: &Arc<Self>,
        directory: Ino,
        action: Action,
    ) -> Result<Response, Refusal> {
        let (leader, fence) = (Arc::clone(self), self.fence_directory(directory).await?);
        // The task keeps the fence until the action is applied, even if the caller stops waiting.
        let begun = task::spawn(async move {
            let _alone = leader.new_volume.write().await;
            let outcome = leader.submit(action).await?;
            leader.tell_encryption(VolumeId::of(directory))?;
            drop(fence);
            Ok(outcome)
        });
        self.volume_changed(begun.await.unwrap_or(Err(Refusal::NoLeader))?)
    }

    /// Submits an action, repeatedly if it takes several steps. A refusal becomes an error message.
    pub(crate) async fn submit_about(&self, action: Action) -> Result<(), Refusal> {
        loop {
            match self.submit(action.clone()).await? {
                Outcome::Partly => {}
                Outcome::Refused(why) => return Err(Refusal::Malformed(why)),
                _ => return Ok(()),
            }
        }
    }

    /// Allows a server to delete shards, and waits until the server confirms that it does.
    async fn allow_deleting(&self, name: &str) -> Result<Response, Refusal> {
        let server = self.server_named(name)?;
        self.wait_until(|| match self.state.lock().servers.allow_deleting(server) {
            Some(deletes) => Ok(deletes.then_some(Response::Done)),
            None => Err(Refusal::Malformed(format!(
                "{name} does not answer: run the command again when it is up"
            ))),
        })
        .await
    }

    pub(crate) fn server_named(&self, name: &str) -> Result<ServerId, Refusal> {
        let mut servers = query::servers(&*self.store)?.into_iter();
        let found = servers.find(|(_, record)| record.name == name);
        found.map(|(id, _)| id).ok_or_else(|| {
            Refusal::Malformed(format!(
                "no server is called {name}: `okapifs server list` shows all"
            ))
        })
    }

    /// The path of a volume from the root; `None` when it is gone.
    pub(crate) fn volume_path(&self, id: VolumeId) -> Result<Option<String>, Refusal> {
        let path = query::path(&*self.store, id.directory())?;
        Ok(path.map(String::from_utf8_lossy_owned))
    }

    /// Updates the placement map before answering, so that clients then see the changed volume.
    fn volume_changed(&self, outcome: Outcome) -> Result<Response, Refusal> {
        match outcome {
            Outcome::Refused(why) => Err(Refusal::Malformed(why)),
            _ => self.tell_volumes().map(|()| Response::Done),
        }
    }

    /// Copies the current volumes into the placement map that clients receive.
    pub(crate) fn tell_volumes(&self) -> Result<(), Refusal> {
        // Read under the lock, so that the later of two concurrent calls has the newer state.
        let mut state = self.state.lock();
        state.servers.set_volumes(query::volume_entries(&*self.store)?);
        Ok(())
    }

    /// Runs read-heavy work on a blocking thread, where it delays no other request.
    pub(crate) async fn in_background<T: Send + 'static>(
        &self,
        work: impl FnOnce(&dyn Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Refusal> {
        let store = Arc::clone(&self.store);
        let done = task::blocking(move || panics::contain(|| work(&*store))).await;
        Ok(done.ok().flatten().ok_or(Refusal::NoLeader)??)
    }

    /// Runs a long query [in the background](Self::in_background), on a snapshot of the store.
    pub(crate) async fn on_snapshot<T: Send + 'static>(
        &self,
        query: impl FnOnce(&dyn Read) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, Refusal> {
        self.in_background(|store| query(&*store.snapshot())).await
    }
}

/// Returns true if a request would make a change that a repeated recovery loses.
fn changes_files(request: &Request) -> bool {
    if let Request::Containers(containers::Request::Change { change, .. }) = request {
        return *change != containers::Change::Use;
    }
    matches!(
        request,
        Request::AllowDeleting { .. }
            | Request::CreateVolume { .. }
            | Request::SetVolume { .. }
            | Request::Quotas(quotas::Request::Set { .. })
            | Request::CreateSnapshot { .. }
            | Request::CreateNestedSnapshot { .. }
            | Request::DeleteSnapshot { .. }
            | Request::SetHistory { .. }
            | Request::Protect { .. }
            | Request::CreateEncrypted { .. }
            | Request::Encrypt { .. }
            | Request::NewKey { .. }
            | Request::Claims(claims::Request::Change { .. })
            | Request::Mirror(mirrors::Request::Snapshot { .. })
    )
}
