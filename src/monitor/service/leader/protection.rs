//! The leader's part in protecting snapshots: it turns protection on, and reports the passing time.

use std::time::Duration;

use super::Leadership;
use super::state::stopwatches::Stopwatches;
use crate::namespace::command::Action;
use crate::namespace::query;
use okapifs_protocol::types::{Ino, VolumeId};
use okapifs_protocol::wire::metadata::Refusal;

const TICK: Duration = Duration::from_secs(1);

impl Leadership {
    /// Sets for how many days a volume's daily snapshots are protected. Returns the mounts whose
    /// unsaved writes the first protected snapshot may lack.
    pub(super) async fn protect(
        &self,
        id: Option<u128>,
        directory: Ino,
        days: u32,
    ) -> Result<Vec<String>, Refusal> {
        let action = Action::Protect { directory, days }.once(id);
        if days == 0 {
            return self.submit_about(action).await.map(|()| Vec::new());
        }
        self.submit_after_writes(&[VolumeId::of(directory)], action).await
    }

    /// Advances the timers of protected snapshots while this monitor leads.
    pub(super) async fn age_protections(&self) {
        let mut stopwatches = Stopwatches::default();
        loop {
            if let Err(error) = self.report_time(&mut stopwatches).await {
                log::warn!("protected snapshots could not be aged, and last longer: {error}");
            }
            tokio::time::sleep(TICK).await;
        }
    }

    async fn report_time(&self, stopwatches: &mut Stopwatches) -> Result<(), Refusal> {
        let volumes = query::protected_volumes(&*self.store)?;
        // Read the state before the clock, so that no timer counts time from before it started.
        let state = query::op_seq(&*self.store)?;
        for action in stopwatches.read(&volumes, state, self.clock.monotonic()) {
            self.submit(action).await?;
        }
        Ok(())
    }
}
