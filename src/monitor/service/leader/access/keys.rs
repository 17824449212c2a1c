//! Lends the keys of volumes to clients, and gives the master key to administrators.

use std::sync::atomic::Ordering;

use crate::namespace::command::Action;
use crate::namespace::query;
use crate::service::leader::Leadership;
use crate::service::vault::LOCKED;
use okapifs_protocol::crypto::Identity;
use okapifs_protocol::crypto::volume::MasterKey;
use okapifs_protocol::types::{Errno, Ino, KeyId, OpSeq, Sealing, Secret, VolumeId};
use okapifs_protocol::wire::admin::Request;
use okapifs_protocol::wire::claims;
use okapifs_protocol::wire::containers::{self, Change};
use okapifs_protocol::wire::events::EventKind;
use okapifs_protocol::wire::keys::Lent;
use okapifs_protocol::wire::metadata::Refusal;

impl Leadership {
    /// Lends a volume's key to a client. Future keys are refused, because a client could otherwise
    /// fetch them before it is revoked.
    pub(crate) async fn lend_key(
        &self,
        volume: VolumeId,
        birth: Option<OpSeq>,
    ) -> Result<Result<Lent, Errno>, Refusal> {
        let found = query::encryption(&*self.store, volume)?;
        let Some(is) = found.filter(|is| birth <= Some(is.newest)) else {
            return Ok(Err(Errno::NotFound));
        };
        if self.is_locked() && self.is_given_up(volume)? {
            return Ok(Err(Errno::Io));
        }
        let Some(master) = self.master_key().await? else {
            return Ok(Err(Errno::Unreachable));
        };
        let id = KeyId { volume, birth: birth.unwrap_or(is.newest) };
        let names = (is.sealing == Sealing::ContentsAndNames).then(|| master.of_names(volume));
        Ok(Ok(Lent { id, contents: master.of_contents(id), names }))
    }

    pub(crate) async fn give_master_key(&self, to: &Identity) -> Result<Secret, Refusal> {
        let vault = &self.member.vault;
        vault.is_wanted.store(true, Ordering::Relaxed);
        let key = self.master_key().await;
        vault.is_wanted.store(false, Ordering::Relaxed);
        let Some(key) = key? else { return Err(Refusal::Malformed(self.why_no_key()?)) };
        // The event is written first, so that the key is never handed out without a record.
        let (subject, text) = (to.name.clone(), "it was given the master key".to_owned());
        self.submit(Action::AddEvent { kind: EventKind::KeyGiven, subject, text }).await?;
        Ok(key.0)
    }

    pub(crate) async fn key_is_saved(&self, key: MasterKey) -> Result<(), Refusal> {
        let _alone = self.member.vault.changing.lock().await;
        self.submit_about(Action::SetMasterKey { fingerprint: key.fingerprint(), is_saved: true })
            .await?;
        self.member.vault.key.send_replace(Some(key));
        Ok(())
    }

    /// Makes all sessions attach again if the volume is encrypted, so that they learn this before
    /// they can create a file in it. A client that still treated the volume as unencrypted would
    /// have its commit refused, but its plaintext would be on the disks by then.
    pub(crate) fn tell_encryption(&self, volume: VolumeId) -> Result<(), Refusal> {
        if query::encryption(&*self.store, volume)?.is_some() {
            self.state.lock().callers.clear();
        }
        Ok(())
    }

    /// Refuses to encrypt a volume while the master key is missing, because it could save no write.
    pub(crate) async fn check_unlocked(&self, request: &Request) -> Result<(), Refusal> {
        let (directory, asks_for_key) = match request {
            Request::CreateEncrypted { directory, .. } | Request::Encrypt { directory } => {
                (*directory, true)
            }
            Request::CreateVolume { directory, .. } => (*directory, false),
            Request::Containers(containers::Request::Change {
                directory,
                change: Change::Create(settings),
            }) => (*directory, settings.sealing.is_some()),
            Request::Claims(claims::Request::Change {
                directory,
                change: claims::Change::Create(new),
            }) => (*directory, new.settings.sealing.is_some()),
            _ => return Ok(()),
        };
        let read = &*self.store;
        let gets_key = match query::volume_of(read, directory)? {
            // The new volume inherits the encryption, unless this request was already applied.
            Some(volume) if query::encryption(read, volume)?.is_some() => {
                volume != VolumeId::of(directory)
            }
            _ => asks_for_key,
        };
        if gets_key && query::master(read)?.is_some() && self.master_key().await?.is_none() {
            return Err(Refusal::Malformed(self.why_no_key()?));
        }
        Ok(())
    }

    /// Notes that an administrator is deleting a volume. A mount that waits for its key would never
    /// release its files, so that mount's writes fail from now on.
    pub(crate) fn give_up_key(&self, directory: Ino) -> Result<(), Refusal> {
        let volume = VolumeId::of(directory);
        let is_protected = query::protections(&*self.store)?.iter().any(|it| it.volume == volume);
        if !is_protected
            && self.member.vault.key.borrow().is_none()
            && query::encryption(&*self.store, volume)?.is_some()
        {
            self.member.vault.given_up.lock().insert(volume);
        }
        Ok(())
    }

    fn is_given_up(&self, volume: VolumeId) -> Result<bool, Refusal> {
        Ok(self.volume_path(volume)?.is_none()
            || self.member.vault.given_up.lock().contains(&volume))
    }

    /// Returns true if this leader lacks the master key, unless it is certain that no volume needs
    /// it.
    pub(crate) fn lacks_master_key(&self) -> bool {
        self.is_locked() && !query::encrypted_volumes(&*self.store).is_ok_and(|all| all.is_empty())
    }

    /// Leaves out the encrypted volumes if their key is missing.
    pub(crate) async fn unlocked(&self, volumes: Vec<VolumeId>) -> Result<Vec<VolumeId>, Refusal> {
        let mut plain = Vec::new();
        for volume in &volumes {
            plain.extend(query::encryption(&*self.store, *volume)?.is_none().then_some(*volume));
        }
        let are_all_usable = plain.len() == volumes.len() || self.master_key().await?.is_some();
        Ok(if are_all_usable { volumes } else { plain })
    }

    fn is_locked(&self) -> bool {
        let vault = &self.member.vault;
        vault.is_locked.load(Ordering::Relaxed) && vault.key.borrow().is_none()
    }

    /// Waits briefly for the master key whose fingerprint is in the replicated state.
    async fn master_key(&self) -> Result<Option<MasterKey>, Refusal> {
        let key = self.member.vault.open().await;
        let named = query::master(&*self.store)?.map(|master| master.fingerprint);
        Ok(key.filter(|key| Some(key.fingerprint()) == named))
    }

    fn why_no_key(&self) -> Result<String, Refusal> {
        let read = &*self.store;
        let otherwise = if !self.is_locked() {
            return Ok("too few monitors supplied their parts of the key: `okapifs status` says which to start".to_owned());
        } else if query::may_replace_master(read)? {
            "make a new key with `okapifs key save FILE`, which needs all voting monitors"
                .to_owned()
        } else {
            return Ok(LOCKED.to_owned());
        };
        Ok(format!(
            "the monitors do not have the master key: run `okapifs key load FILE`, or {otherwise}"
        ))
    }
}
