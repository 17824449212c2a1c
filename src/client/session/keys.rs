//! The client's cache of encryption keys and of the list of encrypted volumes.
//!
//! The client requests only the keys that it needs.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bincode::{Decode, Encode};

use super::Session;
use crate::journal::tables;
use crate::session::unpack;
use okapifs_protocol::crypto::volume::names::NameKey;
use okapifs_protocol::crypto::volume::parking::{ParkingKey, Wrap};
use okapifs_protocol::types::{Errno, KeyId, OpSeq, Sealing, Secret, VolumeId};
use okapifs_protocol::wire::queries::{Answer, Query};

/// How long a key is assumed to be its volume's newest.
const NEWEST_TIMEOUT: Duration = Duration::from_secs(5);

type Encrypted = Arc<HashMap<VolumeId, Sealing>>;

#[derive(Default)]
pub(super) struct Keys {
    /// Deleted volumes stay in this map, so that their remaining data is not treated as plaintext.
    encrypted: Encrypted,
    is_current: bool,
    /// Counts the calls of `doubt_keys`. A reply to a query from before the last call is not
    /// current.
    doubts: u64,
    /// Each volume's newest key, and the time at which it was requested.
    newest: HashMap<VolumeId, (KeyId, Duration)>,
    contents: HashMap<KeyId, Box<Secret>>,
    names: HashMap<VolumeId, Arc<NameKey>>,
    /// True if names are neither encrypted nor decrypted. Only [`super::purge`] sets this.
    pub(super) uses_stored_names: bool,
}

/// The key for parked data, once this mount may have changes to an encrypted volume.
#[derive(Clone, PartialEq, Debug, Encode, Decode)]
pub(crate) struct WrappedKey {
    pub(crate) key: ParkingKey,
    /// One for each of those volumes.
    pub(crate) wraps: Vec<Wrap>,
}

tables!(ParkingKey: () => WrappedKey);

impl Session {
    /// Waits until data of this volume can be parked. That needs its key if it is encrypted.
    pub(crate) async fn prepare_parking(&self, volume: VolumeId) -> Result<(), Errno> {
        let has_wrap = |key: &WrappedKey| key.wraps.iter().any(|wrap| wrap.with.volume == volume);
        if self.keys.lock().encrypted.contains_key(&volume)
            && !self.parking_key.lock().get(&()).is_some_and(has_wrap)
        {
            self.borrow(volume, None).await?;
        }
        Ok(())
    }

    /// Returns the key for parking data, unless its volume is known to be plain.
    pub(crate) fn parking_key(&self, volume: Option<VolumeId>) -> Option<WrappedKey> {
        let keys = self.keys.lock();
        let is_plain =
            keys.is_current && volume.is_some_and(|it| !keys.encrypted.contains_key(&it));
        drop(keys);
        self.parking_key.lock().get(&()).filter(|_| !is_plain).cloned()
    }

    fn wrap_parking_key(&self, id: KeyId, volume_key: &Secret) {
        let mut row = self.parking_key.lock();
        let new = || WrappedKey { key: ParkingKey::generate(), wraps: Vec::new() };
        let mut wrapped = row.get(&()).cloned().unwrap_or_else(new);
        if wrapped.wraps.iter().all(|wrap| wrap.with.volume != id.volume) {
            wrapped.wraps.push(wrapped.key.wrap(id, volume_key));
            row.insert((), wrapped);
        }
    }

    /// Drops the wraps of deleted volumes, which could not be opened again.
    fn prune_wraps(&self, existing: &[(VolumeId, Sealing)]) {
        let mut row = self.parking_key.lock();
        let exists = |wrap: &Wrap| existing.iter().any(|(volume, _)| *volume == wrap.with.volume);
        let is_unused = row.change((), |key| {
            key.wraps.retain(exists);
            key.wraps.is_empty()
        });
        if is_unused == Some(true) {
            row.remove(());
        }
    }

