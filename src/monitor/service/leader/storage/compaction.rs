//! Finds work for the janitors, a portion at a time.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::namespace::query::{self, Outlook, Scope};
use crate::service::leader::state::compaction::{Conditions, Walk, widths};
use crate::service::leader::{Leadership, State};
use crate::service::origin::Origin;
use okapifs_protocol::types::{OpSeq, VolumeEntry, VolumeId};
use okapifs_protocol::wire::metadata::{Refusal, Response};
use okapifs_protocol::wire::mutations::Op;

impl Leadership {
    /// Returns a portion of compaction work, if there is any. Only an unrestricted client may ask.
    pub(crate) async fn find_compaction(&self, caller: &Origin) -> Result<Response, Refusal> {
        if self.restriction(None, &self.policy_of(&caller.identity().name)?)?.is_some() {
            return Err(Refusal::Forbidden);
        }
        if self.member.short_of_room.load(Ordering::Relaxed) {
            // The janitor would write its stripes only to have their commit refused.
            return Ok(Response::Compaction(None));
        }
        let latest = query::op_seq(&*self.store)?;
        let now = self.clock.monotonic();
        let walks = {
            let mut state = self.state.lock();
            state.compaction.take_changes(&mut self.recorder.changed_stripes.lock());
            state.walks_for(caller, latest, now)
        };
        for walk in walks {
            let (mut outlook, scope) = self.state.lock().next_search(walk, now);
            let (outlook, (looked, costs)) = self
                .on_snapshot(move |read| {
                    let looked = query::find_compaction(read, &mut outlook, &scope)?;
                    Ok((outlook, looked))
                })
                .await?;
            self.state.lock().compaction.looked(walk, outlook, &looked, &costs, now);
            if let Some(portion) = looked.portion {
                return Ok(Response::Compaction(Some(Box::new(portion))));
            }
        }
        Ok(Response::Compaction(None))
    }

    /// Returns true for a janitor's rewrite that would cost parity, or space below the floor.
    pub(crate) fn refuses_rewrite(&self, op: &Op) -> Result<bool, Refusal> {
        let Op::Relocate(relocate) = op else { return Ok(false) };
        let lenders = self.state.lock().servers.lenders().len();
        let now = self.clock.monotonic();
        Ok(query::lowers_parity(&*self.store, relocate, lenders)?
            || !self.state.lock().compaction.rewrites.admit(&relocate.stripe, now))
    }
}

impl State {
    /// Returns true if compaction is freeing space on a volume's servers, or may be about to.
    /// `freed_at` is the latest time at which any data died.
    pub(crate) fn is_compacting(
        &self,
        volume: VolumeId,
        freed_at: Duration,
        now: Duration,
    ) -> bool {
        let (volumes, budgets) = (self.servers.volumes(), self.servers.budgets(&BTreeMap::new()));
        let Some(own) = volumes.iter().find(|entry| entry.id == volume) else { return false };
        volumes.iter().filter(|other| other.class.overlaps(own.class)).any(|other| {
            budgets.get(&other.id).is_some_and(|budget| !budget.freeing.is_empty())
                && self.compaction.may_free(other.id, freed_at, now)
        })
    }

    /// Returns the volumes whose re-encoding is paused, with the raw bytes that it lacks.
    pub(crate) fn paused_rewrites(&self) -> BTreeMap<VolumeId, u64> {
        let lacking = |volume: &VolumeEntry| {
            let growth = self.compaction.paused(volume.id)?;
            let bytes = self.servers.lacking_for_rewrite(volume.class, growth).max(growth);
            (bytes > 0).then_some((volume.id, bytes))
        };
        self.servers.volumes().iter().filter_map(lacking).collect()
    }

    fn walks_for(&mut self, caller: &Origin, latest: OpSeq, now: Duration) -> Vec<Walk> {
        // A caller that is already gone would stay the worker until its time is up.
        if caller.is_closed() {
            return Vec::new();
        }
        // Counting a dead server would rewrite narrow stripes in vain, and leaving out a live one
        // would make wide stripes narrow.
        if self.servers.assumes_any_up() {
            self.compaction.note(now, latest);
            return Vec::new();
        }
        let widths = widths(self.servers.volumes(), &self.servers.domains_with_room());
        let budgets = self.servers.budgets(&self.compaction.rewrites.unreported(now));
        let conditions = Conditions { widths, cramped: self.servers.cramped_volumes(), budgets };
        self.compaction.begin(caller.id(), now, latest, conditions)
    }

    fn next_search(&mut self, walk: Walk, now: Duration) -> (Outlook, Scope) {
        let (outlook, scope) = self.compaction.resume(walk, now);
        let (volumes, domains) =
            (self.servers.volumes().to_vec(), self.servers.domains_with_room());
        let (is_short, is_busy) = (self.servers.is_short(), self.servers.are_busy());
        let (classes, lenders) = (self.servers.classes(), self.servers.lenders());
        let scope = Scope { bottlenecks: self.servers.bottlenecks(), ..scope };
        (Outlook { volumes, classes, lenders, domains, is_short, is_busy, ..outlook }, scope)
    }
}
