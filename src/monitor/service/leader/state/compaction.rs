//! Schedules compaction: finds badly stored data, and hands it to a janitor in portions.
//!
//! The leader searches only when a janitor asks, and then continues the search for a moment
//! ([`query::find_compaction`]). So a busy janitor slows the search down, and without a janitor the
//! search costs nothing. A walk over all stripes is a **pass**. After servers have returned or
//! volumes have changed, the next pass is a fast one that looks only for stripes that could have
//! more redundancy. (Servers fill up and fall briefly silent all the time. The current pass
//! continues as long as new stripes would get the same widths.) If a pass finds nothing, and
//! nothing has changed since a while before it, the search stops until the next change.
//!
//! Every node with a monitor has a janitor. The janitor that receives a portion is the only worker
//! until it goes away or has not asked for [`JANITOR_TIMEOUT`]. If two ever work at once, the log
//! lets only one of them move each extent.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::env::knob;
use crate::monitor::namespace::query::{Item, Looked, Outlook};
use crate::monitor::service::origin::OriginId;
use crate::types::limits::STRIPE_BYTES_MAX;
use crate::types::{OpSeq, StorageClass, StripeId, VolumeEntry, Width};

/// How long a janitor may be at work on a portion before another is asked.
const JANITOR_TIMEOUT: Duration = Duration::from_secs(60);
/// What nobody has written to for so long is quiet.
const QUIET_TIME: Duration = Duration::from_secs(5);

/// Times are the leader's monotonic clock.
#[derive(Debug, Default)]
pub(crate) struct Compaction {
    /// Who is at work, and until when nobody else is.
    worker: Option<(OriginId, Duration)>,
    /// When which action was the latest, for as long as [`QUIET_TIME`] reaches back.
    moments: VecDeque<(Duration, OpSeq)>,
    /// How wide new stripes of each volume were when the pass began.
    widths: Vec<Option<Width>>,
    /// How far the pass has come; the rest of it is told anew each time.
    pass: Outlook,
    /// The latest action when the pass began, if nothing was found since.
    nothing_since: Option<OpSeq>,
    /// At that action there was nothing to do.
    tidy_at: Option<OpSeq>,
}

impl Compaction {
    /// Whether that caller is the janitor at work.
    pub(crate) fn is_worker(&self, who: OriginId) -> bool {
        self.worker.is_some_and(|(worker, _)| worker == who)
    }

    /// A caller is gone.
    pub(crate) fn gone(&mut self, who: OriginId) {
        self.worker.take_if(|(worker, _)| *worker == who);
    }

    /// A janitor asks, when `latest` is the latest action: where to look on, if anywhere.
    pub(crate) fn begin(
        &mut self,
        who: OriginId,
        now: Duration,
        latest: OpSeq,
        widths: Vec<Option<Width>>,
    ) -> Option<Outlook> {
        self.note(now, latest);
        if self.worker.is_some_and(|(worker, until)| worker != who && now < until) {
            return None;
        }
        self.worker = Some((who, now + JANITOR_TIMEOUT));
        if widths != self.widths {
            self.widths = widths;
            self.begin_pass(latest, true);
        } else if self.tidy_at == Some(latest) {
            return None;
        } else if self.pass.from == StripeId(0) {
            self.begin_pass(latest, self.pass.only_at_risk);
        }
        Some(Outlook { quiet: self.quiet(now), ..std::mem::take(&mut self.pass) })
    }

    /// What came of that look.
    pub(crate) fn looked(&mut self, mut outlook: Outlook, looked: &Looked, latest: OpSeq) {
        if looked.portion.is_some() {
            self.nothing_since = None;
        }
        let Some(next) = looked.next else {
            // What is young now may be worth something later.
            let is_final = !outlook.only_at_risk && outlook.quiet >= latest;
            self.tidy_at = self.nothing_since.filter(|began| is_final && *began == latest);
            self.pass = Outlook::default();
            return;
        };
        // The pass does not come back to what lies before.
        let handed = outlook.handed.split_off(&Item::Stripe(next));
        self.pass = Outlook { from: next, handed, ..outlook };
    }

    fn begin_pass(&mut self, latest: OpSeq, only_at_risk: bool) {
        self.pass = Outlook { only_at_risk, ..Outlook::default() };
        self.nothing_since = Some(latest);
        self.tidy_at = None;
    }

    fn note(&mut self, now: Duration, latest: OpSeq) {
        self.moments.push_back((now, latest));
        // The last that is old enough stays.
        let quiet_time = knob(QUIET_TIME, Duration::from_secs(1));
        while self.moments.get(1).is_some_and(|(then, _)| *then + quiet_time <= now) {
            self.moments.pop_front();
        }
    }

