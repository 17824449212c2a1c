//! The per-volume task that decides which data to freeze, place and commit next. See
//! [`flusher`](super::flusher).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join;
use tokio::sync::Notify;
use tokio::sync::mpsc::{self, UnboundedReceiver};

use super::commit::{self, Ready, Refused};
use super::core::commit_queue::{CommitQueue, FreezeSeq};
use super::flusher::{Flusher, Lane};
use super::freeze::{Frozen, StripeBuilder, Which};
use okapifs_runtime::sometimes;
use okapifs_runtime::task;

/// Dirty data is frozen when it is this old.
const DIRTY_AGE_MAX: Duration = Duration::from_millis(800);
/// The most background stripes to place concurrently. The stripes of flushed files do not count, or
/// programs that keep calling fsync would keep all other data from being saved.
const CONCURRENT_STRIPES: usize = 4;
/// A flushed file waits while this many stripes of any kind are being placed.
const CONCURRENT_STRIPES_URGENT: usize = 8;
/// The same for a file with little unsaved data. The other two kinds cannot fill these places.
const CONCURRENT_STRIPES_EXPRESS: usize = CONCURRENT_STRIPES + CONCURRENT_STRIPES_URGENT + 4;

enum Event {
    /// A stripe needs the link no longer. It may still wait for servers to derive its parity.
    Sent(Which),
    Placed(Arc<Frozen>, Option<Ready>),
    Answered(Vec<Refused>),
}

struct Pipeline {
    flusher: Arc<Flusher>,
    lane: Arc<Lane>,
    queue: CommitQueue<Ready>,
    placing: usize,
    /// How many of those stripes are not of [flushed files](Which::is_flush).
    placing_background: usize,
    next_seq: FreezeSeq,
    /// Whether a full stripe was frozen since overdue data last had its turn.
    owes_turn: bool,
    events: mpsc::UnboundedSender<Event>,
}

/// Runs forever, and starts a task for each of the flusher's lanes.
pub(crate) async fn run_all(flusher: Arc<Flusher>, mut begun: UnboundedReceiver<Arc<Lane>>) {
    while let Some(lane) = begun.recv().await {
        task::spawn(run(Arc::clone(&flusher), lane));
    }
}

async fn run(flusher: Arc<Flusher>, lane: Arc<Lane>) {
    let (events, mut happened) = mpsc::unbounded_channel();
    let queue = CommitQueue::default();
    let mut pipeline = Pipeline {
        flusher,
        lane,
        queue,
        placing: 0,
        placing_background: 0,
        next_seq: 1,
        owes_turn: false,
        events,
    };
    loop {
        pipeline.freeze();
        pipeline.commit();
        let pause = pipeline.pause();
        tokio::select! {
            Some(event) = happened.recv() => pipeline.on(event),
            () = pipeline.lane.kick.notified() => {}
            () = tokio::time::sleep(pause) => {}
        }
    }
}

impl Pipeline {
    fn freeze(&mut self) {
        while let Some(which) = self.what_to_freeze() {
            let Some(frozen) = self.freeze_one(which) else {
                continue;
            };
            if frozen.urgent {
                self.queue.hurry(frozen.seq);
            }
            self.place(Arc::new(frozen));
        }
    }

    fn what_to_freeze(&mut self) -> Option<Which> {
        let oldest = self.lane.oldest();
        let lane = &self.lane;
        let mut lists = lane.lists.lock();
        if std::mem::take(&mut lists.commit_now) {
            self.queue.hurry(self.next_seq - 1);
        }
        if !lists.express.is_empty() && self.placing < CONCURRENT_STRIPES_EXPRESS {
            return Some(Which::Express);
        }
        if !lists.urgent.is_empty() && self.placing < CONCURRENT_STRIPES_URGENT {
            return Some(Which::Urgent);
        }
        if self.placing_background >= CONCURRENT_STRIPES {
            return None;
        }
        // Overdue data takes turns with full stripes, of which a large copy always has another.
        let now = self.flusher.session.monotonic();
        let is_overdue =
            oldest.is_some_and(|it| it + DIRTY_AGE_MAX <= now || Some(it) <= lists.all);
        let yields = is_overdue && std::mem::take(&mut self.owes_turn);
        if !lists.full.is_empty() && !yields {
            self.owes_turn = true;
            return Some(Which::Full);
        }
        let oldest = oldest?;
        match lists.all {
            Some(moment) if oldest <= moment => return Some(Which::Older(moment)),
            _ => lists.all = None,
        }
        drop(lists);
        if lane.backlog.lock().has_finished_stripe() {
            return Some(Which::Finished);
        }
        if self.flusher.is_under_pressure(lane) {
            return Some(Which::All);
        }
        // When the oldest data is due, newer data is frozen with it. If each file waited for its
        // own deadline, every small file would become a separate stripe.
        is_overdue.then_some(Which::Older(now))
    }

