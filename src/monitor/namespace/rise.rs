//! The commands that raise the cluster's [level](super::level).

use super::command::Outcome;
use super::level::{level, programs};
use super::records::Counter;
use super::txn::Txn;
use super::{keys, subtrees};
use crate::migrations::Rule;
use crate::store::StoreError;
use okapifs_protocol::types::OpSeq;

/// Raises the level, if all members support it. The level never falls.
pub(super) fn raise(txn: &mut Txn<'_>, op: OpSeq, to: u32) -> Result<Outcome, StoreError> {
    let programs = programs(txn)?;
    if let Some((name, program)) = programs.iter().find(|(_, program)| program.level < to) {
        let why = format!("{name} goes up to level {}, not to level {to}", program.level);
        return Ok(Outcome::Refused(why));
    }
    set(txn, op, to).map(|()| Outcome::Done)
}

/// Raises the level whatever the members support, and starts the records that begin on the way.
pub(super) fn set(txn: &mut Txn<'_>, op: OpSeq, to: u32) -> Result<(), StoreError> {
    let before = level(txn)?;
    let begins = |rule: Rule| (before + 1..=to).contains(&rule.since());
    if begins(Rule::Holdings) {
        txn.put(&keys::holdings_since(), &Counter { value: op.0 });
    }
    txn.put(&keys::feature_level(), &Counter { value: before.max(to).into() });
    if begins(Rule::Subtrees) {
        subtrees::resolve_again(txn, |_| true)?;
    }
    Ok(())
}
