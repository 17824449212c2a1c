//! Enforces the quotas of users and groups, before a change is accepted.
//!
//! A call that fits in the mount's [allowances](crate::session::allowances) waits for nothing. The
//! monitors accept all buffered data and deferred operations, so no such quota ever parks any.

use std::collections::BTreeSet;

use super::prepare::Preparation;
use super::{Fs, SetAttr};
use crate::deferred_ops::delegations::DeferredOps;
use crate::deferred_ops::quota::RETRY_DELAY;
use crate::session::allowances::{Owners, Verdict};
use crate::session::unpack;
use okapifs_protocol::types::level::OWNER_QUOTA_LEVEL;
use okapifs_protocol::types::limits::XATTR_VALUE_MAX;
use okapifs_protocol::types::{Attr, Errno, Ino};
use okapifs_protocol::wire::mutations::{Create, Op, TmpFile};
use okapifs_protocol::wire::quotas::{Account, Amount, Request, Response, Row};
use okapifs_protocol::wire::{admin, encode};
use okapifs_runtime::sometimes;

/// A demand that fits only if an account has no limit.
const UNREACHABLE: Amount = Amount { bytes: 1 << 60, files: 1 << 60 };

impl Fs {
    pub(super) fn verdict(&self, owners: Owners, demand: Amount) -> Verdict {
        self.session.allowances.lock().verdict(owners, demand)
    }

    pub(super) fn charge(&self, owners: Owners, amount: Amount) {
        self.session.allowances.lock().charge(owners, amount);
    }

    /// Returns false if no user or group has a quota in any volume. That spares the caller a query.
    pub(super) async fn has_owner_quotas(&self) -> bool {
        if self.session.allowances.lock().are_any().is_none() {
            Box::pin(self.session.renew()).await;
        }
        self.session.allowances.lock().are_any() != Some(false)
    }

    /// Returns true if users or groups have quotas in the volume of an inode.
    pub(super) async fn has_owner_quotas_at(&self, ino: Ino) -> Result<bool, Errno> {
        let volume = self.getattr(ino).await?.volume;
        Ok(self.has_owner_quotas().await && self.session.allowances.lock().may_apply_in(volume))
    }

    /// Returns the error for a demand that a quota refuses.
    pub(super) fn refuse(&self, owners: Owners, demand: Amount) -> Errno {
        self.session.allowances.lock().refuse(owners, demand);
        Errno::OverQuota
    }

    /// Returns true if the owners' quotas allow a demand. The answer is false only after the monitors
    /// have counted this mount's earlier changes.
    pub(crate) async fn has_allowance(&self, owners: Owners, demand: Amount) -> bool {
        self.verdict(owners, demand) == Verdict::Fits
            || Box::pin(self.has_exact_allowance(owners, demand)).await
    }

    async fn has_exact_allowance(&self, owners: Owners, demand: Amount) -> bool {
        let (session, freed_at, mut is_saved) = (&self.session, self.session.freed_at(), false);
        loop {
            let is_freeing = Some(session.monotonic()) < freed_at;
            session.renew().await;
            match self.verdict(owners, demand) {
                Verdict::Fits => return true,
                // The caller's next request fails, with the error that says why.
                Verdict::Unknown if session.is_revoked() => return true,
                Verdict::Exceeds if !is_saved => {
                    self.save_files_of(owners).await;
                    is_saved = true;
                }
                Verdict::Exceeds if !is_freeing => return false,
                Verdict::Exceeds | Verdict::Unknown => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn save_files_of(&self, owners: Owners) {
        sometimes!("a mount saves the files of an owner near the quota");
        let charges = self.session.allowances.lock().charged(owners);
        let mut files = self.files.all();
        files.retain(|file| file.state().owners().is_some_and(|its| its.overlap(owners)));
        self.flusher.flush_all(&files).await;
        self.session.deferred.save(DeferredOps::last).await;
        self.session.allowances.lock().saved(charges);
    }

    /// Fails with [`Errno::OverQuota`] unless the owners' quotas allow a demand.
    pub(super) async fn check_allowance(
        &self,
        owners: Owners,
        demand: Amount,
    ) -> Result<(), Errno> {
        if self.has_allowance(owners, demand).await {
            Ok(())
        } else {
            Err(self.refuse(owners, demand))
        }
    }

    /// Returns the owners of the inode that a local program creates with these IDs.
    pub(crate) fn owners_of_new(&self, parent: &Attr, (uid, gid): (u32, u32)) -> Owners {
        let id_map = self.session.id_map();
        let gid = parent.inherited_group().unwrap_or_else(|| id_map.shown(gid));
        Owners { volume: parent.volume, accounts: Account::both(id_map.shown(uid), gid) }
    }

    /// Records that the monitors have refused a creation for a quota.
    pub(super) async fn creation_refused(&self, op: &Op) {
        if let Op::Create(Create { parent, uid, gid, .. })
        | Op::TmpFile(TmpFile { parent, uid, gid, .. }) = *op
            && let Ok(parent) = self.attr(parent).await
        {
            self.refuse(self.owners_of_new(&parent, (uid, gid)), Amount::of_file(0));
        }
    }

    /// Like [`Self::setattr_after`], for a caller who is not root, and so may not move a file into a
    /// group that has no quota left for it.
    pub async fn setattr_as_user(
        &self,
        first: Preparation<'_>,
        ino: Ino,
        changes: SetAttr,
    ) -> Result<Attr, Errno> {
        let mut admitted = None;
        if let Some(gid) = changes.gid.map(|gid| self.session.id_map().shown(gid))
            && self.has_owner_quotas().await
            && let Ok(attr) = self.attr(ino).await
            && attr.gid != gid
        {
            let group = Owners { volume: attr.volume, accounts: [Account::Group(gid); 2] };
            // Calls wait for each other only if the group has a limit.
            if self.verdict(group, UNREACHABLE) != Verdict::Fits {
                let (turn, share) =
                    (self.changing_group.lock().await, Amount::of_file(attr.stored));
                self.check_allowance(group, share).await?;
                admitted = Some((turn, group, share));
            }
        }
        let attr = self.setattr_after(first, ino, changes).await?;
        admitted.inspect(|(_, group, share)| self.charge(*group, *share));
        Ok(attr)
    }

    /// Returns the value of [`OWN_ATTRIBUTE`](okapifs_protocol::wire::quotas::OWN_ATTRIBUTE) for a
    /// caller with these local IDs.
    pub async fn own_quotas(&self, dir: Ino, uid: u32, groups: &[u32]) -> Result<Vec<u8>, Errno> {
        if !self.session.has_level(OWNER_QUOTA_LEVEL) {
            return Ok(encode(&Vec::<Row>::new()));
        }
        let id_map = self.session.id_map();
        // New files count against a setgid directory's group, even if the caller is not a member.
        let inherited = self.attr(dir).await?.inherited_group();
        let to_cluster = |id: &u32| id_map.policy().to_cluster(*id);
        let groups = BTreeSet::from_iter(groups.iter().chain(&inherited).map(to_cluster));
        let (uid, groups) = (to_cluster(&uid), Vec::from_iter(groups));
        self.session.deferred.save(DeferredOps::last).await;
        let question = admin::Request::Quotas(Request::Own { dir, uid, groups });
        let answer = self.session.ask_about_cluster(question).await;
        let mut rows = unpack!(Response::Rows, unpack!(admin::Response::Quotas, answer))?;
        while encode(&rows).len() > XATTR_VALUE_MAX {
            rows.truncate(rows.len() * 9 / 10);
        }
        Ok(encode(&rows))
    }
}
