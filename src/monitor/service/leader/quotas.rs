//! Serves the quotas of users and groups: the requests of `okapifs quota`, the count of existing
//! files, and the remainders that mounts get with their renewals.

use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use super::Leadership;
use crate::namespace::command::Action;
use crate::namespace::query::{self, STEP_INODES_MAX};
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::types::gates::User;
use okapifs_protocol::types::level::OWNER_QUOTA_LEVEL;
use okapifs_protocol::types::{Ino, SessionId, VolumeId};
use okapifs_protocol::wire::admin;
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::metadata::{Notice, Refusal};
use okapifs_protocol::wire::queries::Query;
use okapifs_protocol::wire::quotas::{Amount, Remainders, Request, Response, Writer};
use okapifs_runtime::{knob, sometimes};

/// A user sees the quotas of at most this many groups.
const GROUPS_MAX: usize = 1024;
/// How often the leader looks for the records of deleted volumes, and retries a failed step.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// An account that stays at its limit gets an event this often.
const EVENT_INTERVAL: Duration = Duration::from_secs(24 * 3600);

impl Leadership {
    pub(super) async fn serve_quotas(
        self: &Arc<Self>,
        by: &Identity,
        id: Option<u128>,
        request: Request,
    ) -> Result<admin::Response, Refusal> {
        let check_visible = |ino: Ino| match self.is_hidden_from(&by.name, &Query::Space { ino })? {
            true => Err(Refusal::Forbidden),
            false => Ok(()),
        };
        let response = match request {
            Request::Set { .. } if query::level(&*self.store)? < OWNER_QUOTA_LEVEL => {
                return Err(Refusal::Malformed(
                    "quotas for users and groups need a newer okapifs: upgrade all machines first"
                        .to_owned(),
                ));
            }
            Request::Set { directory, account, change } => {
                let action = Action::SetQuota { volume: VolumeId::of(directory), account, change };
                self.submit_about(action.once(id)).await?;
                self.count_wanted.notify_one();
                self.tell_quotas();
                return Ok(admin::Response::Done);
            }
            Request::Progress(volume) => {
                check_visible(volume.directory())?;
                Response::Counted(query::count_progress(&*self.store, volume)?)
            }
            Request::List { dir, after } => {
                check_visible(dir)?;
                // A client that sees only a part of a volume must not learn who uses the rest.
                let mut enclosing = query::volume_of(&*self.store, dir)?;
                enclosing.take_if(|volume| check_visible(volume.directory()).is_err());
                let rows =
                    self.on_snapshot(move |read| query::quota_rows(read, (dir, enclosing), after));
                Response::Rows(rows.await?)
            }
            Request::Own { dir, uid, mut groups } => {
                check_visible(dir)?;
                groups.truncate(GROUPS_MAX);
                let user = User { uid, groups: Some(groups) };
                let rows = self.on_snapshot(move |read| query::own_quota_rows(read, dir, &user));
                Response::Rows(rows.await?)
            }
        };
        Ok(admin::Response::Quotas(response))
    }

    /// Makes the mounts ask for their remainders before their next write. A mount that misses this
    /// learns of the change with its next renewal.
    fn tell_quotas(&self) {
        let notice = encode(&Notice::Quotas);
        self.state.lock().callers.values().for_each(|caller| caller.notify(notice.clone()));
    }

    /// Counts the files of volumes that have got their first limit, and clears the counters of those
    /// that have lost their last. Never returns.
    pub(super) async fn count_owners(&self) {
        loop {
            if let Err(error) = self.finish_counts().await {
                log::warn!("postponed counting the files of users and groups: {error}");
            }
            tokio::time::timeout(IDLE_INTERVAL, self.count_wanted.notified()).await.ok();
        }
    }

    /// After each step, leaves the monitors to other work for as long as the step took.
    async fn finish_counts(&self) -> Result<(), Refusal> {
        loop {
            let volumes = query::census_volumes(&*self.store, false)?;
            if volumes.is_empty() {
                return Ok(());
            }
            for volume in volumes {
                sometimes!("the files of a volume's owners are counted");
                let (began, size) = (self.clock.monotonic(), knob(STEP_INODES_MAX, 2));
                self.submit(Action::CountOwners { volume, size }).await?;
                if query::count_progress(&*self.store, volume)?.is_none() {
                    self.tell_quotas();
                }
                tokio::time::sleep(self.clock.monotonic() - began).await;
            }
        }
    }

    /// Returns the remainders for a renewal, and records the accounts that have reached their limits.
    pub(super) fn remainders(
        &self,
        session: SessionId,
        writers: &[Writer],
    ) -> Result<Remainders, Refusal> {
        let mut limited = query::census_volumes(&*self.store, true)?;
        let restriction = self.state.lock().restricted.get(&session).cloned();
        if let Some(restriction) = restriction {
            for volume in limited.clone() {
                if !restriction.meets(volume, &*self.store)? {
                    limited.remove(&volume);
                }
            }
        }
        let left_of = |writer: &Writer| {
            if !limited.contains(&writer.volume) {
                return Ok(Amount::UNLIMITED);
            }
            let left = query::quota_left(&*self.store, writer.volume, writer.account)?;
            if !writer.refused.fits_in(left) || left.bytes.min(left.files) == 0 {
                self.note_reached(writer, left)?;
            }
            Ok(left)
        };
        let left = writers.iter().map(left_of).collect::<Result<_, Refusal>>()?;
        Ok(Remainders { limited, left })
    }

    fn note_reached(&self, writer: &Writer, left: Amount) -> Result<(), Refusal> {
        let &Writer { volume, account, .. } = writer;
        let Some(path) = self.volume_path(volume)? else { return Ok(()) };
        let (now, mut state) = (self.clock.monotonic(), self.state.lock());
        state.quotas_reached.retain(|_, at| now < *at + EVENT_INTERVAL);
        if let Entry::Vacant(first) = state.quotas_reached.entry((volume, account)) {
            first.insert(now);
            let unit = if left.files == 0 { "files" } else { "bytes" };
            let text = format!(
                "it has reached its quota of {unit}: delete files, or raise the limit with `okapifs quota set`"
            );
            state.event_log.note(EventKind::QuotaReached, &format!("{account} in {path}"), text);
        }
        Ok(())
    }
}
