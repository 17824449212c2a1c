//! The latest load reports of the mounts, from which `okapifs top --all` gets its rows.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use okapifs_protocol::types::{Ino, SessionId};
use okapifs_protocol::wire::activity::{Grouping, Load, LoadReport, LoadRow, ProgramLoad, Source};

/// How long a report counts.
const LIFETIME: Duration = Duration::from_secs(3);
/// How often the mounts are told to go on counting.
const NOTICE_INTERVAL: Duration = Duration::from_millis(1500);
/// Without a notice for this long, no viewer is left.
const VIEWER_TIMEOUT: Duration = Duration::from_secs(5);
const ROWS_MAX: usize = 20;

#[derive(Default)]
pub(crate) struct Loads {
    /// The time of the last notice, while there is a viewer.
    told: Option<Duration>,
    /// Each mount's report, with its time and machine.
    reports: BTreeMap<SessionId, (Duration, String, LoadReport)>,
    /// The bytes that the cluster itself has copied, with their time.
    copies: Vec<(Duration, Source, u64)>,
}

impl Loads {
    /// Records that a viewer asks. Returns true if the mounts must be told to count.
    pub(crate) fn note_viewer(&mut self, now: Duration) -> bool {
        let is_due = self.told.is_none_or(|told| now >= told + NOTICE_INTERVAL);
        if is_due {
            self.told = Some(now);
        }
        is_due
    }

    pub(crate) fn add(
        &mut self,
        session: SessionId,
        machine: &str,
        report: LoadReport,
        now: Duration,
    ) {
        self.reports.insert(session, (now, machine.to_owned(), report));
    }

    pub(crate) fn note_copy(&mut self, source: Source, bytes: u64, now: Duration) {
        if self.told.is_some() && bytes > 0 {
            self.copies.push((now, source, bytes));
        }
    }

    pub(crate) fn expire(&mut self, now: Duration) {
        self.told.take_if(|told| now >= *told + VIEWER_TIMEOUT);
        self.reports.retain(|_, (time, ..)| now < *time + LIFETIME);
        self.copies.retain(|(time, ..)| now < *time + LIFETIME);
    }

    /// Returns the largest rows in descending order, and then the sum of all others.
    pub(crate) fn rows(&self, by: Grouping) -> Vec<LoadRow> {
        let mut sums: BTreeMap<Source, (Option<Ino>, Load)> = BTreeMap::new();
        let mut add = |source: Source, file: Option<Ino>, load: Load| {
            sums.entry(source).or_insert((file, Load::default())).1 += load;
        };
        for (_, machine, report) in self.reports.values() {
            for ProgramLoad { program, last_file, load } in &report.programs {
                let source = match by {
                    Grouping::Program => {
                        Source::Program { machine: machine.clone(), program: program.clone() }
                    }
                    Grouping::User => Source::User(program.uid),
                    Grouping::Machine => Source::Machine(machine.clone()),
                    Grouping::File => break,
                };
                add(source, Some(*last_file), *load);
            }
            match by {
                Grouping::Program | Grouping::User => {
                    add(Source::Other, None, report.other_programs);
                }
                Grouping::Machine => {
                    add(Source::Machine(machine.clone()), None, report.other_programs);
                }
                Grouping::File => {
                    report
                        .files
                        .iter()
                        .for_each(|&(ino, load)| add(Source::File(ino), Some(ino), load));
                    add(Source::Other, None, report.other_files);
                }
            }
        }
        for (_, source, bytes) in &self.copies {
            let rate = bytes / LIFETIME.as_secs();
            add(
                source.clone(),
                None,
                Load { read_bytes: rate, written_bytes: rate, ..Load::default() },
            );
        }
        let (_, mut other) = sums.remove(&Source::Other).unwrap_or_default();
        let mut rows = Vec::from_iter(sums.into_iter().map(|(source, (file, load))| LoadRow {
            source,
            file,
            load,
        }));
        rows.sort_by_key(|row| Reverse(row.load.weight()));
        rows.drain(ROWS_MAX.min(rows.len())..).for_each(|row| other += row.load);
        rows.push(LoadRow { source: Source::Other, file: None, load: other });
        rows.retain(|row| row.load != Load::default());
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::wire::activity::Program;

    #[test]
    fn every_grouping_has_the_whole_load_of_a_hundred_mounts_until_it_expires() {
        let (mut loads, now) = (Loads::default(), Duration::ZERO);
        let syncs = |syncs| Load { syncs, ..Load::default() };
        for n in 1..=100 {
            let program = Program { name: None, uid: Some(n as u32), pid: None, processes: 0 };
            let programs = vec![ProgramLoad { program, last_file: Ino(n), load: syncs(n) }];
            let files = vec![(Ino(n), syncs(n))];
            let report =
                LoadReport { programs, other_programs: syncs(1), files, other_files: syncs(1) };
            loads.add(SessionId(n), &format!("host{n}"), report, now);
        }
        for by in [Grouping::Program, Grouping::User, Grouping::Machine, Grouping::File] {
            let rows = loads.rows(by);
            assert_eq!((rows.len(), rows[0].file), (ROWS_MAX + 1, Some(Ino(100))));
            assert_eq!(rows.iter().map(|row| row.load.syncs).sum::<u64>(), 5150);
        }
        loads.expire(LIFETIME);
        assert_eq!(loads.rows(Grouping::Machine), []);
    }

    #[test]
    fn the_janitor_is_counted_only_while_a_viewer_asks() {
        let (mut loads, now) = (Loads::default(), Duration::ZERO);
        loads.note_copy(Source::Janitor, 600, now);
        assert!(loads.note_viewer(now) && !loads.note_viewer(now));
        loads.note_copy(Source::Janitor, 300, now);
        assert_eq!(loads.rows(Grouping::User)[0].load.written_bytes, 100);
        loads.expire(VIEWER_TIMEOUT);
        loads.note_copy(Source::Janitor, 300, VIEWER_TIMEOUT);
        assert_eq!(loads.rows(Grouping::User), []);
    }
}
