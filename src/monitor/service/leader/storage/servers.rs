//! Handles the servers' registrations, heartbeats and shard listings.

use std::collections::HashSet;
use std::sync::atomic::Ordering;

use crate::namespace::command::{Action, Outcome};
use crate::namespace::query;
use crate::service::leader::state::servers::Reading;
use crate::service::leader::{Leadership, State};
use crate::service::origin::Origin;
use okapifs_protocol::types::{Epoch, ServerId, ShardHash, TicketKey};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::lending;
use okapifs_protocol::wire::metadata::{Refusal, Response};
use okapifs_protocol::wire::servers::{
    Compared, Description, Drive, Heartbeat, HeartbeatReply, Inventory, Register, Registered,
    Restores, Usage, Witnessed,
};
use okapifs_protocol::wire::shards::ShardId;

/// The most bytes of text in a server's description.
const DESCRIPTION_BYTES_MAX: usize = 8 << 10;

/// See [`Leadership::wait_for_followers`].
const FOLLOW_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);

impl Leadership {
    pub(crate) async fn register(
        &self,
        caller: &Origin,
        mut register: Register,
        is_fast: bool,
    ) -> Result<Response, Refusal> {
        let name = caller.identity().name.clone();
        if name.starts_with(lending::PREFIX) {
            if is_fast {
                return Err(Refusal::Forbidden);
            }
            // Any client may run a lent server, so its claim to have seen a newer state must not
            // end all sessions.
            register.witnessed = Witnessed::default();
        }
        log::info!("server {name} registers at {}", register.address);
        self.check_witness(&name, &register.witnessed).await?;
        let earlier = query::servers(&*self.store)?.into_iter().find(|(_, it)| it.name == name);
        if let Some(earlier) = &earlier {
            self.refuse_cloned_server(caller, earlier, &register).await?;
        }
        let has_scanned =
            earlier.is_some_and(|(_, it)| it.info.instance.wrapping_add(1) == register.instance);
        let key = TicketKey::generate();
        let action = match is_fast {
            true => Action::RegisterFastServer { name: name.clone(), register, key },
            false => Action::RegisterServer { name: name.clone(), register, key },
        };
        let before = query::op_seq(&*self.store)?;
        let (server, epoch, key) = match self.submit(action).await? {
            Outcome::Server { server, epoch, key } => (server, epoch, key),
            Outcome::Refused(why) => return Err(Refusal::Malformed(why)),
            other => {
                let why = format!("unexpected response to a server registration: {other:?}");
                return Err(Refusal::Malformed(why));
            }
        };
        if let Some(record) = query::server(&*self.store, server)? {
            let now = self.clock.monotonic();
            let mut state = self.state.lock();
            if !has_scanned {
                let text = format!("it serves at {}", record.info.address);
                state.event_log.note(EventKind::ServerStarted, &name, text);
            }
            state.servers.registered(server, &record, now);
            self.ping_wanted.notify_one();
            state.ticket_keys.insert(server, key);
            state.registered_on(caller, (server, epoch));
        }
        let state = query::op_seq(&*self.store)?;
        if state.incarnation() != before.incarnation() {
            log::error!(
                "server {name} has seen a newer state than these monitors have: it may have followed a rival recovery. Every mount opens a new session, and servers delete nothing until an administrator allows it"
            );
            self.closing.notify_one();
        }
        let monitors = self.monitors()?;
        Ok(Response::Registered(Registered { server, epoch, key, state, monitors }))
    }

