//! Lets a program's change travel in a request that another task is about to send.
//!
//! A rename waits for its file's commit, and a clone waits for the deferred operations. Instead of
//! waiting for that reply and then sending a request of its own, the call leaves a [`Rider`] for
//! the sending task, which appends it to a [chain](okapifs_protocol::wire::metadata::Request::Chain). If the
//! rider is dropped or not tried, the call sends its change as usual.

use tokio::sync::oneshot;

use super::journal::requests;
use crate::session::change_error::ChangeError;
use okapifs_protocol::types::{Errno, SessionId};
use okapifs_protocol::wire::mutations::{Op, Reply};

pub(crate) type Replies = Vec<Result<Reply, ChangeError>>;

#[derive(Debug)]
pub(crate) struct Rider {
    pub(crate) ops: Vec<Op>,
    /// The kernel request that gets the receipts.
    pub(crate) request: Option<u64>,
    session: SessionId,
    /// The number of changes that the mount had lost when the call was made.
    losses: u64,
    replies: oneshot::Sender<Replies>,
}

/// The calling side of a [`Rider`].
pub(crate) struct PendingReplies(oneshot::Receiver<Replies>);

impl Rider {
    pub(crate) fn new(ops: Vec<Op>, session: SessionId, losses: u64) -> (Self, PendingReplies) {
        let (replies, receiver) = oneshot::channel();
        (
            Self { ops, request: requests::current(), session, losses, replies },
            PendingReplies(receiver),
        )
    }

    /// Returns true if the change may still be sent in this session. After a loss it may not,
    /// because it could depend on the lost change.
    pub(crate) fn is_current(&self, session: SessionId, losses: u64) -> bool {
        (self.session, self.losses) == (session, losses) && !self.replies.is_closed()
    }

    /// Takes its own replies from the end of the chain's, and passes them to the call.
    pub(crate) fn answer(self, replies: &mut Replies) {
        let own = replies.split_off(replies.len() - self.ops.len());
        // The call may have been cancelled since the request was sent.
        self.replies.send(own).ok();
    }
}

impl PendingReplies {
    /// Waits until the rider is answered or dropped. Returns `None` if nothing was tried.
    pub(crate) async fn replies(self) -> Option<Replies> {
        self.0.await.ok().filter(|replies| replies.first() != Some(&Err(Errno::NotTried.into())))
    }
}
