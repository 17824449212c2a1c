//! The [`Audit`] of the journal's rows for the mount's root and for removed inodes.

use super::{Fs, Root};
use crate::journal::audit::Audit;

impl Fs {
    pub(crate) fn audit_root(&self, audit: &mut Audit) {
        audit.compare_rows([((), &Root(self.root()))]);
    }

    pub(crate) fn audit_root_attr(&self, audit: &mut Audit) {
        audit.compare_map(&self.root_seen.attr.lock());
    }

    pub(crate) fn audit_root_space(&self, audit: &mut Audit) {
        audit.compare_map(&self.root_seen.space.lock());
    }

    pub(crate) fn audit_removed(&self, audit: &mut Audit) {
        audit.compare_map(&self.removed.inodes.lock());
    }
}