    fn freeze_one(&mut self, which: Which) -> Option<Frozen> {
        let (flusher, lane) = (&self.flusher, &self.lane);
        // Visit only as many files as are listed now, because programs keep writing.
        let mut left = match which {
            Which::Full | Which::Urgent | Which::Express => usize::MAX,
            Which::Finished | Which::Older(_) | Which::All => lane.lists.lock().dirty.len(),
        };
        let mut stripe = StripeBuilder::new(self.next_seq, which, lane.volume);
        if !which.is_flush() {
            stripe.stop_at(lane.backlog.lock().stripe_bytes());
        }
        let mut passed = Vec::new();
        while !stripe.is_done() && left > 0 {
            left -= 1;
            let Some(file) = lane.next(which) else {
                break;
            };
            let mut state = file.change();
            flusher.discard_if_gone(&file, &mut state);
            let before = state.buffer.weight();
            stripe.add(&file, &mut state);
            let now = state.buffer.weight();
            lane.taken(before, now);
            if which == Which::Finished && now.bytes > 0 {
                // Relist the file later. Its growing run may make it the oldest again, and it would
                // then hide all files behind it.
                passed.push(Arc::clone(&file));
            } else {
                lane.list_again(&file, &mut state, which);
            }
        }
        for file in passed {
            lane.list_again(&file, &mut file.change(), which);
        }
        // Data that is old, or that a caller is waiting for, must not wait for a batch.
        let urgent = which.is_flush() || matches!(which, Which::Older(_));
        let frozen = stripe.finish(urgent);
        self.next_seq += u64::from(frozen.is_some());
        frozen
    }

    fn place(&mut self, frozen: Arc<Frozen>) {
        self.placing += 1;
        self.placing_background += usize::from(!frozen.which.is_flush());
        self.queue.insert(frozen.outline());
        let (flusher, events) = (Arc::clone(&self.flusher), self.events.clone());
        let lane = Arc::clone(&self.lane);
        let counted = lane.backlog.lock().place(frozen.bytes, flusher.session.monotonic());
        task::spawn(async move {
            let (pieces, sent) = (frozen.pieces(), Notify::new());
            let may_derive = (counted.fills_link && !frozen.urgent).then_some(&sent);
            let placing = flusher.placer.place(
                frozen.volume,
                frozen.tier,
                &frozen.payload,
                &pieces,
                may_derive,
            );
            let mut placing = pin!(join(placing, frozen.md5s()));
            let done = tokio::select! {
                done = &mut placing => Some(done),
                () = sent.notified() => None,
            };
            let has_stalled = done
                .as_ref()
                .is_some_and(|(placed, _)| placed.as_ref().map_or(true, |it| it.has_stalled));
            lane.backlog.lock().placed(counted, has_stalled, flusher.session.monotonic());
            lane.drained.notify_waiters();
            // The pipeline ends only with the process.
            events.send(Event::Sent(frozen.which)).ok();
            let (placed, md5s) = match done {
                Some(done) => done,
                None => placing.await,
            };
            if let Err(errno) = placed {
                flusher.lose(&frozen, errno).await;
            }
            let (frozen_too, pieces) = (Arc::clone(&frozen), pieces.clone());
            let ready =
                placed.ok().map(|placed| Ready { frozen: frozen_too, placed, pieces, md5s });
            events.send(Event::Placed(Arc::clone(&frozen), ready)).ok();
        });
    }

    fn commit(&mut self) {
        let now = self.flusher.session.monotonic();
        let batch = self.queue.next_batch(now);
        let Some(last) = batch.last() else { return };
        if self.queue.has_earlier(last.frozen.seq) {
            sometimes!("a commit overtakes an earlier stripe");
        }
        let (flusher, events) = (Arc::clone(&self.flusher), self.events.clone());
        task::spawn(async move {
            let refused = commit::send(&flusher.session, &flusher, batch).await;
            // The pipeline ends only with the process.
            events.send(Event::Answered(refused)).ok();
        });
    }

    fn on(&mut self, event: Event) {
        let now = self.flusher.session.monotonic();
        match event {
            Event::Sent(which) => {
                self.placing -= 1;
                self.placing_background -= usize::from(!which.is_flush());
            }
            Event::Placed(frozen, Some(ready)) => {
                self.queue.ready(frozen.seq, now, ready);
            }
            Event::Placed(frozen, None) => {
                self.queue.drop_entry(frozen.seq);
                self.flusher.frozen_done(&frozen);
            }
            Event::Answered(refused) => {
                self.queue.answered();
                for Refused(frozen) in refused {
                    self.queue.hurry(frozen.seq);
                    self.lane.backlog.lock().frozen(frozen.bytes);
                    self.place(frozen);
                }
            }
        }
    }

    /// Returns how long the task can sleep if no event arrives.
    fn pause(&self) -> Duration {
        let now = self.flusher.session.monotonic();
        let oldest = self.lane.oldest().filter(|_| self.placing_background < CONCURRENT_STRIPES);
        let due = oldest.map(|oldest| oldest + DIRTY_AGE_MAX);
        let due = due.into_iter().chain(self.queue.deadline()).min();
        due.map_or(Duration::from_secs(60), |due| {
            due.saturating_sub(now).max(Duration::from_millis(1))
        })
    }
}
