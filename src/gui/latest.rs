//! A cache of the latest reply to a query that pages poll.
//!
//! A badly degraded cluster takes a long time to assess, and a cluster without a leader does not
//! reply at all. So one query to the monitors serves all pages, with a pause between queries, and a
//! page immediately gets the cached reply and its age. No queries are sent while no page is
//! polling.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::machine::{Question, ThisMachine};
use okapifs_runtime::task;

/// How long a page waits for a fresh reply before it gets the cached one.
const FRESH_TIMEOUT: Duration = Duration::from_millis(150);
/// The pause between queries, as a multiple of the time that the last query took.
const REST_FACTOR: u32 = 9;
const REST_MIN: Duration = Duration::from_secs(1);
/// The longest pause. A slow query may only have waited for an election, which causes no load.
const REST_MAX: Duration = Duration::from_secs(10);

pub(super) struct Latest {
    host: Arc<ThisMachine>,
    question: Question,
    known: Mutex<Known>,
    asking: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Known {
    answer: Option<(Value, Instant)>,
    /// Why the last query failed.
    trouble: Option<String>,
    asking_since: Option<Instant>,
    rests_until: Option<Instant>,
}

impl Known {
    /// Returns true if a query is due, in which case the caller must send it.
    fn begin_asking(&mut self, now: Instant) -> bool {
        let is_due = self.asking_since.is_none() && self.rests_until <= Some(now);
        if is_due {
            self.asking_since = Some(now);
        }
        is_due
    }
}

impl Latest {
    pub(super) fn new(host: Arc<ThisMachine>, question: Question) -> Arc<Self> {
        Arc::new(Self {
            host,
            question,
            known: Mutex::default(),
            asking: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the fields of the latest reply, if there is one, plus `age_s`, `waiting_s` and
    /// `trouble`.
    pub(super) async fn get(self: &Arc<Self>) -> Value {
        if self.known.lock().begin_asking(Instant::now()) {
            let asking = task::spawn(Arc::clone(self).ask());
            // The query continues in the background after the timeout.
            drop(tokio::time::timeout(FRESH_TIMEOUT, asking).await);
        }
        let known = self.known.lock();
        let mut told = known.answer.as_ref().map_or(json!({}), |(answer, _)| answer.clone());
        told["age_s"] = known.answer.as_ref().map(|(_, at)| at.elapsed().as_secs()).into();
        told["waiting_s"] = known.asking_since.map(|since| since.elapsed().as_secs()).into();
        told["trouble"] = known.trouble.clone().into();
        told
    }

    /// Asks again after a change, so that the next poll sees the change.
    pub(super) async fn refresh(self: &Arc<Self>) {
        drop(tokio::time::timeout(REST_MAX, task::spawn(Arc::clone(self).ask())).await);
    }

    async fn ask(self: Arc<Self>) {
        // An earlier query must not overwrite the answer to a later one.
        let _turn = self.asking.lock().await;
        let since = Instant::now();
        let answer = self.host.ask(self.question.clone()).await;
        let now = Instant::now();
        let rest = if answer.is_ok() { (now - since) * REST_FACTOR } else { REST_MIN };
        let mut known = self.known.lock();
        known.asking_since = None;
        known.rests_until = Some(now + rest.clamp(REST_MIN, REST_MAX));
        known.trouble = answer.map(|answer| known.answer = Some((answer, now))).err();
    }
}
