//! Encryption of names, symlink targets and extended attribute values, in volumes that encrypt
//! them.
//!
//! They are encrypted just before a request is sent, and decrypted as soon as its reply arrives.
//! The caches, the deferred operations and the kernel therefore see only plaintext. In a cluster
//! without such a volume, this costs no lookups or copies.

use std::collections::HashMap;
use std::sync::Arc;

use super::Session;
use super::queries::{Answered, Writers};
use okapifs_protocol::crypto::random;
use okapifs_protocol::crypto::volume::names::NameKey;
use okapifs_protocol::types::limits::NAME_MAX;
use okapifs_protocol::types::{Errno, Ino, Sealing, VolumeId, sealed};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::mutations::{Create, Op};
use okapifs_protocol::wire::queries::{Answer, Query};
use okapifs_protocol::wire::survey::{Page, Row};

/// The volume and name key of each inode in a request, or `None` if its names are not encrypted.
#[derive(Default)]
struct NameKeys(HashMap<Ino, Option<(VolumeId, Arc<NameKey>)>>);

impl Session {
    /// Returns the operations with their names encrypted, or `None` if none of them needs
    /// encryption.
    pub(super) async fn encrypt_names(&self, ops: &[Op]) -> Result<Option<Vec<Op>>, Errno> {
        if self.keys.lock().uses_stored_names {
            return Ok(None);
        }
        let mut keys = NameKeys::default();
        for op in ops {
            for create in op.creations() {
                self.find_name_key(&mut keys, create.parent, None).await?;
                // The monitors do not know the new inode yet, so it inherits its parent's key.
                let inherited = keys.0[&create.parent].clone();
                keys.0.insert(create.ino, inherited);
            }
            for entry in op.deferred_ops().iter().filter_map(DeferredOp::left) {
                self.find_name_key(&mut keys, entry.parent, None).await?;
            }
            for (dir, name) in op.names() {
                if name.len() > NAME_MAX {
                    return Err(Errno::NameTooLong);
                }
                self.find_name_key(&mut keys, dir, None).await?;
            }
            if let Op::SetXattr { ino, .. } = op {
                self.find_name_key(&mut keys, *ino, None).await?;
            }
        }
        let is_any = keys.0.values().any(Option::is_some);
        Ok(is_any.then(|| ops.iter().map(|op| keys.encrypt_op(op.clone())).collect()))
    }

    /// Sends queries with their names encrypted, and decrypts the replies. If the keys may have
    /// changed while a query about names was waiting, it is sent again.
    pub(super) async fn ask_encrypted(
        &self,
        writers: Writers,
        queries: &[Query],
    ) -> Result<Answered, Errno> {
        loop {
            let generation = self.key_generation();
            let keys = self.name_keys_of_queries(queries).await?;
            let mut answered = self.ask_as_stored(writers, keys.encrypt_queries(queries)).await?;
            if keys.0.is_empty() || self.key_generation() == generation {
                keys.decrypt_answers(queries, &mut answered.0);
                return Ok(answered);
            }
        }
    }

    async fn name_keys_of_queries(&self, queries: &[Query]) -> Result<NameKeys, Errno> {
        let mut keys = NameKeys::default();
        if self.keys.lock().uses_stored_names {
            return Ok(keys);
        }
        for query in queries {
            let (query, volume) = match query {
                Query::AsOf { snapshot, query } => (&**query, Some(snapshot.volume)),
                query => (query, None),
            };
            // The attributes of a volume's own directory are plain. The kernel reads its ACL even
            // to delete a volume whose key is lost.
            if let Query::GetXattr { ino, .. } = query
                && self.encrypted().await?.contains_key(&VolumeId::of(*ino))
            {
                continue;
            }
            if let Query::Lookup { parent: ino, .. }
            | Query::ReadDir { dir: ino, .. }
            | Query::ReadLink { ino }
            | Query::GetXattr { ino, .. } = query
            {
                self.find_name_key(&mut keys, *ino, volume).await?;
            }
        }
        Ok(keys)
    }

    /// Decrypts the names in a page of a survey.
    pub(crate) async fn decrypt_page(&self, page: &mut Page) -> Result<(), Errno> {
        let encrypted = self.encrypted().await?;
        for name in page.rows.iter_mut().filter_map(Row::name_mut) {
            if encrypted.get(&name.volume) == Some(&Sealing::ContentsAndNames) {
                let key = self.name_key(name.volume).await?;
                name.bytes = key.decrypt_name(name.dir, &name.bytes).ok_or(Errno::Io)?;
            }
        }
        Ok(())
    }

    async fn find_name_key(
        &self,
        keys: &mut NameKeys,
        ino: Ino,
        volume: Option<VolumeId>,
    ) -> Result<(), Errno> {
        if keys.0.contains_key(&ino) {
            return Ok(());
        }
        let (encrypted, mut key) = (self.encrypted().await?, None);
        if encrypted.values().any(|sealing| *sealing == Sealing::ContentsAndNames) {
            let volume = match volume.or_else(|| Some(self.cached_attr(ino)?.volume)) {
                Some(volume) => volume,
                None => match self.volume_of(ino).await? {
                    Some(volume) => volume,
                    None => {
                        // The monitors will refuse this operation individually, but also log it, so
                        // encrypt it with a throwaway key.
                        let key = Arc::new(NameKey::new(&random::secret()));
                        keys.0.insert(ino, Some((VolumeId::ROOT, key)));
                        return Ok(());
                    }
                },
            };
            if encrypted.get(&volume) == Some(&Sealing::ContentsAndNames) {
                key = Some((volume, self.name_key(volume).await?));
            }
        }
        keys.0.insert(ino, key);
        Ok(())
    }

