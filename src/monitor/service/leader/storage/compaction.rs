//! Finds work for the janitors, a portion at a time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::monitor::namespace::query::{self, Outlook, Scope};
use crate::monitor::service::leader::state::compaction::{Conditions, Walk, widths};
use crate::monitor::service::leader::{Leadership, State};
use crate::monitor::service::origin::Origin;
use crate::types::OpSeq;
use crate::wire::metadata::{Refusal, Response};
use crate::wire::mutations::Op;

impl Leadership {
    /// Returns a portion of compaction work, if there is any. Only an unrestricted client may ask.
    pub(crate) async fn find_compaction(&self, caller: &Origin) -> Result<Response, Refusal> {
        if self.restriction(&self.policy_of(&caller.identity().name)?)?.is_some() {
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
            let (outlook, looked) = self
                .on_snapshot(move |read| {
                    let looked = query::find_compaction_in(read, &mut outlook, &scope)?;
                    Ok((outlook, looked))
                })
                .await?;
            self.state.lock().compaction.looked(walk, outlook, &looked, now);
            if let Some(portion) = looked.portion {
                return Ok(Response::Compaction(Some(Box::new(portion))));
            }
        }
        Ok(Response::Compaction(None))
    }

    /// Returns true if this is a janitor's rewrite that would cost parity.
    pub(crate) fn lowers_parity(&self, op: &Op) -> Result<bool, Refusal> {
        let Op::Relocate(relocate) = op else { return Ok(false) };
        let lenders = self.state.lock().servers.lenders().len();
        Ok(query::lowers_parity(&*self.store, relocate, lenders)?)
    }
}

impl State {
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
        let conditions = Conditions { widths, cramped: self.servers.cramped_volumes() };
        self.compaction.begin(caller.id(), now, latest, conditions)
    }

    fn next_search(&mut self, walk: Walk, now: Duration) -> (Outlook, Scope) {
        let (outlook, scope) = self.compaction.resume(walk, now);
        let (volumes, domains) =
            (self.servers.volumes().to_vec(), self.servers.domains_with_room());
        let (is_short, is_busy) = (self.servers.is_short(), self.servers.are_busy());
        let (classes, lenders) = (self.servers.classes(), self.servers.lenders());
        let scope = Scope { writable: self.servers.writable_domains(), ..scope };
        (Outlook { volumes, classes, lenders, domains, is_short, is_busy, ..outlook }, scope)
    }
}
