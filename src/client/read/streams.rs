//! Prefetches for sequential readers, without filling the link's queue.
//!
//! A request cannot be taken back, and the first read after a seek waits behind all earlier ones.
//! So only a tenth of a second's data is in flight, and the streams take turns. The rest of a
//! stream's [window](crate::prefetch::readahead) is merely a range in its handle, which
//! reserves nothing in the cache. A seek or a close therefore cancels it, and a read that gets
//! there first fetches its blocks itself.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;

use super::blocks::{Blocks, ReservedRun, Unit};
use super::core::runs;
use crate::content::layers::{Layers, Segment};
use crate::file::File;
use crate::mutex::{Mutex, rank};
use crate::net::flow::Flow;
use crate::prefetch::readahead::{PIECE_MAX, ReadAhead};
use crate::session::Session;
use okapifs_runtime::task;

const DRAIN_TIME: Duration = Duration::from_millis(100);
/// The shortest part of a file that is requested together. One piece is always allowed.
const PIECE_MIN: u64 = 512 << 10;

/// The read-ahead state of one handle.
pub(super) type Stream = Mutex<ReadAhead>;

pub(super) struct Streams {
    session: Arc<Session>,
    blocks: Arc<Blocks>,
    queue: Mutex<Queue, { rank::STREAMS }>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<(Weak<Stream>, Weak<File>)>,
    flow: Flow,
}

impl Streams {
    pub(super) fn new(session: Arc<Session>, blocks: Arc<Blocks>) -> Arc<Self> {
        Arc::new(Self { session, blocks, queue: Mutex::default() })
    }

    /// Records the start of a read in a file of this size.
    pub(super) fn on_read(
        self: &Arc<Self>,
        stream: &Arc<Stream>,
        file: &Arc<File>,
        range: &Range<u64>,
        size: u64,
    ) {
        let capacity = self.blocks.capacity();
        let mut ahead = stream.lock();
        ahead.on_read(range, size, capacity);
        if !ahead.wants_more() {
            return;
        }
        drop(ahead);
        let (mut queue, stream) = (self.queue.lock(), Arc::downgrade(stream));
        if !queue.waiting.iter().any(|(other, _)| other.ptr_eq(&stream)) {
            queue.waiting.push_back((stream, Arc::downgrade(file)));
            self.start_pieces(&mut queue);
        }
    }

    fn start_pieces(self: &Arc<Self>, queue: &mut Queue) {
        let now = self.session.monotonic();
        queue.flow.expire(now);
        let limit = queue.flow.window(DRAIN_TIME).max(PIECE_MIN);
        let piece_bytes = 1 << (limit / 4).clamp(PIECE_MIN, PIECE_MAX).ilog2();
        while queue.flow.in_flight() < limit
            && let Some(next) = queue.waiting.pop_front()
        {
            let Some((stream, file)) = next.0.upgrade().zip(next.1.upgrade()) else { continue };
            let Some(piece) = stream.lock().take(piece_bytes) else { continue };
            // Only a read extends the extent map, and that read queues the stream again.
            match file.state().map.first_unknown(&piece) {
                Some(unknown) => stream.lock().put_back(unknown),
                None => queue.waiting.push_back(next),
            }
            let horizon = stream.lock().wanted().clamp(piece.end, piece.end + 4 * limit);
            let reserved = self.reserve(&file, &piece, horizon);
            if reserved.is_empty() {
                continue;
            }
            let transfer = queue.flow.begin(reserved.iter().map(ReservedRun::bytes).sum(), now);
            let fetches = join_all(reserved.into_iter().map(|run| self.blocks.prefetch(run)));
            let streams = Arc::clone(self);
            task::spawn(async move {
                let has_failed = fetches.await.iter().any(|done| !matches!(done, Ok(Ok(()))));
                let mut queue = streams.queue.lock();
                queue.flow.end(transfer, has_failed, streams.session.monotonic());
                streams.start_pieces(&mut queue);
            });
        }
    }

    /// Reserves the missing blocks of a piece. Each fragment of a scattered file costs a seek, so
    /// it brings along the fragments before `horizon` that follow it in its stripe.
    fn reserve(&self, file: &File, piece: &Range<u64>, horizon: u64) -> Vec<ReservedRun> {
        let mut needed = known_runs(file, piece);
        if needed.len() > 1 {
            let missing = needed.iter().filter(|run| self.blocks.lacks(run));
            let adjacent = runs::adjacent(missing, known_runs(file, &(piece.end..horizon)));
            needed.extend(adjacent);
        }
        self.blocks.reserve(&needed, Unit::Block)
    }
}

/// Returns the runs of a range, as far as the file's extent map is known.
fn known_runs(file: &File, range: &Range<u64>) -> Vec<Segment> {
    let state = file.state();
    let mut layers = Layers::new(range.start..state.map.first_unknown(range).unwrap_or(range.end));
    state.map.lay(&mut layers);
    runs::join(layers.finish())
}
