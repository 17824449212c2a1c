//! Translates the named entries of ACLs, for a client with an ID map.
//!
//! The caches and the journal hold ACLs as the cluster stores them, so an ACL is translated only
//! where a program passes it or is checked against it.
//!
//! A mapping can *hide* a cluster ID. If local user 1001 is 2001 in the cluster, then the cluster's
//! 1001 is a stranger who has no local ID. An entry for that stranger must neither apply to the
//! local user, nor change when `setfacl` reads the ACL and writes it back. It is therefore shown
//! with an ID that no real user has.

use okapifs_protocol::types::acl::Acl;
use okapifs_protocol::types::{ClientPolicy, Errno};

/// The bit that is set in a hidden cluster ID when it is shown.
const HIDDEN: u32 = 1 << 31;

/// Translates encoded ACLs. An invalid one is passed on unchanged.
pub(crate) struct AclIds(ClientPolicy);

impl AclIds {
    /// Root squash applies only to new owners, so it has no effect on ACLs.
    pub(crate) fn new(policy: &ClientPolicy) -> Self {
        Self(ClientPolicy { root_squash: false, ..policy.clone() })
    }

    pub(crate) fn incoming(&self, value: &mut Vec<u8>) {
        let local = |id: u32| if self.hides(id) { id | HIDDEN } else { self.0.to_local(id) };
        if let Some(acl) = Acl::parse(value) {
            *value = acl.with_ids(local).to_bytes();
        }
    }

    /// Fails if two entries would name the same user or group of the cluster.
    pub(crate) fn outgoing(&self, value: &mut Vec<u8>) -> Result<(), Errno> {
        let stored = |id: u32| {
            let hidden = id.checked_sub(HIDDEN).filter(|id| self.hides(*id));
            hidden.unwrap_or_else(|| self.0.to_cluster(id))
        };
        if let Some(acl) = Acl::parse(value).map(|acl| acl.with_ids(stored)) {
            if !acl.named().is_sorted_by(|one, next| one < next) {
                return Err(Errno::Invalid);
            }
            *value = acl.to_bytes();
        }
        Ok(())
    }

    fn hides(&self, cluster: u32) -> bool {
        self.0.to_cluster(self.0.to_local(cluster)) != cluster
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::types::IdRange;

    /// Returns an ACL that names these IDs both as users and as groups.
    fn naming(ids: &[u32]) -> Vec<u8> {
        let mut value = 2_u32.to_le_bytes().to_vec();
        for tag in [0x01, 0x02, 0x04, 0x08, 0x10, 0x20] {
            for id in if matches!(tag, 0x02 | 0x08) { ids } else { &[u32::MAX] } {
                value.extend([[tag, 0, 4, 0], id.to_le_bytes()].concat());
            }
        }
        value
    }

    #[test]
    fn an_acl_that_is_read_and_written_back_names_the_same_users() {
        let id_map = vec![IdRange { local: 1000, cluster: 2000, count: 2 }];
        let ids =
            AclIds::new(&ClientPolicy { id_map, root_squash: true, ..ClientPolicy::default() });
        let stored = naming(&[0, 1001, 1500, 2001]);
        let mut value = stored.clone();
        ids.incoming(&mut value);
        assert_eq!(value, naming(&[0, 1001, 1500, HIDDEN + 1001]));
        ids.outgoing(&mut value).unwrap();
        assert_eq!(value, stored);
        assert_eq!(ids.outgoing(&mut naming(&[1001, 2001])), Err(Errno::Invalid));
    }
}
