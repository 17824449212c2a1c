//! The glimpses that wait for the reports of writers.

use std::collections::{BTreeMap, HashMap};

use okapifs_protocol::types::{Ino, SessionId};
use okapifs_protocol::wire::metadata::Growth;

/// The holder of each file that was asked about, and its report.
type Files = HashMap<Ino, (SessionId, Option<Growth>)>;

pub(crate) struct Glimpses {
    last: u64,
    open: HashMap<u64, Files>,
}

impl Glimpses {
    /// The numbers differ in each term, because a mount may resend a report to the next leader.
    pub(crate) fn new(term: u64) -> Self {
        Self { last: term << 40, open: HashMap::new() }
    }

    /// Returns the number of a new glimpse at these sessions' files.
    pub(crate) fn begin(&mut self, holders: &BTreeMap<SessionId, Vec<Ino>>) -> u64 {
        let files =
            holders.iter().flat_map(|(id, inos)| inos.iter().map(|ino| (*ino, (*id, None))));
        self.last += 1;
        self.open.insert(self.last, files.collect());
        self.last
    }

    /// Ignores a report that is late, or that is not from the file's holder.
    pub(crate) fn report(&mut self, glimpse: u64, sender: SessionId, growth: Growth) {
        let asked = self.open.get_mut(&glimpse).and_then(|files| files.get_mut(&growth.ino));
        if let Some((_, report)) = asked.filter(|(holder, _)| *holder == sender) {
            *report = Some(growth);
        }
    }

    pub(crate) fn growth(&self, glimpse: u64, ino: Ino) -> Option<Growth> {
        self.open.get(&glimpse)?.get(&ino)?.1
    }

    pub(crate) fn end(&mut self, glimpse: u64) {
        self.open.remove(&glimpse);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_holders_report_to_this_very_glimpse_counts() {
        let (holder, ino, (mtime, ctime)) = (SessionId(1), Ino(7), Default::default());
        let growth = Growth { ino, size: 5, stored: 5, mtime, ctime };
        let holders = BTreeMap::from([(holder, vec![ino])]);
        let (of_last_leader, mut glimpses) = (Glimpses::new(1).begin(&holders), Glimpses::new(2));
        let (earlier, glimpse) = (glimpses.begin(&holders), glimpses.begin(&holders));
        glimpses.report(of_last_leader, holder, growth);
        assert_eq!(glimpses.growth(earlier, ino), None);
        glimpses.report(earlier, holder, growth);
        glimpses.report(glimpse, SessionId(2), growth);
        assert_eq!(glimpses.growth(glimpse, ino), None);
        glimpses.report(glimpse, holder, growth);
        assert_eq!(glimpses.growth(glimpse, ino), Some(growth));
    }
}