    /// Returns the key in any of these wraps.
    pub(crate) async fn unwrap_parking_key(&self, wraps: &[Wrap]) -> Option<ParkingKey> {
        for wrap in wraps {
            if let Ok(volume_key) = self.key(wrap.with).await {
                return ParkingKey::from_wrap(wrap, &volume_key);
            }
        }
        None
    }

    #[cfg(any(test, feature = "testing"))]
    pub(crate) fn audit_parking_key(&self, audit: &mut crate::journal::audit::Audit) {
        audit.compare_map(&self.parking_key.lock());
    }

    /// Marks the cache as outdated, because more volumes may be encrypted by now, or have newer
    /// keys.
    pub(crate) fn doubt_keys(&self) {
        let mut keys = self.keys.lock();
        keys.is_current = false;
        keys.doubts += 1;
        keys.newest.clear();
    }

    /// Returns a number that changes whenever a volume may have begun to encrypt names. A request
    /// and its reply must both belong to the generation in which their keys were chosen.
    pub(super) fn key_generation(&self) -> u64 {
        self.keys.lock().doubts
    }

    pub(crate) async fn encrypted(&self) -> Result<Encrypted, Errno> {
        loop {
            let doubts = match &*self.keys.lock() {
                Keys { encrypted, is_current: true, .. } => return Ok(Arc::clone(encrypted)),
                Keys { doubts, .. } => *doubts,
            };
            let all = unpack!(Answer::Encrypted, self.ask_aside(Query::Encrypted).await)?;
            if self.key_generation() == doubts {
                self.prune_wraps(&all);
            }
            let mut keys = self.keys.lock();
            Arc::make_mut(&mut keys.encrypted).extend(all);
            keys.is_current |= keys.doubts == doubts;
        }
    }

    /// Returns the key for new data in a volume, or `None` if the volume is not encrypted. While
    /// the monitors cannot decrypt their keys this waits, as it would for servers, because the
    /// writes were already accepted.
    pub(crate) async fn encryption_key(
        &self,
        volume: VolumeId,
    ) -> Result<Option<(KeyId, Secret)>, Errno> {
        if !self.encrypted().await?.contains_key(&volume) {
            return Ok(None);
        }
        let now = self.monotonic();
        let known = self.keys.lock().newest.get(&volume).copied();
        let id = match known.filter(|(_, asked)| now < *asked + NEWEST_TIMEOUT) {
            Some((id, _)) => id,
            None => loop {
                match self.borrow(volume, None).await {
                    Err(Errno::Unreachable) => {}
                    borrowed => break borrowed?,
                }
            },
        };
        Ok(Some((id, self.key(id).await?)))
    }

    pub(crate) async fn key(&self, id: KeyId) -> Result<Secret, Errno> {
        let known = || self.keys.lock().contents.get(&id).map(|key| Secret::clone(key));
        if known().is_none() {
            self.borrow(id.volume, Some(id.birth)).await?;
        }
        known().ok_or(Errno::Io)
    }

    pub async fn name_key(&self, volume: VolumeId) -> Result<Arc<NameKey>, Errno> {
        let known = || self.keys.lock().names.get(&volume).cloned();
        if known().is_none() {
            self.borrow(volume, None).await?;
        }
        known().ok_or(Errno::Io)
    }

    async fn borrow(&self, volume: VolumeId, birth: Option<OpSeq>) -> Result<KeyId, Errno> {
        let asked = self.monotonic();
        let answer = self.ask_aside(Query::Key { volume, birth }).await.inspect_err(|errno| {
            log::warn!("cannot get the key of volume {volume} ({errno}): see `okapifs status`");
        });
        let lent = unpack!(Answer::Key, answer)?;
        if birth.is_none() {
            self.wrap_parking_key(lent.id, &lent.contents);
        }
        let mut keys = self.keys.lock();
        keys.newest.extend(birth.is_none().then_some((volume, (lent.id, asked))));
        keys.names.extend(lent.names.as_ref().map(|key| (volume, Arc::new(NameKey::new(key)))));
        keys.contents.insert(lent.id, Box::new(lent.contents));
        Ok(lent.id)
    }
}
