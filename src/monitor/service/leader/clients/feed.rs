//! Serves the [change feed](okapifs_protocol::wire::feed).

use crate::feed::{Recording, Watched};
use crate::namespace::query;
use crate::service::leader::Leadership;
use crate::service::leader::admin::activity::rename;
use okapifs_protocol::types::{Errno, Ino, SessionId};
use okapifs_protocol::wire::feed::{Cursor, Page};
use okapifs_protocol::wire::metadata::Refusal;
use okapifs_runtime::random::{Random, SystemRandom};

impl Leadership {
    pub(super) async fn changes(
        &self,
        session: SessionId,
        dir: Ino,
        cursor: Option<Cursor>,
    ) -> Result<Result<Page, Errno>, Refusal> {
        let restriction = self.state.lock().restricted.get(&session).cloned();
        let subtree = restriction.filter(|it| it.has_subtree()).map(|it| it.root());
        if subtree == Some(None) {
            return Ok(Err(Errno::AccessDenied));
        }
        if !self.keep_recording(cursor) {
            // A command that was being applied when the recording began is not in it.
            self.wait_for_proposed().await?;
        }
        let mut page = {
            let (recording, watched) =
                (self.member.machine.recording.lock(), Watched { dir, subtree: subtree.flatten() });
            let recording = recording.as_ref().ok_or(Refusal::NoLeader)?;
            recording.page(watched, cursor, query::op_seq(&*self.store)?)
        };
        if !page.changes.is_empty() {
            let first = self.first_machine_name()?;
            page.changes
                .iter_mut()
                .flat_map(|it| &mut it.machine)
                .for_each(|it| rename(it, &first));
        }
        Ok(Ok(page))
    }

    /// Begins or prolongs this term's recording. Returns true if the cursor belongs to it.
    fn keep_recording(&self, cursor: Option<Cursor>) -> bool {
        let (mut recording, now) = (self.member.machine.recording.lock(), self.clock.monotonic());
        recording.take_if(|recording| recording.term < self.term);
        let recording =
            recording.get_or_insert_with(|| Recording::new(SystemRandom.u128(), self.term, now));
        recording.asked = now;
        cursor.is_some_and(|cursor| recording.has_issued(cursor))
    }
}
