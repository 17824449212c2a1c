//! Carries out the requests of the volume plugin and the CSI driver.

use std::sync::Arc;

use crate::namespace::command::Action;
use crate::namespace::{claims, containers};
use crate::service::leader::Leadership;
use okapifs_protocol::types::VolumeId;
use okapifs_protocol::wire::admin::Response;
use okapifs_protocol::wire::containers::{Change, Request};
use okapifs_protocol::wire::metadata::Refusal;

impl Leadership {
    pub(super) async fn serve_containers(
        self: &Arc<Self>,
        client: String,
        once: Option<u128>,
        request: Request,
    ) -> Result<Response, Refusal> {
        match request {
            Request::List { name } => {
                let now = self.clock.now();
                let listing = self
                    .on_snapshot(move |read| containers::list(read, &client, name.as_deref(), now));
                listing.await?.map(Response::Containers).map_err(Refusal::Malformed)
            }
            Request::Created { directory } => {
                let created = containers::created(&*self.store, &client, directory)?;
                Ok(created
                    .map_err(Refusal::Malformed)?
                    .map_or(Response::NotFound, Response::Created))
            }
            Request::Change { directory, change } => {
                // The state machine checks this again, but only after leases have been recalled.
                containers::authorize(&*self.store, &client, directory, &change)?
                    .map_err(Refusal::Malformed)?;
                let action = Action::Container { client, directory, change }.once(once);
                if let Change::Create(_) = change {
                    return self.begin_volume(directory, action).await;
                }
                let volume = VolumeId::of(directory);
                if change == Change::Delete && claims::is_claimed(&*self.store, volume)? {
                    self.state.lock().released_claims.note(volume, self.clock.monotonic());
                }
                self.submit_about(action).await?;
                self.evict_recalled_holder(volume).await?;
                if change == Change::ForceDelete {
                    self.give_up_key(directory)?;
                }
                // A deletion leaves snapshots to sweep.
                self.orphaned.notify_one();
                Ok(Response::Done)
            }
        }
    }
}
