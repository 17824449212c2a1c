//! The settings that the monitors send with each new session and each attachment.
//!
//! They are recorded in the journal before they take effect, so that a mount's next process starts
//! with the same policy and the same list of monitors.

use std::sync::Arc;

use super::Session;
use crate::journal::{Journal, tables};
use crate::session::id_map::IdMap;
use okapifs_protocol::wire::metadata::SessionOpened;

tables!(Settings: () => SessionOpened);

impl Journal {
    pub(crate) fn settings(&self) -> SessionOpened {
        self.get(()).expect("a mount records its settings")
    }
}

impl Session {
    pub(crate) fn learn_settings(&self, opened: &SessionOpened) {
        let mut id_map = self.id_map.write();
        *id_map = Arc::new(id_map.with_permissions_of(&opened.policy));
        let policy = id_map.policy().clone();
        self.journal.put((), &SessionOpened { policy, tickets: Vec::new(), ..opened.clone() });
    }

    /// Adopts the predecessor's mapping of IDs. This process knows the permissions at least as
    /// well.
    pub(super) fn inherit_settings(&self) {
        let (inherited, mut id_map) = (self.journal.settings().policy, self.id_map.write());
        *id_map = Arc::new(IdMap::new(inherited).with_permissions_of(id_map.policy()));
    }

    pub(crate) fn id_map(&self) -> Arc<IdMap> {
        Arc::clone(&self.id_map.read())
    }

    /// Returns true if the cluster allows this client only to read.
    pub(crate) fn read_only(&self) -> bool {
        self.id_map.read().policy().read_only
    }

    /// Returns the path of the subtree that the client is restricted to, or an empty path if it is
    /// unrestricted.
    pub(crate) fn subtree(&self) -> Vec<u8> {
        self.id_map.read().policy().subtree.clone()
    }
}
