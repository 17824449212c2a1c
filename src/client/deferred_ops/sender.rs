//! Sends deferred operations to the monitors, and returns directory delegations.
//!
//! The same task runs the [replay](crate::client::recovery), so no deferred operation is sent during a
//! replay.

use std::sync::Arc;

use super::delegations::{IDLE, Unsaved};
use crate::client::core::contact::Contact;
use crate::client::files::Files;
use crate::client::recovery::Recovery;
use crate::client::session::Session;
use crate::client::vital;
use crate::env::sometimes;
use crate::types::{Errno, Ino};
use crate::wire::deferred_ops::DeferredOp;
use crate::wire::mutations::Op;

/// Sends deferred operations in order, one request at a time. Never returns.
pub(crate) async fn run(recovery: Arc<Recovery>) {
    let Recovery { session, files, .. } = &*recovery;
    let queue = &session.deferred;
    loop {
        let mut batch = tokio::select! {
            biased;
            _ = session.when(Contact::is_replaying) => Vec::new(),
            () = queue.due() => queue.lock().batch(),
        };
        let mut are_in_doubt = false;
        if let Some(made_in) = batch.first().map(|unsaved| unsaved.session) {
            for Unsaved { step: op, .. } in &mut batch {
                release_if_closed(files, op);
                files.pin_if_used(op);
            }
            sometimes!("deferred operations are sent");
            let op = Op::Steps(batch.iter().map(|unsaved| unsaved.step.clone()).collect());
            let (_, replies) =
                session.send(made_in, vec![op], None, Some(session.leases.ask())).await;
            let [Err(errno)] = replies[..] else {
                queue.settle(batch.len());
                continue;
            };
            are_in_doubt = errno == Errno::Io;
        }
        batch.extend(queue.lock().stop().into_iter().skip(batch.len()));
        if !batch.is_empty() {
            log::warn!(
                "{} metadata operations were refused, and are replayed one by one",
                batch.len()
            );
        }
        let replayed_in = recovery.replay(&batch, are_in_doubt).await;
        queue.settle(batch.len());
        recovery.finish(replayed_in).await;
    }
}

/// Creates a file without a grant or a pin if it is already closed and is empty.
fn release_if_closed(files: &Files, op: &mut DeferredOp) {
    let DeferredOp::Make { create, .. } = op else { return };
    let Some(file) = files.find(create.ino) else { return };
    let mut state = file.state.lock();
    if !state.is_used() && state.may_release() && !state.grant.has_dirty_attrs() {
        state.grant.revoked();
        create.open = false;
    }
}

/// Returns the delegations of idle directories. Never returns.
pub(crate) async fn release_idle(session: Arc<Session>) {
    loop {
        tokio::time::sleep(IDLE / 2).await;
        let idle = session.deferred.lock().take_idle(session.monotonic());
        release(&session, idle);
    }
}

/// Returns the delegations of these directories, after their deferred operations are saved.
pub(crate) fn release(session: &Arc<Session>, directories: Vec<Ino>) {
    if directories.is_empty() {
        return;
    }
    let (holder, session) = (session.id(), Arc::clone(session));
    let ops = directories.into_iter().map(|ino| Op::Release { ino }).collect();
    vital::spawn(async move {
        let replies = session.mutate_all(holder, ops).await;
        for errno in replies.into_iter().filter_map(Result::err) {
            log::debug!("a directory was given back together with its session: {errno}");
        }
    });
}
