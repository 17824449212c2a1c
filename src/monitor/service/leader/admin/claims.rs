//! Carries out the CSI driver's requests about claims, their holds and their snapshots.

use std::sync::Arc;

use crate::namespace::command::Action;
use crate::namespace::records::HoldRecord;
use crate::namespace::{claim_snapshots, claims, containers, holds};
use crate::service::leader::Leadership;
use crate::service::leader::access::policy::SAVE_TIMEOUT;
use crate::service::leader::state::policy::Writers;
use okapifs_protocol::types::{Ino, SessionId, VolumeId};
use okapifs_protocol::wire::claims::{Change, Request, Response};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::sometimes;

impl Leadership {
    pub(super) async fn serve_claims(
        self: &Arc<Self>,
        client: String,
        request: Request,
    ) -> Result<Response, Refusal> {
        let read = &*self.store;
        match request {
            Request::List { name } => {
                let now = self.clock.now();
                let listed =
                    self.on_snapshot(move |read| claims::list(read, &client, name.as_deref(), now));
                listed.await?.map(Response::Volumes).map_err(Refusal::Malformed)
            }
            Request::Snapshot { directory, name } => {
                containers::may_use(read, &client, directory)?.map_err(Refusal::Malformed)?;
                Ok(Response::Snapshot(claim_snapshots::find(read, VolumeId::of(directory), &name)?))
            }
            Request::Names => self.on_snapshot(claims::names).await.map(Response::Names),
            Request::Change { directory, change } => {
                // The state machine checks this again, but only after grants have been recalled.
                claims::authorize(read, &client, directory, &change)?
                    .map_err(Refusal::Malformed)?;
                self.change_claim(client, directory, change).await.map(Response::Changed)
            }
        }
    }

    /// Returns the mounts whose unsaved writes a new snapshot may lack.
    async fn change_claim(
        self: &Arc<Self>,
        client: String,
        directory: Ino,
        change: Change,
    ) -> Result<Vec<String>, Refusal> {
        let volume = VolumeId::of(directory);
        let action = Action::Claim { client, directory, change: change.clone() };
        match change {
            Change::CreateSnapshot(_) => return self.submit_after_writes(&[volume], action).await,
            Change::Create(new) => {
                let creation = async { self.begin_volume(directory, action).await.map(drop) };
                match new.source {
                    Some((source, None)) => {
                        return self.after_writes(&[VolumeId::of(source)], creation).await;
                    }
                    _ => creation.await?,
                }
            }
            Change::Recall { generation } => {
                let sessions = self.holding_sessions(volume, |it| {
                    it.hold.generation == generation && it.is_recallable
                })?;
                let _stopped = self.refuse_new_writes(Writers::Sessions(sessions.clone()));
                // This has no deadline, because a holder that makes no progress is evicted.
                self.recall_from(&sessions).await?;
                self.submit_about(action).await?;
                self.evict_recalled_holder(volume).await?;
            }
            Change::Discard => {
                self.submit_about(action).await?;
                self.evict_recalled_holder(volume).await?;
            }
            Change::Bind(_) => {
                self.submit_about(action).await?;
                self.tell_volumes()?;
            }
            Change::Filled { .. } | Change::SetRecallable { .. } | Change::DeleteSnapshot(_) => {
                self.submit_about(action).await?;
            }
        }
        // A deleted snapshot has to be swept.
        self.orphaned.notify_one();
        Ok(Vec::new())
    }

    /// Closes the sessions of a hold that was recalled, or whose volume was deleted.
    pub(super) async fn evict_recalled_holder(&self, volume: VolumeId) -> Result<(), Refusal> {
        for session in self.holding_sessions(volume, |it| it.is_recalled)? {
            sometimes!("a hold is recalled");
            // Even the data of a deleted volume would be parked on the node if it were unsaved.
            let _stopped = self.refuse_new_writes(Writers::Sessions(vec![session]));
            if let Ok(saved) =
                tokio::time::timeout(SAVE_TIMEOUT, self.recall_from(&[session])).await
            {
                saved?;
            }
            self.note_eviction(session, "its claim has moved to another node, or was deleted");
            self.close_session(session, true).await?;
        }
        Ok(())
    }

    /// Returns the open sessions of a volume's hold, if that meets the condition.
    fn holding_sessions(
        &self,
        volume: VolumeId,
        condition: impl FnOnce(HoldRecord) -> bool,
    ) -> Result<Vec<SessionId>, Refusal> {
        let state = self.store.snapshot();
        match holds::latest(&*state, volume)?.is_some_and(condition) {
            true => Ok(holds::open_sessions(&*state, volume)?),
            false => Ok(Vec::new()),
        }
    }
}
