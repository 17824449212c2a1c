//! Tells servers what to do for their backups of the metadata, as `state::backups` decides.

use std::sync::Arc;
use std::time::Duration;

use crate::namespace::query;
use crate::service::leader::Leadership;
use crate::service::leader::state::backups::{COPIES_MIN, Duty};
use crate::service::origin::Origin;
use okapifs_protocol::types::ServerId;
use okapifs_protocol::wire::backup::{Ask, Turn};
use okapifs_protocol::wire::metadata::{Refusal, Response};

/// How long a command that takes rights away waits for the backups.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(10);

impl Leadership {
    /// Tells a server what comes next for its backup.
    pub(crate) async fn back_up(&self, caller: &Origin, ask: Ask) -> Result<Response, Refusal> {
        self.check_server(caller, ask.server)?;
        let Ask { server, is_holder, progress } = ask;
        let until = progress.as_ref().and_then(|progress| self.recorder.up_to_date_until(progress));
        let (duty, wanted) = {
            let mut state = self.state.lock();
            state.backups.heard(server, is_holder || progress.is_some(), until);
            let parity = state.servers.volumes().iter().map(|volume| volume.width.parity).max();
            let copies = COPIES_MIN.max(usize::from(parity.unwrap_or(0)) + 1);
            let present: Vec<(ServerId, &str)> = state.servers.present().collect();
            let now = self.clock.monotonic();
            let duty = state.backups.duty(server, &present, copies, now);
            if duty == Duty::Keep {
                let synced = progress.as_ref().filter(|_| until.is_some());
                state.backups.kept(server, synced.map(|progress| progress.at.state), now);
            }
            (duty, state.backups.wanted())
        };
        Ok(Response::Backup(match duty {
            Duty::Wait => Turn::Later,
            Duty::Remove => Turn::Elsewhere,
            Duty::Keep => {
                let recorder = Arc::clone(&self.recorder);
                self.in_background(move |_| recorder.next(progress.as_ref(), wanted)).await?
            }
        }))
    }

    /// Waits until the backups have all changes so far. A command that takes rights away calls
    /// this, so that a recovery cannot bring them back.
    pub(crate) async fn wait_for_backups(&self) -> Result<(), Refusal> {
        let state = query::op_seq(&*self.store)?;
        let have =
            || Ok(self.state.lock().backups.have(state, self.clock.monotonic()).then_some(()));
        let why = "the change was made, but the servers' metadata backups do not have it yet, so `okapifs recover` could undo it: see `okapifs status`";
        let waited = tokio::time::timeout(BACKUP_TIMEOUT, self.wait_until(have)).await;
        waited.unwrap_or_else(|_| Err(Refusal::Malformed(why.to_owned())))
    }
}
