//! The options and the client policy that a plan draws for each mount.

use serde::{Deserialize, Serialize};

use okapifs_client::{MemoryBudget, View};
use okapifs_mount::options::Options;
use okapifs_protocol::types::limits::SNAPDIR;
use okapifs_protocol::types::{ClientPolicy, IdRange};
use okapifs_runtime::random::Random;
use okapifs_runtime::sim::SeededRandom;

/// The subtree of the restricted clients.
pub(super) const HOME: &str = "home";
/// A mount gets each of these options one time in this many. Those that turn deferred operations
/// off are rare.
const OPTIONS: [(&str, u64); 8] = [
    ("dirsync", 8),
    ("sync", 24),
    ("sync_on_close", 8),
    ("fsync_dir=names", 3),
    ("noatime", 4),
    ("memory=128M", 4),
    ("snapdir=.old", 4),
    ("map_acls", 2),
];
/// These IDs are far above those that a program uses as tags.
pub(super) const MAPPED: IdRange = IdRange { local: 1_000_000, cluster: 2_000_000, count: 1 };

/// The options of one mount, and the policy of its client.
#[derive(Clone, Default, Debug, Serialize, Deserialize)]
pub(super) struct MountSetup {
    pub(super) options: Vec<String>,
    pub(super) has_subtree: bool,
    pub(super) maps_ids: bool,
    pub(super) squashes_root: bool,
}

impl MountSetup {
    pub(super) fn new(random: &SeededRandom, is_first: bool) -> Self {
        let options = OPTIONS.iter().filter(|(_, one_in)| random.below(*one_in) == 0);
        Self {
            options: options.map(|(option, _)| (*option).to_owned()).collect(),
            has_subtree: !is_first && random.below(4) == 0,
            maps_ids: random.below(10) == 0,
            squashes_root: random.below(10) == 0,
        }
    }

    pub(super) fn options(&self) -> Options {
        Options::parse(&self.options, false).expect("a plan has valid options")
    }

    /// Without `memory=`, the budget is the default one, so that no run depends on the real
    /// machine.
    pub(super) fn view_and_memory(&self) -> (View, MemoryBudget) {
        let options = self.options();
        let memory = if self.has("memory") { options.memory() } else { MemoryBudget::default() };
        (options.view, memory)
    }

    pub(super) fn has(&self, option: &str) -> bool {
        self.options.iter().any(|own| own.split('=').next() == Some(option))
    }

    pub(super) fn snapdir(&self) -> &str {
        self.options.iter().find_map(|option| option.strip_prefix("snapdir=")).unwrap_or(SNAPDIR)
    }

    /// Returns true if a change of names must be saved when its call returns.
    pub(super) fn syncs_names(&self) -> bool {
        self.has("dirsync") || self.has("sync")
    }

    /// Returns true if renames and removals in existing directories must be synchronous.
    pub(super) fn is_restricted(&self) -> bool {
        self.has_subtree || self.maps_ids || self.squashes_root
    }

    pub(super) fn policy(&self) -> ClientPolicy {
        ClientPolicy {
            admin: false,
            read_only: false,
            subtree: if self.has_subtree { HOME.into() } else { Vec::new() },
            id_map: Vec::from_iter(self.maps_ids.then_some(MAPPED)),
            root_squash: self.squashes_root,
        }
    }
}
