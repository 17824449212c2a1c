//! Lends the keys of volumes to clients, and gives the master key to administrators.

use std::sync::atomic::Ordering;

use crate::crypto::Identity;
use crate::crypto::volume::MasterKey;
use crate::monitor::namespace::command::Action;
use crate::monitor::namespace::query;
use crate::monitor::service::leader::Leadership;
use crate::types::level::ENCRYPTION_LEVEL;
use crate::types::{Errno, KeyId, OpSeq, Sealing, Secret, VolumeId};
use crate::wire::events::EventKind;
use crate::wire::keys::Lent;
use crate::wire::metadata::Refusal;

impl Leadership {
    /// No key that is still to come: whoever is revoked would have asked for it in time.
    pub(crate) async fn lend_key(
        &self,
        volume: VolumeId,
        birth: Option<OpSeq>,
    ) -> Result<Result<Lent, Errno>, Refusal> {
        let found = query::encryption(&*self.store, volume)?;
        let Some(is) = found.filter(|is| birth <= Some(is.newest)) else {
            return Ok(Err(Errno::NotFound));
        };
        let Some(master) = self.member.vault.open().await else {
            return Ok(Err(Errno::Unreachable));
        };
        let id = KeyId { volume, birth: birth.unwrap_or(is.newest) };
        let names = (is.sealing == Sealing::ContentsAndNames).then(|| master.of_names(volume));
        Ok(Ok(Lent { id, contents: master.of_contents(id), names }))
    }

    pub(crate) async fn give_master_key(&self, to: &Identity) -> Result<Secret, Refusal> {
        let vault = &self.member.vault;
        vault.is_wanted.store(query::level(&*self.store)? >= ENCRYPTION_LEVEL, Ordering::Relaxed);
        let key = vault.open().await;
        vault.is_wanted.store(false, Ordering::Relaxed);
        let why = "too few monitors supplied their parts of the key: `okapifs status` says which to start";
        let key = key.ok_or_else(|| Refusal::Malformed(why.to_owned()))?;
        // Written first: nobody gets it unseen.
        let (subject, text) = (to.name.clone(), "it was given the master key".to_owned());
        self.submit(Action::AddEvent { kind: EventKind::KeyGiven, subject, text }).await?;
        Ok(key.0)
    }

    pub(crate) async fn key_is_saved(&self, key: MasterKey) -> Result<(), Refusal> {
        self.submit_about(Action::SetMasterKey { fingerprint: key.fingerprint(), is_saved: true })
            .await?;
        self.member.vault.key.send_replace(Some(key));
        Ok(())
    }

    /// That volume may just have become an encrypted one. Nobody may go on taking it for plain: its commit would be refused, but
    /// its data would be on the disks by then. So all have to attach themselves again, before they can make a file there.
    pub(crate) fn tell_encryption(&self, volume: VolumeId) -> Result<(), Refusal> {
        if query::encryption(&*self.store, volume)?.is_some() {
            self.state.lock().callers.clear();
        }
        Ok(())
    }

    /// Whether there is a master key that this leader cannot get at.
    pub(crate) fn lacks_master_key(&self) -> bool {
        let vault = &self.member.vault;
        vault.is_locked.load(Ordering::Relaxed) && vault.key.borrow().is_none()
    }
}