    pub(crate) async fn heartbeat(
        &self,
        caller: &Origin,
        heartbeat: Heartbeat,
        packs: Option<Usage>,
    ) -> Result<Response, Refusal> {
        let Heartbeat {
            server, epoch, usage, trouble, reaped, lost, mut restored, unrestored, ..
        } = heartbeat;
        let stored = restored.clone();
        // A shard that was deleted or found damaged after its rebuild must be ordered again.
        restored.retain(|shard| !reaped.contains(shard) && !lost.contains(shard));
        self.confirm_leadership().await?;
        self.check_server(caller, server)?;
        let mut allow_deleting = false;
        let known = {
            let mut state = self.state.lock();
            let now = self.clock.monotonic();
            let known = state.servers.heartbeat(server, epoch, usage, &lost, now);
            if known.is_some() {
                state.servers.troubled(server, trouble);
                if let Some(packs) = packs {
                    state.rebuild.descent.heard(server, packs, &reaped);
                }
                allow_deleting = state.servers.says_deletes(server, heartbeat.deletes);
                state.servers.reported(server, heartbeat.scrub, heartbeat.serves_clients);
                state.registered_on(caller, (server, epoch));
            }
            known
        };
        if !lost.is_empty() {
            log::error!(
                "server {server} lost {} shards: they are rebuilt from the other servers",
                lost.len()
            );
            self.note_damage(server, lost.len())?;
        }
        let sizes = reaped.iter().map(|shard| query::shard_bytes(&*self.store, shard.stripe));
        let deleted_bytes = sizes.sum::<Result<u64, _>>()?;
        if known.is_some() && !reaped.is_empty() {
            self.forget_unneeded((server, epoch), &reaped)?;
            self.submit(Action::Reaped { server, shards: reaped }).await?;
        }
        let (mut reap, mut ordered, mut restore) = (Vec::new(), None, Restores::default());
        if known.is_some() {
            self.heard_of_restores((server, epoch), restored, &unrestored).await?;
            self.list_unwanted(server, &stored)?;
            (reap, ordered) = self.to_delete(server, usage, heartbeat.deletes).await?;
            let reading = Reading { usage, deleted_bytes, has_orders: !reap.is_empty() };
            self.state.lock().servers.deleted(server, reading, self.clock.monotonic());
            restore = self.restores_for(caller, server);
        }
        let reply = HeartbeatReply {
            reap,
            restore,
            allow_deleting,
            list: known.flatten(),
            register: known.is_none(),
            state: query::op_seq(&*self.store)?,
            monitors: self.monitors()?,
        };
        Ok(match ordered {
            Some(ordered) => Response::DeletionOrders(reply, ordered),
            None => Response::HeartbeatReply(reply),
        })
    }

    /// Records a server's drive. An earlier epoch may belong to a copy on another drive.
    pub(crate) async fn describe_drive(
        &self,
        caller: &Origin,
        server: ServerId,
        epoch: Epoch,
        drive: Drive,
    ) -> Result<Response, Refusal> {
        self.check_server(caller, server)?;
        let drive = drive.into_plain_text();
        if query::drive(&*self.store, server)? != drive
            && query::server(&*self.store, server)?.is_some_and(|record| record.epoch == epoch)
        {
            self.submit(Action::DescribeDrive { server, drive }).await?;
        }
        Ok(Response::Done)
    }

    pub(crate) async fn describe(
        &self,
        caller: &Origin,
        server: ServerId,
        description: Description,
    ) -> Result<Response, Refusal> {
        self.check_server(caller, server)?;
        let Description { mountpoint, device, client, .. } = &description;
        if mountpoint.len() + device.len() + client.as_ref().map_or(0, String::len)
            > DESCRIPTION_BYTES_MAX
        {
            return Err(Refusal::Malformed("the description is too long".to_owned()));
        }
        if query::description(&*self.store, server)?.as_ref() != Some(&description) {
            self.submit(Action::DescribeServer { server, description }).await?;
        }
        if query::recovery(&*self.store)?.is_some_and(|recovery| recovery.is_open) {
            self.is_read_only.store(false, Ordering::Relaxed);
            self.changed.wake_all();
        }
        Ok(Response::Done)
    }

    /// Holds a change back while a recovered cluster is about to become writable. A server is up
    /// one heartbeat before it reports that it follows the recovery.
    pub(crate) async fn wait_for_followers(&self) -> Result<(), Refusal> {
        if !self.is_read_only.load(Ordering::Relaxed) {
            return Ok(());
        }
        let is_settled = || {
            let Some(recovery) = query::recovery(&*self.store)? else { return Ok(Some(())) };
            let state = self.state.lock();
            let is_coming = recovery.ahead.is_empty()
                && state.servers.present().any(|(id, _)| recovery.awaited.contains(&id));
            Ok((!self.is_read_only.load(Ordering::Relaxed) || !is_coming).then_some(()))
        };
        tokio::time::timeout(FOLLOW_TIMEOUT, self.wait_until(is_settled)).await.unwrap_or(Ok(()))
    }

