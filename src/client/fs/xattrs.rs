//! Extended attributes, including the virtual ones that OkapiFS provides (`user.okapifs.*`).

use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use md5::{Digest, Md5};

use super::Fs;
use crate::file::File;
use crate::fs::acl_ids::AclIds;
use crate::journal::requests;
use crate::session::{unpack, wrong_reply};
use okapifs_protocol::types::acl::{ACCESS_ACL, Acl, apply_mode, is_acl};
use okapifs_protocol::types::limits::REVOKED_ATTRIBUTE;
use okapifs_protocol::types::{Attr, DataVersion, Errno, Extent, FileKind, Ino, Sealing};
use okapifs_protocol::wire::mutations::{AttrChanges, Op, XattrMode};
use okapifs_protocol::wire::queries::{Answer, MapSlice, Query};
use okapifs_protocol::wire::quotas::POLICY_ATTRIBUTE;
use okapifs_protocol::wire::{encode, feed, survey};
use okapifs_runtime::task;

/// The prefix of the virtual attributes.
const OURS: &[u8] = b"user.okapifs.";
/// The namespaces that programs may use.
const NAMESPACES: [&[u8]; 3] = [b"user.", b"trusted.", b"security."];
/// The attribute in which SELinux stores a file's label. With SELinux enabled, the kernel never
/// asks the client for it. Without SELinux, `ls -l` asks for every file's label unless it is told
/// that labels are unsupported.
const LABEL: &[u8] = b"security.selinux";
const MD5_PORTION: u64 = 4 << 20;

