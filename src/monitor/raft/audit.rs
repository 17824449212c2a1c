//! Lets the simulator check from outside that committed entries are durable.

use std::collections::BTreeSet;

pub use super::log::find_entry;
use super::state;
use crate::store::{Read, StoreError};

/// Returns the sets of voters of which a majority must have a state's last applied entry.
pub fn required_voters(read: &dyn Read) -> Result<Vec<BTreeSet<u64>>, StoreError> {
    let (applied, members) = state::applied_state(read)?;
    let mut sets = members.get_joint_config().clone();
    // Once a joint membership is committed, the new voters may commit later entries alone.
    if *members.log_id() != applied && sets.len() > 1 {
        sets.remove(0);
    }
    Ok(sets)
}
