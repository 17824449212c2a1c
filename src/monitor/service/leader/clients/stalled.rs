//! Asks the mounts to save their writes for a temporary snapshot, and gives up on those that
//! cannot.
//!
//! A backup is most urgent when servers are missing or full, which is also when writes wait. Unlike
//! a [`recall`](super::recall), this request never makes a session count as stuck. So a *stalled*
//! mount keeps its session, its grants and its data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::future::try_join_all;

use crate::namespace::{grants, query};
use crate::service::leader::Leadership;
use crate::service::leader::state::sessions::NOTICE_INTERVAL;
use okapifs_protocol::types::{FileKind, Ino, OpSeq, SessionId, VolumeId};
use okapifs_protocol::wire::encode;
use okapifs_protocol::wire::metadata::{Notice, Refusal};

/// A mount is stalled once it has committed nothing to a volume for this long. A dead mount is
/// evicted sooner, and the command's request times out later.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
const INODES_PER_NOTICE: usize = 1024;

/// A session, and one volume in which it has grants.
type Writer = (SessionId, VolumeId);

#[derive(Default)]
struct Held {
    directories: Vec<(Ino, OpSeq)>,
    files: Vec<(Ino, OpSeq)>,
}

impl Leadership {
    /// Recalls the current grants in these volumes. Returns the sessions that are stalled.
    pub(crate) async fn recall_unless_stalled(
        &self,
        volumes: &[VolumeId],
    ) -> Result<BTreeSet<SessionId>, Refusal> {
        let mut writers = self.writers(|_| true)?;
        writers.retain(|(_, volume), _| volumes.contains(volume));
        // Each writer goes at its own pace, so that a stalled one uses up no time of the others.
        let saves = writers.into_iter().map(|(writer, held)| self.recall_writer(writer, held));
        Ok(try_join_all(saves).await?.into_iter().flatten().collect())
    }

    /// Returns the writer's session if it is stalled.
    async fn recall_writer(
        &self,
        writer @ (session, _): Writer,
        Held { directories, mut files }: Held,
    ) -> Result<Option<SessionId>, Refusal> {
        let asked = self.clock.monotonic();
        if !directories.is_empty() {
            if !self.gets_back(writer, &directories, asked).await? {
                return Ok(Some(session));
            }
            // The directories may have revealed new files.
            files = self.writers(|it| it == session)?.remove(&writer).unwrap_or_default().files;
        }
        Ok((!self.gets_back(writer, &files, asked).await?).then_some(session))
    }

    /// Asks for these grants until they are released. Returns false if the writer stalls first.
    async fn gets_back(
        &self,
        (session, volume): Writer,
        wanted: &[(Ino, OpSeq)],
        asked: Duration,
    ) -> Result<bool, Refusal> {
        let mut next_notice = asked;
        self.wait_past(|in_the_way| {
            let held = grants::still_held(&*self.store, wanted)?;
            *in_the_way = held.first().copied();
            if held.is_empty() {
                return Ok(Some(true));
            }
            let (now, state) = (self.clock.monotonic(), self.state.lock());
            if let Some(caller) = state.callers.get(&session).filter(|_| now >= next_notice) {
                for inos in held.chunks(INODES_PER_NOTICE) {
                    caller.notify(encode(&Notice::Recall(inos.to_vec())));
                }
                next_notice = now + NOTICE_INTERVAL;
            }
            let committed = state.sessions.last_commit(session, volume).unwrap_or_default();
            Ok((now >= asked.max(committed) + STALL_TIMEOUT).then_some(false))
        })
        .await
    }

    /// Returns the grants of the sessions that `is_meant` accepts.
    fn writers(
        &self,
        is_meant: impl Fn(SessionId) -> bool,
    ) -> Result<BTreeMap<Writer, Held>, Refusal> {
        let (store, mut writers) = (self.store.snapshot(), BTreeMap::<Writer, Held>::new());
        for grant @ (ino, _) in grants::grants_where(&*store, |holder, _| Ok(is_meant(holder)))? {
            let writer = grants::holder(&*store, ino)?.zip(query::volume_of(&*store, ino)?);
            let Some(writer) = writer else { continue };
            let held = writers.entry(writer).or_default();
            match query::kind_of(&*store, ino)? {
                Some(FileKind::Directory) => held.directories.push(grant),
                _ => held.files.push(grant),
            }
        }
        Ok(writers)
    }
}