    /// Stops counting lost shards that a server no longer needs, because their stripes were deleted
    /// or the shards have moved. Otherwise they would inflate the estimates of `status` until its
    /// next listing.
    fn forget_unneeded(
        &self,
        (server, epoch): (ServerId, Epoch),
        deleted: &[ShardId],
    ) -> Result<(), Refusal> {
        let lost = self.state.lock().servers.lost_among(server, deleted);
        for shard in lost {
            if !query::is_placed_on(&*self.store, server, shard)? {
                self.state.lock().servers.restored(server, epoch, &[shard]);
            }
        }
        Ok(())
    }

    /// Asks a server to list the stripes of rebuilt shards that no record places there. It may have
    /// stored such a shard after it had carried out the order to delete it.
    fn list_unwanted(&self, server: ServerId, rebuilt: &[ShardId]) -> Result<(), Refusal> {
        for &shard in rebuilt {
            if !query::is_placed_on(&*self.store, server, shard)? {
                self.state.lock().servers.list_again(server, shard.stripe);
            }
        }
        Ok(())
    }

    /// Compares a portion of a server's listing with the shards that it should have.
    pub(crate) async fn inventory(
        &self,
        caller: &Origin,
        inventory: Inventory,
    ) -> Result<Response, Refusal> {
        self.confirm_leadership().await?;
        let Inventory { server, epoch, from, to, shards, as_of } = inventory;
        self.check_server(caller, server)?;
        let listed = HashSet::<ShardId>::from_iter(shards.iter().map(|(shard, _)| *shard));
        let compared =
            self.on_snapshot(move |read| query::compare(read, server, (from, to), as_of, &shards));
        let query::Comparison { to, mut missing, mut garbage, mut surplus } = compared.await?;
        if !missing.is_empty() {
            log::error!("server {server} is missing {} shards that it should have", missing.len());
            self.note_damage(server, missing.len())?;
        }
        // Keep a surplus copy if the recorded server has lost the shard, because the shard may have
        // to move here.
        let undecided = {
            let state = self.state.lock();
            Vec::from_iter(surplus.extract_if(.., |shard| state.servers.is_lost(*shard)))
        };
        if !surplus.is_empty() {
            let copies = Vec::from_iter(surplus.iter().map(|shard| (*shard, ShardHash::default())));
            self.submit(Action::Surplus { server, shards: surplus }).await?;
            // `Action::Surplus` skips stripes that were deleted since the comparison, so report
            // their copies as garbage here.
            garbage
                .extend(self.on_snapshot(move |read| query::garbage(read, server, &copies)).await?);
        }
        // The comparison ignores shards that were not committed when the server listed, so their
        // reported losses stay.
        let mut unjudged = self.state.lock().servers.lost_between(server, from, to);
        unjudged.retain(|shard| !listed.contains(shard) && missing.binary_search(shard).is_err());
        for shard in unjudged {
            let store = &*self.store;
            if !query::range_closed(store, shard.stripe)?
                && query::stripe(store, shard.stripe)?.is_none()
                || query::is_placed_on(store, server, shard)?
            {
                missing.push(shard);
            }
        }
        let now = self.clock.monotonic();
        let servers = &mut self.state.lock().servers;
        servers.listed(server, epoch, from, to, missing, now);
        undecided.iter().for_each(|shard| servers.list_again(server, shard.stripe));
        Ok(Response::Compared(Compared { to, garbage }))
    }

    fn note_damage(&self, server: ServerId, shards: usize) -> Result<(), Refusal> {
        let record = query::server(&*self.store, server)?;
        let name = record.map(|record| record.name).unwrap_or_default();
        let text = format!(
            "{shards} of its shards {} damaged or gone",
            if shards == 1 { "is" } else { "are" }
        );
        self.state.lock().event_log.note(EventKind::ShardsDamaged, &name, text);
        Ok(())
    }
}

impl State {
    /// Records which server uses a connection. A closed connection is skipped, because its entry
    /// would never be removed.
    fn registered_on(&mut self, caller: &Origin, member: (ServerId, Epoch)) {
        if !caller.is_closed() {
            self.registered.insert(caller.id(), member);
        }
    }
}
