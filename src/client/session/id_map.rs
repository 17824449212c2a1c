//! Translation between this client's user and group IDs and the cluster's.
//!
//! The cluster stores owners as plain numbers. If a client's numbers identify different users than
//! the cluster's, the client's policy defines the mapping. Every change and every reply passes
//! through this module, so it is the only place that translates owners. [`acl_ids`](crate::fs::acl_ids)
//! translates the entries of ACLs.
//!
//! Unsaved changes keep their local IDs until they are sent. The mapping is not reversible, so the
//! caches get the IDs that the monitors' replies would show ([`IdMap::shown`]).
//!
//! The mapping is a convenience for machines that trust each other, not a security boundary: a
//! malicious client can translate IDs however it likes.

use okapifs_protocol::types::{Attr, ClientPolicy, Errno};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::mutations::{
    AttrChanges, Create, Op, Rename, RenameMode, Reply, TmpFile, Whiteout,
};
use okapifs_protocol::wire::queries::Answer;
use okapifs_protocol::wire::survey::Row;

/// Translates in both directions.
#[derive(Clone, Debug, Default)]
pub(crate) struct IdMap {
    policy: ClientPolicy,
}

impl IdMap {
    pub(crate) fn new(policy: ClientPolicy) -> Self {
        Self { policy }
    }

    pub(crate) fn policy(&self) -> &ClientPolicy {
        &self.policy
    }

    /// Returns the same mapping with the permissions of a newer policy. The kernel has cached
    /// owners, so the mapping lasts as long as the mount.
    pub(crate) fn with_permissions_of(&self, newer: &ClientPolicy) -> Self {
        let ClientPolicy { id_map, root_squash, .. } = self.policy.clone();
        Self::new(ClientPolicy { id_map, root_squash, ..newer.clone() })
    }

    /// Translates outgoing operations to cluster IDs.
    #[warn(clippy::wildcard_enum_match_arm, clippy::match_wildcard_for_single_variants)]
    pub(crate) fn outgoing(&self, ops: &mut [Op]) {
        if self.is_plain() {
            return;
        }
        for op in ops {
            match op {
                Op::Create(Create { uid, gid, .. })
                | Op::TmpFile(TmpFile { uid, gid, .. })
                | Op::Rename(Rename {
                    mode: RenameMode::Whiteout(Whiteout { uid, gid, .. }),
                    ..
                }) => {
                    (*uid, *gid) = (self.policy.to_cluster(*uid), self.policy.to_cluster(*gid));
                }
                Op::SetAttr { changes, .. } | Op::SetOwner { changes, .. } => {
                    self.outgoing_changes(changes);
                }
                Op::SetHeld(sets) => {
                    sets.iter_mut().for_each(|set| self.outgoing_changes(&mut set.changes));
                }
                Op::Steps(deferred) => {
                    deferred.iter_mut().for_each(|op| self.outgoing_deferred(op));
                }
                Op::Redo(op) => self.outgoing_deferred(op),
                Op::RedoAttrs(lost) => {
                    self.outgoing_changes(&mut lost.set.changes);
                    lost.base = self.as_stored(lost.base.clone());
                }
                Op::Link { .. }
                | Op::Unlink { .. }
                | Op::Rmdir { .. }
                | Op::Rename(_)
                | Op::Accessed { .. }
                | Op::Truncate { .. }
                | Op::Punch { .. }
                | Op::Clone(_)
                | Op::SetXattr { .. }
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
                | Op::Hold { .. }
                | Op::Cancel
                | Op::CloneVersion { .. }
                | Op::HoldLocks { .. }
                | Op::ReturnLocks { .. }
                | Op::Reclaim { .. }
                | Op::ReserveInodes { .. }
                | Op::ReturnInodes
                | Op::HoldAttrs { .. } => {}
            }
        }
    }

    fn outgoing_deferred(&self, op: &mut DeferredOp) {
        match op {
            DeferredOp::Make { create: Create { uid, gid, .. }, .. } => {
                (*uid, *gid) = (self.policy.to_cluster(*uid), self.policy.to_cluster(*gid));
            }
            DeferredOp::Set(set) => self.outgoing_changes(&mut set.changes),
            DeferredOp::Remove { .. } | DeferredOp::Rename { .. } => {}
        }
    }

    fn outgoing_changes(&self, changes: &mut AttrChanges) {
        changes.uid = changes.uid.map(|uid| self.policy.to_cluster(uid));
        changes.gid = changes.gid.map(|gid| self.policy.to_cluster(gid));
    }

    /// Returns the ID that this mount shows for an inode that a local program gives to `id`.
    pub(crate) fn shown(&self, id: u32) -> u32 {
        self.policy.to_local(self.policy.to_cluster(id))
    }

