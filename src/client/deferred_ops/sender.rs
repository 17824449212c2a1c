//! Sends deferred operations to the monitors, and returns directory delegations.
//!
//! The same task runs the [replay](crate::reconnect), so no deferred operation is sent
//! during a replay.

use std::sync::Arc;

use super::delegations::{IDLE, Unsaved};
use crate::files::Files;
use crate::journal::mutations::OpsInDoubt;
use crate::journal::requests;
use crate::reconnect::Reconnector;
use crate::session::change_error::ChangeError;
use crate::session::contact::Contact;
use crate::session::{Coupling, Session};
use okapifs_protocol::types::{Ino, SessionId};
use okapifs_protocol::wire::deferred_ops::DeferredOp;
use okapifs_protocol::wire::mutations::Op;
use okapifs_runtime::sometimes;
use okapifs_runtime::task;

/// Deferred operations that must be replayed one by one.
#[derive(Default)]
struct Refused {
    /// The first operations, in the form in which they were sent.
    batch: Vec<Unsaved>,
    are_in_doubt: bool,
}

/// Sends deferred operations in order, one request at a time. Never returns.
pub(crate) async fn run(reconnector: Arc<Reconnector>) {
    let session = &reconnector.session;
    loop {
        let is_replaying = tokio::select! {
            biased;
            _ = session.when(Contact::is_replaying) => true,
            () = session.deferred.due() => false,
        };
        let inheritance = reconnector.inheritance.lock().take();
        if let Some(inheritance) = inheritance {
            let (inherited, kept_grants) = reconnector.load(inheritance).await;
            let refused = send_inherited(&reconnector).await.err();
            session.take_over(&inherited, kept_grants).await;
            replay(&reconnector, refused.unwrap_or_default()).await;
            reconnector.restarted();
        } else if is_replaying {
            replay(&reconnector, Refused::default()).await;
        } else if let Err(refused) = send_batch(&reconnector).await {
            replay(&reconnector, refused).await;
        }
    }
}

/// Sends the operations of an earlier process, under that process's delegations.
async fn send_inherited(reconnector: &Reconnector) -> Result<(), Refused> {
    // The journal does not say which operations depend on a lost change.
    if reconnector.session.journal.get::<OpsInDoubt>(()).is_some() || reconnector.has_lost() {
        return Err(Refused { batch: Vec::new(), are_in_doubt: true });
    }
    while reconnector.session.deferred.lock().unsaved() > 0 {
        send_batch(reconnector).await?;
    }
    Ok(())
}

async fn send_batch(Reconnector { session, files, .. }: &Reconnector) -> Result<(), Refused> {
    let mut batch = session.deferred.lock().batch();
    for Unsaved { step: op, .. } in &mut batch {
        release_if_closed(files, op);
        files.pin_if_used(op);
    }
    sometimes!("deferred operations are sent");
    let (holder, losses) = (batch[0].session, session.losses().count());
    let rider = session.deferred.take_rider(session.deferred.oldest(batch.len()));
    let rider = rider.filter(|rider| rider.is_current(holder, losses));
    let mut ops = vec![Op::Steps(batch.iter().map(|unsaved| unsaved.step.clone()).collect())];
    ops.extend(rider.iter().flat_map(|rider| rider.ops.clone()));
    let (coupling, request) = match &rider {
        Some(rider) => (Coupling::Chain, rider.request),
        None => (Coupling::Independent, None),
    };
    let asking = session.leases.ask_to_change(&ops);
    let sent = session.send(holder, ops, coupling, asking);
    let (_, mut replies) = requests::on_behalf_of(request, sent).await;
    if let Some(rider) = rider {
        rider.answer(&mut replies);
    }
    if let [Err(errno)] = replies[..] {
        return Err(Refused { batch, are_in_doubt: errno == ChangeError::IN_DOUBT });
    }
    session.deferred.settle(batch.len());
    Ok(())
}

async fn replay(reconnector: &Reconnector, Refused { mut batch, are_in_doubt }: Refused) {
    let session @ Session { deferred: queue, journal, .. } = &*reconnector.session;
    let last = {
        let mut ops = queue.lock();
        batch.extend(ops.stop().into_iter().skip(batch.len()));
        ops.last()
    };
    if let Some(first) = batch.first() {
        log::warn!("{} metadata operations were refused, and are replayed one by one", batch.len());
        // The next process would send the operations of a live session as a batch again.
        if are_in_doubt || first.session == session.id() {
            journal.put((), &OpsInDoubt);
        }
    }
    let replayed_in = reconnector.replay(&batch, are_in_doubt).await;
    journal.settle_ops(last);
    queue.settle(batch.len());
    reconnector.finish(replayed_in).await;
}

/// Creates a file without a grant or a pin if it is already closed and is empty.
fn release_if_closed(files: &Files, op: &mut DeferredOp) {
    let DeferredOp::Make { create, .. } = op else { return };
    let Some(file) = files.find(create.ino) else { return };
    let mut state = file.change();
    if !state.is_used() && state.may_release() && !state.grant.has_dirty_attrs() {
        state.grant.revoked();
        create.open = false;
    }
}

/// Returns the delegations of idle directories, and idle reserved inodes. Never returns.
pub(crate) async fn release_idle(session: Arc<Session>) {
    loop {
        tokio::time::sleep(IDLE / 2).await;
        let idle = session.deferred.lock().take_idle(session.monotonic());
        release(&session, idle);
        if session.deferred.reserved.try_lock().is_ok_and(|it| !it.left.is_empty()) {
            drop(session.return_inodes(IDLE));
        }
    }
}

/// Releases each requested directory whose delegation was refused or has already been recalled.
pub(super) fn release_refused(session: &Arc<Session>, asker: SessionId, mut asked: Vec<Ino>) {
    let mut ops = session.deferred.lock();
    asked.retain(|dir| !ops.is_delegated(*dir, asker) && ops.recall(*dir));
    release(session, asked);
}

/// Returns the delegations of these directories, after their deferred operations are saved.
pub(crate) fn release(session: &Arc<Session>, directories: Vec<Ino>) {
    if directories.is_empty() {
        return;
    }
    let (holder, session) = (session.id(), Arc::clone(session));
    let ops = directories.into_iter().map(|ino| Op::Release { ino }).collect();
    task::spawn(async move {
        let replies = session.mutate_all(holder, ops).await;
        for errno in replies.into_iter().filter_map(Result::err) {
            log::debug!("a directory was given back together with its session: {errno}");
        }
    });
}