impl Fs {
    /// Returns the value of an extended attribute, including `user.okapifs.*`.
    pub async fn getxattr(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>, Errno> {
        if name == POLICY_ATTRIBUTE.as_bytes() {
            return Ok(encode(self.session.id_map().policy()));
        }
        if let Some(ours) = name.strip_prefix(OURS) {
            return self.our_attribute(ino, ours).await;
        }
        if name == REVOKED_ATTRIBUTE.as_bytes() {
            return Ok(vec![if self.session.is_revoked() { b'1' } else { b'0' }]);
        }
        if name == survey::INODE_ATTRIBUTE.as_bytes()
            && let Some((_, real)) = self.session.past.origin(ino)
        {
            return Ok(real.to_string().into_bytes());
        }
        if let Some(step) = name.strip_prefix(survey::ATTRIBUTE.as_bytes()) {
            return self.survey_attribute(step).await;
        }
        if self.has_no_xattrs(ino).await {
            return Err(if name == LABEL { Errno::NotSupported } else { Errno::NoAttribute });
        }
        // The holder of the grant may have a newer mode than the stored ACL.
        let held = match self.files.find(ino).filter(|_| name == ACCESS_ACL) {
            Some(file) => self.granted_attr(&file).await,
            None => None,
        };
        let query = Query::GetXattr { ino, name: name.to_vec() };
        let mut value = unpack!(Answer::Bytes, self.session.query_cached(query).await)?;
        held.into_iter().for_each(|attr| apply_mode(&mut value, attr.mode));
        if is_acl(name)
            && let Some(ids) = self.acl_ids()
        {
            ids.incoming(&mut value);
        }
        Ok(value)
    }

    /// Returns the names of all extended attributes. `user.okapifs.*` are omitted, so that programs
    /// do not copy them.
    pub async fn listxattr(&self, ino: Ino) -> Result<Vec<Vec<u8>>, Errno> {
        if self.has_no_xattrs(ino).await {
            return Ok(Vec::new());
        }
        unpack!(Answer::Names, self.session.query_cached(Query::ListXattr { ino }).await)
    }

    /// Returns true if an inode is known to have no extended attributes. The kernel often asks for
    /// attributes that few files have: capabilities for every program that is run, and ACLs for
    /// every file that is listed.
    async fn has_no_xattrs(&self, ino: Ino) -> bool {
        let held = match self.files.find(ino) {
            Some(file) => self.granted_attr(&file).await,
            None => None,
        };
        let cached = || unpack!(Answer::Attr, self.session.cached(&Query::Attr { ino })?).ok();
        held.or_else(cached).is_some_and(|attr| attr.xattrs == 0)
    }

    /// Sets an extended attribute. An ACL also sets the mode, and clears the setgid bit if
    /// `takes_setgid` is set.
    pub async fn setxattr(
        &self,
        ino: Ino,
        name: &[u8],
        value: &[u8],
        mode: XattrMode,
        takes_setgid: bool,
    ) -> Result<(), Errno> {
        self.may_change(name)?;
        // `cp -a` sets the mode this way. Unlike a chmod, it also removes an existing ACL.
        if name == ACCESS_ACL
            && mode == XattrMode::Set
            && let Some(acl) = Acl::parse(value).filter(|acl| !acl.is_extended())
            && self.has_no_xattrs(ino).await
            && self
                .set_locally(ino, AttrChanges { mode: Some(acl.mode()), ..AttrChanges::default() })
                .is_some()
        {
            return Ok(());
        }
        let (name, mut value) = (name.to_vec(), value.to_vec());
        if is_acl(&name)
            && let Some(ids) = self.acl_ids()
        {
            ids.outgoing(&mut value)?;
        }
        let op = Op::SetXattr { ino, name, value, mode, takes_setgid };
        self.change_inode(ino, &[], &op).await.map(drop)
    }

    /// On a client with root squash, returns the ID that root has in permission checks.
    pub fn squashed_root(&self) -> Option<u32> {
        let map = self.session.id_map();
        map.policy().root_squash.then(|| map.shown(0))
    }

    /// Returns the translation for ACLs, if the client has an ID map.
    pub(super) fn acl_ids(&self) -> Option<AclIds> {
        let map = self.session.id_map();
        (!map.policy().id_map.is_empty()).then(|| AclIds::new(map.policy()))
    }

    /// Removes an extended attribute.
    pub async fn removexattr(&self, ino: Ino, name: &[u8]) -> Result<(), Errno> {
        self.may_change(name)?;
        // Linux treats the removal of an absent ACL as a success.
        let if_absent = if is_acl(name) { Ok(()) } else { Err(Errno::NoAttribute) };
        // `cp -a` removes the default ACL of every directory. A resent request may have a receipt.
        if !ino.is_past() && !requests::is_resent() && self.has_no_xattrs(ino).await {
            return if_absent;
        }
        match self.change_inode(ino, &[], &Op::RemoveXattr { ino, name: name.to_vec() }).await {
            Err(Errno::NoAttribute) => if_absent,
            removed => removed.map(drop),
        }
    }

    fn may_change(&self, name: &[u8]) -> Result<(), Errno> {
        self.must_be_writable()?;
        if name.starts_with(OURS) || name == feed::TOUCH_ATTRIBUTE.as_bytes() {
            return Err(Errno::NotPermitted);
        }
        let known = NAMESPACES.iter().any(|namespace| name.starts_with(namespace));
        if !known && !is_acl(name) {
            return Err(Errno::NotSupported);
        }
        Ok(())
    }

    async fn our_attribute(&self, ino: Ino, name: &[u8]) -> Result<Vec<u8>, Errno> {
        match name {
            b"md5" => Ok(HEXLOWER.encode(&self.md5(ino).await?).into_bytes()),
            b"dirty" => Ok(vec![if self.is_dirty(ino) { b'1' } else { b'0' }]),
            b"ino" => {
                // Commands send this number to the monitors, which must know the inode by then.
                self.save_deferred_of(ino).await;
                Ok(ino.to_string().into_bytes())
            }
            b"cluster" => Ok(self.session.cluster.to_string().into_bytes()),
            b"made" => {
                let made = self.session.past.made(ino).ok_or(Errno::NoAttribute)?;
                Ok(made.seconds.to_string().into_bytes())
            }
            b"snapdir" => self.snapdir_in(ino).await,
            b"encryption" => {
                let volume = self.getattr(ino).await?.volume.present();
                Ok(Vec::from(match self.session.encrypted().await?.get(&volume) {
                    Some(Sealing::ContentsAndNames) => "names",
                    Some(_) => "contents",
                    None => "none",
                }))
            }
            b"locked" => {
                let volume = self.getattr(ino).await?.volume.present();
                let is_locked = self.session.encrypted().await?.contains_key(&volume)
                    && self.session.is_locked(volume).await?;
                Ok(vec![if is_locked { b'1' } else { b'0' }])
            }
            b"version" => {
                let attr = self.committed(ino).await?;
                let real = self.session.past.origin(ino).map_or(ino, |(_, real)| real);
                Ok(format!("{real}.{}", attr.dv.0).into_bytes())
            }
            b"extents" => Ok(HEXLOWER.encode(&self.extents_hash(ino).await?).into_bytes()),
            b"volume" => Ok(self.getattr(ino).await?.volume.directory().to_string().into_bytes()),
            b"owner_quotas" => {
                Ok(vec![if self.has_owner_quotas_at(ino).await? { b'1' } else { b'0' }])
            }
            b"health" => self.health().await,
            b"history" => Ok(self.history_days(ino).await?.to_string().into_bytes()),
            b"stats" => Ok(self.stats().into_bytes()),
            b"config" => Ok(self.config.config_dir.as_os_str().as_bytes().to_vec()),
            _ => Err(Errno::NoAttribute),
        }
    }

    /// Returns true if this mount has written data to the file that is not durable yet.
    fn is_dirty(&self, ino: Ino) -> bool {
        self.files.find(ino).is_some_and(|file| !file.state().is_clean())
    }

    /// Commits what this mount has written to a file, and returns the file's attributes.
    async fn committed(&self, ino: Ino) -> Result<Attr, Errno> {
        if let Some(file) = self.files.find(ino) {
            self.flush_or_fail(&file).await?;
        }
        self.getattr(ino).await
    }

    /// Hashes the size of a file and the locations of its data. Two files with the same hash have
    /// the same content, so a copy from a snapshot can be recognized without reading it.
    async fn extents_hash(&self, ino: Ino) -> Result<[u8; 16], Errno> {
        let attr = self.committed(ino).await?;
        let (mut hash, mut offset) = (Md5::new_with_prefix(attr.size.to_be_bytes()), 0);
        while offset < attr.size {
            let query = Query::Map { ino, offset, length: attr.size - offset, known: None };
            let Answer::Map(MapSlice { extents: Some(map), .. }) =
                self.session.query(query).await?
            else {
                return Err(wrong_reply());
            };
            for Extent { offset, length, stripe, stripe_offset, .. } in map.extents {
                let fields = [offset, length.into(), stripe.0, stripe_offset.into()];
                fields.iter().for_each(|field| hash.update(field.to_be_bytes()));
            }
            offset = map.to;
        }
        Ok(hash.finalize().into())
    }

    /// Returns the MD5 of a file's content. If none is stored, computes it and stores it for later
    /// calls.
    async fn md5(&self, ino: Ino) -> Result<[u8; 16], Errno> {
        if let Some(file) = self.files.find(ino) {
            self.flush_or_fail(&file).await?;
        }
        loop {
            let attr = self.getattr(ino).await?;
            if attr.kind != FileKind::Regular {
                return Err(Errno::NoAttribute);
            }
            if let Some(md5) = attr.md5 {
                return Ok(md5);
            }
            let md5 = self.compute_md5(&self.files.get(ino), attr.size).await?;
            let after = self.getattr(ino).await?;
            if (after.dv, after.size) == (attr.dv, attr.size) {
                // In an encrypted volume the MD5 is not stored, because it could identify known
                // files.
                if !self.session.encrypted().await?.contains_key(&attr.volume.present()) {
                    self.store_md5(ino, attr.dv, md5).await;
                }
                return Ok(md5);
            }
        }
    }

    /// Stores an MD5, so that later calls need not compute it again.
    async fn store_md5(&self, ino: Ino, dv: DataVersion, md5: [u8; 16]) {
        if let Err(errno) =
            self.session.mutate(self.session.id(), Op::SetMd5 { ino, dv, md5 }).await
        {
            log::debug!("inode {ino}: its MD5 was not stored: {errno}");
        }
        let Some(file) = self.files.find(ino) else {
            return;
        };
        let mut state = file.change();
        if let Some(base) = state.base.as_mut().filter(|base| base.dv == dv) {
            base.md5 = Some(md5);
        }
    }

    async fn compute_md5(&self, file: &Arc<File>, size: u64) -> Result<[u8; 16], Errno> {
        let mut md5 = Md5::new();
        let ahead = Arc::default();
        let mut at = 0;
        while at < size {
            let end = size.min(at + MD5_PORTION);
            let parts = self.reader.read(file, at..end, Some(&ahead)).await?;
            let read: u64 = parts.iter().map(|part| part.len() as u64).sum();
            if read == 0 {
                break;
            }
            at += read;
            // Hashing is slow enough to block other tasks on this thread.
            md5 = task::blocking(move || {
                parts.iter().for_each(|part| md5.update(part));
                md5
            })
            .await
            .map_err(|_| Errno::Io)?;
        }
        Ok(md5.finalize().into())
    }
}
