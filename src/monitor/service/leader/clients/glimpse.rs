//! Glimpses: recalls that a streaming writer may answer with the file's size, keeping its grant.
//!
//! A recall waits for the writer's whole backlog, which is too long for `ls -l`. Lustre's glimpse
//! and NFSv4's CB_GETATTR avoid that wait in the same way.
//!
//! ```text
//!   Notice::Glimpse ─┬─ the holder reports the file's growth ─▶ answer with it, and without a lease
//!                    ├─ the holder releases the grant ────────▶ answer as usual
//!                    └─ neither happens in time ──────────────▶ recall as usual
//! ```
//!
//! The holder reports after the query has arrived, so the reply includes every earlier write.

use std::collections::BTreeMap;
use std::sync::Arc;

use tokio::time::timeout;

use crate::namespace::{grants, query};
use crate::service::leader::Leadership;
use crate::service::leader::state::sessions::NOTICE_INTERVAL;
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Attr, FileKind, Ino, OpSeq, SessionId};
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::metadata::{Growth, Notice, Refusal, Response};
use okapifs_protocol::wire::queries::Query;
use okapifs_runtime::sometimes;

/// The grants that a batch of queries need not wait for. Each was reported on, or has ended.
#[derive(Default)]
pub(crate) struct Glimpsed(BTreeMap<Ino, (OpSeq, Option<Growth>)>);

impl Glimpsed {
    pub(super) fn without(&self, mut inos: Vec<Ino>) -> Vec<Ino> {
        inos.retain(|ino| !self.0.contains_key(ino));
        inos
    }

    /// Adds the holder's report to attributes from `state`, unless its grant has ended there.
    pub(super) fn update(&self, state: &dyn Read, attr: &mut Attr) -> Result<(), StoreError> {
        if let Some(&(birth, Some(growth))) = self.0.get(&attr.ino)
            && !grants::still_held(state, &[(attr.ino, birth)])?.is_empty()
        {
            sometimes!("a glimpse leaves the grant");
            growth.apply_to(attr);
        }
        Ok(())
    }
}

/// Ends a glimpse when its call ends.
struct Asked<'a>(&'a Leadership, u64);

impl Drop for Asked<'_> {
    fn drop(&mut self) {
        self.0.state.lock().glimpses.end(self.1);
    }
}

impl Leadership {
    pub(crate) async fn glimpse_all(
        self: &Arc<Self>,
        session: SessionId,
        queries: &[Query],
    ) -> Result<Response, Refusal> {
        let held = || {
            let (store, touched) = (&*self.store, self.touched_by_all(session, queries)?);
            let (mut files, mut directories) = (Vec::new(), Vec::new());
            for (ino, _) in grants::held_by_others(store, session, &touched)? {
                match query::kind_of(store, ino)? {
                    Some(FileKind::Regular) => files.push(ino),
                    _ => directories.push(ino),
                }
            }
            Ok::<_, Refusal>((files, directories))
        };
        let (mut files, directories) = held()?;
        if !directories.is_empty() {
            // A delegated directory may hide the files.
            self.wait_for_present_holders(session, || Ok(directories.clone())).await?;
            files = held()?.0;
        }
        let glimpsed = self.glimpse(&files).await?;
        self.ask_all(session, queries, &glimpsed).await
    }

    async fn glimpse(&self, files: &[Ino]) -> Result<Glimpsed, Refusal> {
        if files.is_empty() {
            return Ok(Glimpsed::default());
        }
        let (mut holders, stored) = (BTreeMap::<SessionId, Vec<Ino>>::new(), self.store.snapshot());
        let grants = grants::grants_of(&*stored, files)?;
        for &ino in files {
            if let Some(holder) = grants::holder(&*stored, ino)? {
                holders.entry(holder).or_default().push(ino);
            }
        }
        drop(stored);
        let asked = {
            let mut state = self.state.lock();
            let glimpse = state.glimpses.begin(&holders);
            for (holder, inos) in holders {
                if let Some(caller) = state.callers.get(&holder) {
                    caller.notify(encode(&Notice::Glimpse { glimpse, inos }));
                }
            }
            Asked(self, glimpse)
        };
        let mut glimpsed = Glimpsed::default();
        let settled = self.wait_past(|in_the_way| {
            *in_the_way = None;
            for &(ino, birth) in &grants {
                let growth = self.state.lock().glimpses.growth(asked.1, ino);
                if growth.is_some()
                    || glimpsed.0.contains_key(&ino)
                    || grants::still_held(&*self.store, &[(ino, birth)])?.is_empty()
                {
                    glimpsed.0.insert(ino, (birth, growth));
                } else {
                    in_the_way.get_or_insert(ino);
                }
            }
            Ok(in_the_way.is_none().then_some(()))
        });
        timeout(NOTICE_INTERVAL, settled).await.unwrap_or(Ok(()))?;
        Ok(glimpsed)
    }

    pub(crate) fn take_growth(&self, holder: SessionId, glimpse: u64, files: Vec<Growth>) {
        for growth in files {
            self.state.lock().glimpses.report(glimpse, holder, growth);
            self.changed.wake(growth.ino);
        }
    }
}
