//! Finds work for the janitors, a portion at a time.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::monitor::namespace::query::{self, Outlook};
use crate::monitor::service::leader::state::compaction::widths;
use crate::monitor::service::leader::{Leadership, State};
use crate::monitor::service::origin::Origin;
use crate::types::OpSeq;
use crate::wire::metadata::{Refusal, Response};

impl Leadership {
    /// Something to tidy up, for a client that may do everything.
    pub(crate) async fn find_compaction(&self, caller: &Origin) -> Result<Response, Refusal> {
        if self.restriction(&self.policy_of(&caller.identity().name)?)?.is_some() {
            return Err(Refusal::Forbidden);
        }
        if self.member.short_of_room.load(Ordering::Relaxed) {
            // Its stripes would be refused when they are written already.
            return Ok(Response::Compaction(None));
        }
        let latest = query::op_seq(&*self.store)?;
        let Some(outlook) = self.state.lock().next_search(caller, latest, self.clock.monotonic())
        else {
            return Ok(Response::Compaction(None));
        };
        let (outlook, looked) = self
            .on_snapshot(move |read| {
                let mut outlook = outlook;
                let looked = query::find_compaction(read, &mut outlook)?;
                Ok((outlook, looked))
            })
            .await?;
        self.state.lock().compaction.looked(outlook, &looked, latest);
        Ok(Response::Compaction(looked.portion.map(Box::new)))
    }
}

impl State {
    fn next_search(&mut self, caller: &Origin, latest: OpSeq, now: Duration) -> Option<Outlook> {
        // Of a caller that is gone nobody would hear that it is.
        if caller.is_closed() {
            return None;
        }
        let domains = self.servers.domains_with_room();
        let volumes = self.servers.volumes().to_vec();
        let outlook =
            self.compaction.begin(caller.id(), now, latest, widths(&volumes, &domains))?;
        let (is_short, is_busy) = (self.servers.is_short(), self.servers.are_busy());
        let (classes, lenders) = (self.servers.classes(), self.servers.lenders());
        Some(Outlook { volumes, classes, lenders, domains, is_short, is_busy, ..outlook })
    }
}