    /// Returns the changes with the IDs that this mount will show, unless sending those IDs would
    /// give the inode a different owner or group.
    pub(crate) fn as_shown(&self, changes: AttrChanges) -> Option<AttrChanges> {
        let is_same =
            |id: u32| self.policy.to_cluster(self.shown(id)) == self.policy.to_cluster(id);
        let [uid, gid] = [changes.uid, changes.gid].map(|id| id.map(|id| self.shown(id)));
        changes.uid.into_iter().chain(changes.gid).all(is_same).then_some(AttrChanges {
            uid,
            gid,
            ..changes
        })
    }

    /// Reverses [`Self::attrs`]. Root squash applies only to new owners, so it has no part in this.
    pub(crate) fn as_stored(&self, attr: Attr) -> Attr {
        let policy = ClientPolicy { root_squash: false, ..self.policy.clone() };
        Attr { uid: policy.to_cluster(attr.uid), gid: policy.to_cluster(attr.gid), ..attr }
    }

    /// Translates the replies to changes to local IDs.
    pub(crate) fn replies<E>(&self, mut replies: Vec<Result<Reply, E>>) -> Vec<Result<Reply, E>> {
        for reply in replies.iter_mut().flatten() {
            match reply {
                Reply::Inode(attr) | Reply::HeldDirectory(attr) | Reply::HeldUnderQuota(attr) => {
                    self.incoming(attr);
                }
                Reply::Removed(removed) => self.incoming(&mut removed.attr),
                Reply::Renamed { moved, replaced } => {
                    let replaced = replaced.iter_mut().map(|removed| &mut removed.attr);
                    moved.iter_mut().chain(replaced).for_each(|attr| self.incoming(attr));
                }
                Reply::Done
                | Reply::Held { .. }
                | Reply::Locks(_)
                | Reply::Taken(_)
                | Reply::InodesReserved(_)
                | Reply::Committed(_)
                | Reply::Relocated { .. }
                | Reply::Range { .. }
                | Reply::Reserved { .. } => {}
            }
        }
        replies
    }

    /// Translates the replies to queries to local IDs.
    pub(crate) fn answers(
        &self,
        mut answers: Vec<Result<Answer, Errno>>,
    ) -> Vec<Result<Answer, Errno>> {
        for answer in answers.iter_mut().flatten() {
            match answer {
                Answer::Attr(attr) => self.incoming(attr),
                Answer::Map(slice) => self.incoming(&mut slice.attr),
                Answer::Entries { entries, .. } => {
                    let attrs = entries.iter_mut().filter_map(|entry| entry.attr.as_mut());
                    attrs.for_each(|attr| self.incoming(attr));
                }
                Answer::Gates(gates) => {
                    gates.owner = self.policy.to_local(gates.owner);
                    for gate in gates.all_mut() {
                        gate.uid = self.policy.to_local(gate.uid);
                        gate.gid = self.policy.to_local(gate.gid);
                    }
                }
                Answer::Survey(page) => {
                    for row in &mut page.rows {
                        if let Row::Sum { uid, .. } = row {
                            *uid = self.policy.to_local(*uid);
                        }
                    }
                }
                Answer::Bytes(_)
                | Answer::Names(_)
                | Answer::Lock(_)
                | Answer::Space(_)
                | Answer::Snapshots(_)
                | Answer::Freeing(_)
                | Answer::Changes(_)
                | Answer::FirstName(_)
                | Answer::Encrypted(_)
                | Answer::Key(_) => {}
            }
        }
        answers
    }

    /// Translates inode attributes to local IDs.
    pub(crate) fn attrs(&self, mut attrs: Vec<Attr>) -> Vec<Attr> {
        attrs.iter_mut().for_each(|attr| self.incoming(attr));
        attrs
    }

    fn incoming(&self, attr: &mut Attr) {
        if !self.is_plain() {
            attr.uid = self.policy.to_local(attr.uid);
            attr.gid = self.policy.to_local(attr.gid);
        }
    }

    pub(crate) fn is_plain(&self) -> bool {
        self.policy.id_map.is_empty() && !self.policy.root_squash
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::{IdRange, Ino, NOBODY};
    use okapifs_protocol::wire::mutations::AttrChanges;

    fn chown(uid: u32, gid: u32) -> Op {
        let changes = AttrChanges { uid: Some(uid), gid: Some(gid), ..AttrChanges::default() };
        Op::SetAttr { ino: Ino::ROOT, changes }
    }

    #[test]
    fn owners_are_translated_on_their_way_out() {
        let range = IdRange { local: 1000, cluster: 70_000, count: 1000 };
        let policy =
            ClientPolicy { id_map: vec![range], root_squash: true, ..ClientPolicy::default() };
        let mut ops = [chown(1001, 0), chown(7, 1999)];
        IdMap::new(policy).outgoing(&mut ops);
        assert_eq!(ops, [chown(70_001, NOBODY), chown(7, 70_999)]);
        let mut plain = [chown(0, 1000)];
        IdMap::default().outgoing(&mut plain);
        assert_eq!(plain, [chown(0, 1000)]);
    }
}