    /// Returns an inode's volume, or `None` if the inode no longer exists.
    async fn volume_of(&self, ino: Ino) -> Result<Option<VolumeId>, Errno> {
        match self.ask_as_stored(Writers::Recall, vec![Query::Attr { ino }]).await?.0.pop() {
            Some(Ok(Answer::Attr(attr))) => Ok(Some(attr.volume)),
            Some(Err(Errno::Stale)) => Ok(None),
            other => Err(other.and_then(Result::err).unwrap_or(Errno::Io)),
        }
    }
}

impl NameKeys {
    fn of(&self, ino: Ino) -> Option<&NameKey> {
        self.0.get(&ino)?.as_ref().map(|(_, key)| &**key)
    }

    fn of_xattr(&self, ino: Ino, name: &[u8]) -> Option<&NameKey> {
        let (volume, key) = self.0.get(&ino)?.as_ref()?;
        sealed::covers_xattr(*volume, ino, name).then_some(key)
    }

    fn encrypt_name(&self, dir: Ino, name: &mut Vec<u8>) {
        if let Some(key) = self.of(dir) {
            *name = key.encrypt_name(dir, name);
        }
    }

    fn encrypt_creation(&self, create: &mut Create) {
        self.encrypt_name(create.parent, &mut create.name);
        if let Some(key) = self.of(create.parent).filter(|_| !create.target.is_empty()) {
            create.target = key.encrypt_target(create.ino, &create.target);
        }
    }

    fn encrypt_deferred(&self, op: &mut DeferredOp) {
        match op {
            DeferredOp::Make { create, .. } => self.encrypt_creation(create),
            DeferredOp::Set(_) => {}
            DeferredOp::Remove { entry, .. } => self.encrypt_name(entry.parent, &mut entry.name),
            DeferredOp::Rename { entry, new_name, .. } => {
                self.encrypt_name(entry.parent, &mut entry.name);
                self.encrypt_name(entry.parent, new_name);
            }
        }
    }

    #[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    fn encrypt_op(&self, mut op: Op) -> Op {
        match &mut op {
            Op::Create(create) => self.encrypt_creation(create),
            Op::Steps(deferred) => deferred.iter_mut().for_each(|op| self.encrypt_deferred(op)),
            Op::Redo(op) => self.encrypt_deferred(op),
            Op::Link { parent, name, .. }
            | Op::Unlink { parent, name }
            | Op::Rmdir { parent, name } => self.encrypt_name(*parent, name),
            Op::Rename(rename) => {
                self.encrypt_name(rename.parent, &mut rename.name);
                self.encrypt_name(rename.new_parent, &mut rename.new_name);
            }
            Op::SetXattr { ino, name, value, .. } => {
                if let Some(key) = self.of_xattr(*ino, name) {
                    *value = key.encrypt_value(*ino, name, value);
                }
            }
            Op::TmpFile(_)
            | Op::SetAttr { .. }
            | Op::SetOwner { .. }
            | Op::Accessed { .. }
            | Op::Truncate { .. }
            | Op::Punch { .. }
            | Op::Clone(_)
            | Op::RemoveXattr { .. }
            | Op::Commit(_)
            | Op::Relocate(_)
            | Op::Acquire { .. }
            | Op::Release { .. }
            | Op::SetMd5 { .. }
            | Op::Reserve(_)
            | Op::Overdraw(_)
            | Op::Lock(_)
            | Op::LeaseInodes
            | Op::LeaseStripes { .. }
            | Op::CloseStripes { .. }
            | Op::CloneAsOf { .. }
            | Op::SetHeld(_)
            | Op::Hold { .. }
            | Op::Cancel
            | Op::RedoAttrs(_)
            | Op::CloneVersion { .. }
            | Op::HoldLocks { .. }
            | Op::ReturnLocks { .. }
            | Op::Reclaim { .. }
            | Op::ReserveInodes { .. }
            | Op::ReturnInodes
            | Op::HoldAttrs { .. } => {}
        }
        op
    }

    fn encrypt_queries(&self, queries: &[Query]) -> Vec<Query> {
        let mut encrypted = queries.to_vec();
        encrypted.iter_mut().for_each(|query| self.encrypt_query(query));
        encrypted
    }

    fn encrypt_query(&self, query: &mut Query) {
        match query {
            Query::AsOf { query, .. } => self.encrypt_query(query),
            Query::Lookup { parent, name } => self.encrypt_name(*parent, name),
            _ => {}
        }
    }

    fn decrypt_answers(&self, queries: &[Query], answers: &mut [Result<Answer, Errno>]) {
        for (query, answer) in queries.iter().zip(answers) {
            if answer.as_mut().is_ok_and(|answer| self.decrypt(query, answer).is_none()) {
                log::error!(
                    "metadata from the monitors cannot be decrypted, so it was altered there: {query:?}"
                );
                *answer = Err(Errno::Io);
            }
        }
    }

    fn decrypt(&self, query: &Query, answer: &mut Answer) -> Option<()> {
        match (query, answer) {
            (Query::AsOf { query, .. }, answer) => self.decrypt(query, answer)?,
            (Query::ReadDir { dir, .. }, Answer::Entries { entries, .. }) => {
                if let Some(key) = self.of(*dir) {
                    for entry in entries {
                        entry.name = key.decrypt_name(*dir, &entry.name)?;
                    }
                }
            }
            (Query::ReadLink { ino }, Answer::Bytes(target)) => {
                if let Some(key) = self.of(*ino) {
                    *target = key.decrypt_target(*ino, target)?;
                }
            }
            (Query::GetXattr { ino, name }, Answer::Bytes(value)) => {
                if let Some(key) = self.of_xattr(*ino, name) {
                    *value = key.decrypt_value(*ino, name, value)?;
                }
            }
            _ => {}
        }
        Some(())
    }
}