    fn quiet(&self, now: Duration) -> OpSeq {
        let first = self.moments.front().filter(|(then, _)| *then + QUIET_TIME <= now);
        first.map_or(OpSeq(0), |(_, latest)| *latest)
    }
}

/// How wide the stripes of each volume are when so many domains of its class have room. (Short ones follow from that.)
pub(crate) fn widths(
    volumes: &[VolumeEntry],
    domains: &BTreeMap<StorageClass, usize>,
) -> Vec<Option<Width>> {
    let width = |volume: &VolumeEntry| {
        let domains = domains.get(&volume.class).copied().unwrap_or(0);
        volume.stripe_width(domains, STRIPE_BYTES_MAX)
    };
    volumes.iter().map(width).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::env::fixtures::at;
    use crate::types::{VolumeId, VolumePolicy};

    const ONE: OriginId = OriginId::Direct(1);
    const TWO: OriginId = OriginId::Direct(2);

    /// Of a volume that is 2+1 where it can be, with so many domains.
    fn with(domains: usize) -> Vec<Option<Width>> {
        let policy = VolumePolicy::of_width(Width { data: 2, parity: 1 });
        let domains = BTreeMap::from([(StorageClass::default(), domains)]);
        widths(&[VolumeEntry::new(VolumeId::ROOT, &policy)], &domains)
    }

    /// Nothing was found, to the end or up to that stripe.
    fn nothing(next: Option<u64>) -> Looked {
        Looked { portion: None, next: next.map(StripeId) }
    }

    #[test]
    fn one_janitor_is_at_work_at_a_time() {
        let mut compaction = Compaction::default();
        assert!(compaction.begin(ONE, at(0), OpSeq(5), with(3)).is_some());
        assert!(compaction.begin(TWO, at(1), OpSeq(5), with(3)).is_none());
        assert!(compaction.is_worker(ONE) && !compaction.is_worker(TWO));
        compaction.gone(TWO);
        assert!(compaction.begin(TWO, at(2), OpSeq(5), with(3)).is_none());
        compaction.gone(ONE);
        assert!(compaction.begin(TWO, at(3), OpSeq(5), with(3)).is_some());
        assert!(compaction.begin(ONE, at(62), OpSeq(5), with(3)).is_none());
        assert!(
            compaction.begin(ONE, at(64), OpSeq(5), with(3)).is_some(),
            "it does not come back"
        );
    }

    #[test]
    fn what_is_tidy_is_not_looked_at_until_something_changes() {
        let mut compaction = Compaction::default();
        let mut look = |seconds, latest, domains, next| {
            let outlook = compaction.begin(ONE, at(seconds), OpSeq(latest), with(domains))?;
            let told = (outlook.only_at_risk, outlook.from.0, outlook.quiet.0);
            compaction.looked(outlook, &nothing(next), OpSeq(latest));
            Some(told)
        };
        assert_eq!(look(0, 5, 3, Some(100)), Some((true, 0, 0)), "first what could be safer");
        assert_eq!(look(1, 5, 3, None), Some((true, 100, 0)));
        assert_eq!(look(2, 5, 3, None), Some((false, 0, 0)));
        assert_eq!(look(3, 5, 3, None), Some((false, 0, 0)), "it may have been too young");
        assert_eq!(look(6, 5, 3, None), Some((false, 0, 5)));
        assert_eq!(look(7, 5, 3, None), None);
        assert_eq!(look(8, 6, 3, None), Some((false, 0, 5)));
        assert_eq!(look(12, 6, 3, None), Some((false, 0, 5)));
        assert_eq!(look(14, 6, 3, None), Some((false, 0, 6)));
        assert_eq!(look(15, 6, 3, None), None);
        assert_eq!(look(16, 6, 2, None), Some((true, 0, 6)), "a server is gone");
        assert_eq!(look(17, 6, 3, None), Some((true, 0, 6)), "it is back");
    }

    #[test]
    fn a_pass_goes_on_though_servers_come_and_go_that_are_not_needed() {
        let mut compaction = Compaction::default();
        let mut look = |seconds, domains, next| {
            let outlook = compaction.begin(ONE, at(seconds), OpSeq(5), with(domains)).unwrap();
            let from = outlook.from.0;
            compaction.looked(outlook, &nothing(Some(next)), OpSeq(5));
            from
        };
        assert_eq!(look(0, 5, 100), 0);
        assert_eq!(look(1, 4, 200), 100);
        assert_eq!(look(2, 5, 300), 200);
        assert_eq!(look(3, 2, 400), 0, "now stripes become narrower");
    }
}
