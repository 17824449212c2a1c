//! The rules of the levels that this program opens, but no longer runs at.
//!
//! A running cluster is upgraded only from the previous release. An older one is stopped first, and
//! this program opens its data. Stored formats have only ever gained variants, so none needs
//! converting. But the levels differ in what a command *does*, and a stopped monitor's log can hold
//! commands that it has not applied. Another monitor may have applied them already, so new rules
//! would make the two differ for good.
//!
//! The monitors therefore open an old cluster in three steps:
//!
//! 1. Each makes sure that no older program still runs (`service::group::migration`).
//! 2. They elect a leader, and finish the old log under the [`Rule`]s of its level.
//! 3. Before it serves anything, the leader commits `Action::Migrate`. That raises the level without
//!    asking the members, and restarts the metadata backups.
//!
//! Only this folder names a level below [`Levels::OURS`](okapifs_protocol::types::Levels::OURS). When a release
//! drops a level, the state machine's checks for the next level move here.

/// A behaviour of the state machine that began at some level. Every running cluster follows all.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Rule {
    /// An evicted session keeps its inode numbers, so that it can replay the files that it created.
    KeptInodeNumbers,
    /// An operation that finds a held file in place of a directory waits for the grant.
    HeldNonDirectories,
    /// A new server gets the class of lent servers if its name says so.
    LentClass,

    /// A replay fails if its effect is already present.
    StrictRedo,
    /// A grant that its holder acquires again keeps its `birth`.
    LastingGrants,
    /// The monitors record the permissions that guard old versions.
    Gates,
    /// The state counts the bytes that snapshots hold.
    Holdings,
    /// Named, automatic and temporary snapshots never stand in for each other.
    SeparateSnapshots,
    /// A removed file is taken apart, so that each snapshot holds only the extents that it shows.
    Unshelving,
    /// The servers' metadata backups hold everything that a recovery needs.
    WholeBackups,

    /// The state records which members and tokens each machine has.
    Machines,
    /// A lost master key can be replaced once no file depends on it.
    NewMasterKey,
    /// A truncation or hole punch that its session leaves unfinished fails, and is not repeated.
    PartialCuts,
    /// A move replaces a deletion order that has been withheld since a recovery.
    WithheldOrders,
    /// Delegations also cover ACLs, file quotas and the last name of a file that had two.
    WideDelegations,

    /// A server can be draining and in maintenance at the same time.
    LastingDrains,
    /// A restricted mount keeps its subtree when that directory is renamed.
    Subtrees,
    /// The monitors remember ended locks.
    Courtesy,
}

impl Rule {
    /// Returns the lowest level at which the rule holds.
    pub(crate) fn since(self) -> u32 {
        match self {
            Self::KeptInodeNumbers | Self::HeldNonDirectories | Self::LentClass => 3,
            Self::StrictRedo
            | Self::LastingGrants
            | Self::Gates
            | Self::Holdings
            | Self::SeparateSnapshots
            | Self::Unshelving
            | Self::WholeBackups => 4,
            Self::Machines
            | Self::NewMasterKey
            | Self::PartialCuts
            | Self::WithheldOrders
            | Self::WideDelegations => 5,
            Self::LastingDrains | Self::Subtrees | Self::Courtesy => 6,
        }
    }
}

/// The level of a state that does not name one. The command that founds a cluster begins there too.
pub(crate) const FIRST_LEVEL: u32 = 1;
