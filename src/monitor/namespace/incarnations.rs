//! Detects that the monitors were restored from an old copy, and prevents ids from being reused.
//!
//! Monitors that lost their disks may be restored from a copy that the cluster had already moved
//! past. The servers then have stripes, and the mounts have cached inodes, that the restored state
//! does not know about. It would assign their ids again, to different contents. The state cannot
//! detect this by itself. However, each server reports the ids that it has [witnessed](Witnessed)
//! when it registers, and an id that this state cannot have produced must come from a later one.
//!
//! A leader that can compare the two states stops (`service/leader/rollback.rs`). Otherwise that
//! same command begins a new **incarnation**. Every counter jumps to the incarnation's first
//! number, which is beyond any id ever assigned. All sessions end, because they may have
//! leased ids before the problem was detected. Their clients open new sessions and discard their
//! caches. A process that has seen an id from an earlier incarnation can tell from a new id that
//! the history may have forked. Servers then delete nothing, and backups start again.

use super::command::Action;
use super::inodes::At;
use super::keys::{self, IdKind};
use super::records::{Counter, Session};
use super::servers;
use super::txn::{Txn, exists, get, take};
use crate::store::{Read, StoreError};
use okapifs_protocol::types::{Incarnation, OpSeq};
use okapifs_protocol::wire::servers::Witnessed;

/// Returns the `OpSeq` of the action that follows `op`.
pub(super) fn next_op(read: &dyn Read, op: OpSeq, action: &Action) -> Result<OpSeq, StoreError> {
    let incarnation = match action {
        Action::Bootstrap { incarnation, .. } if !exists(read, &keys::cluster())? => *incarnation,
        Action::RegisterServer { name, register, .. }
        | Action::RegisterFastServer { name, register, .. }
            if is_forgotten(read, op, name, &register.witnessed)? =>
        {
            let Witnessed { state, stripe, .. } = register.witnessed;
            let latest = op.max(state).max(OpSeq(stripe.0)).incarnation();
            Incarnation(latest.0 + 1)
        }
        _ => return Ok(op.next()),
    };
    // If no incarnation is left, a server that claims to come from the last one is refused.
    Ok(op.next().max(OpSeq(incarnation.first_number().unwrap_or(0))))
}

/// Returns true if a server has witnessed something that this state does not know about.
pub(crate) fn has_forgotten(
    read: &dyn Read,
    name: &str,
    witnessed: &Witnessed,
) -> Result<bool, StoreError> {
    is_forgotten(read, super::query::op_seq(read)?, name, witnessed)
}

/// Returns true if a server has witnessed something that the state at `op` does not know about.
fn is_forgotten(
    read: &dyn Read,
    op: OpSeq,
    name: &str,
    witnessed: &Witnessed,
) -> Result<bool, StoreError> {
    let next_stripe = get(read, &keys::next_id(IdKind::Stripes))?;
    let is_given_out = next_stripe.is_none_or(|next| witnessed.stripe.0 < next.value);
    let known = servers::find(read, name)?.map(|(id, server)| (id, server.epoch));
    // A fork before this incarnation was already detected when the incarnation began.
    let is_of_now = witnessed.state.incarnation() == op.incarnation();
    let is_ahead = match (witnessed.member, known) {
        (Some((id, epoch)), Some((known, latest))) => is_of_now && id == known && epoch > latest,
        _ => false,
    };
    Ok(witnessed.state > op || !is_given_out || is_ahead)
}

/// Begins a new incarnation with the action `at`, whose `OpSeq` already belongs to it.
pub(super) fn begin(txn: &mut Txn<'_>, at: At) -> Result<(), StoreError> {
    let value = at.op.incarnation().first_number().unwrap_or(at.op.0);
    for kind in [IdKind::Inodes, IdKind::Stripes] {
        txn.put(&keys::next_id(kind), &Counter { value });
    }
    for (id, mut session) in take(txn, &keys::all::<Session>(), usize::MAX)? {
        session.closing.get_or_insert_default();
        txn.put(&keys::session(id), &session);
    }
    Ok(())
}
