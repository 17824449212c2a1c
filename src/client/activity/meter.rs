//! Counts the calls and bytes of one second, by thread and by inode, in bounded memory.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use okapifs_protocol::types::Ino;
use okapifs_protocol::wire::activity::{
    Load, LoadReport, Process, ProcessState, Program, ProgramLoad,
};

const TABLE_ROWS: usize = 256;
const REPORT_ROWS: usize = 20;
/// Longer than the name of any process, and short enough for a report to fit its limit.
const NAME_BYTES_MAX: usize = 48;

#[derive(Default)]
pub(super) struct Meter {
    /// Each thread has its user and its last file.
    threads: Table<u32, (Option<u32>, Ino)>,
    files: Table<Ino, ()>,
    /// The threads whose processes have not been looked up.
    new: Vec<u32>,
}

struct Table<K, V> {
    rows: BTreeMap<K, (Load, V)>,
    /// The sum of the rows that were dropped.
    other: Load,
}

impl Meter {
    /// Returns true if the thread is new.
    pub(super) fn count(
        &mut self,
        (thread, uid): (u32, Option<u32>),
        ino: Ino,
        load: Load,
    ) -> bool {
        let known = self.threads.rows.get(&thread).map(|(_, (uid, _))| *uid);
        if known.is_none() && self.new.len() < TABLE_ROWS {
            self.new.push(thread);
        }
        self.threads.add(thread, load, (uid.or(known.flatten()), ino));
        self.files.add(ino, load, ());
        known.is_none()
    }

    pub(super) fn take_new(&mut self) -> Vec<u32> {
        std::mem::take(&mut self.new)
    }

    /// Processes with the same name and user share a row, so that a build's compilers add up.
    pub(super) fn report(
        mut self,
        processes: &HashMap<u32, Process>,
        took: Duration,
    ) -> LoadReport {
        let mut programs = Table { rows: BTreeMap::new(), other: self.threads.other };
        for (thread, (load, (uid, last_file))) in self.threads.take_largest(TABLE_ROWS) {
            let (name, uid, pid) = match processes.get(&thread) {
                Some(Process { pid, state: ProcessState::Running { name, uid: owner } }) => {
                    let fitting = name.char_indices().take_while(|(at, _)| *at < NAME_BYTES_MAX);
                    (
                        Some(String::from_iter(fitting.map(|(_, it)| it))),
                        uid.or(Some(*owner)),
                        Some(*pid),
                    )
                }
                _ => (None, uid, None),
            };
            let first = (Load::default(), (pid, last_file, BTreeSet::<u32>::new()));
            let (sum, (_, _, pids)) = programs.rows.entry((name, uid)).or_insert(first);
            *sum += load;
            pids.extend(pid);
        }
        let rate = |load: Load| load.per_second(took.as_millis() as u64);
        let largest = programs.take_largest(REPORT_ROWS).into_iter();
        let largest = largest.map(|((name, uid), (load, (pid, last_file, pids)))| {
            let program = Program { name, uid, pid, processes: pids.len() as u32 };
            ProgramLoad { program, last_file, load: rate(load) }
        });
        let files = self.files.take_largest(REPORT_ROWS).into_iter();
        LoadReport {
            programs: largest.collect(),
            other_programs: rate(programs.other),
            files: files.map(|(ino, (load, ()))| (ino, rate(load))).collect(),
            other_files: rate(self.files.other),
        }
    }
}

impl<K, V> Default for Table<K, V> {
    fn default() -> Self {
        Self { rows: BTreeMap::new(), other: Load::default() }
    }
}

impl<K: Ord, V> Table<K, V> {
    fn add(&mut self, key: K, load: Load, latest: V) {
        if let Some(row) = self.rows.get_mut(&key) {
            row.0 += load;
            row.1 = latest;
            return;
        }
        if self.rows.len() == TABLE_ROWS {
            self.rows = self.take_largest(TABLE_ROWS / 2).into_iter().collect();
        }
        self.rows.insert(key, (load, latest));
    }

    /// Empties the table, and returns its largest rows in descending order.
    fn take_largest(&mut self, count: usize) -> Vec<(K, (Load, V))> {
        let mut rows = Vec::from_iter(std::mem::take(&mut self.rows));
        rows.sort_by_key(|(_, (load, _))| Reverse(load.weight()));
        rows.drain(count.min(rows.len())..).for_each(|(_, (load, _))| self.other += load);
        rows
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use okapifs_protocol::wire::activity::{REPORT_BYTES_MAX, Report};
    use okapifs_protocol::wire::encode;

    fn running(pid: u32, name: String) -> Process {
        Process { pid, state: ProcessState::Running { name, uid: 7 } }
    }

    fn syncs(syncs: u64) -> Load {
        Load { syncs, ..Load::default() }
    }

    #[test]
    fn a_busy_thread_stands_out_among_thousands_and_the_report_stays_small() {
        let mut meter = Meter::default();
        for n in 2..3002 {
            meter.count((n, None), Ino(n.into()), syncs(1));
            meter.count((1, None), Ino(1), syncs(1));
        }
        assert!(meter.threads.rows.len().max(meter.new.len()) <= TABLE_ROWS);
        let processes = (1..3002).map(|n| (n, running(n, format!("{n:\u{fffd}<60}")))).collect();
        let report = meter.report(&processes, Duration::from_secs(1));
        assert_eq!(
            (report.programs[0].program.pid, report.files[0]),
            (Some(1), (Ino(1), syncs(3000)))
        );
        assert_eq!([report.other_programs, report.other_files], [syncs(3000 - 19); 2]);
        assert!(encode(&Report::Load(report)).len() <= REPORT_BYTES_MAX);
    }

    #[test]
    fn processes_with_one_name_add_up_and_an_ended_one_keeps_its_user() {
        let mut meter = Meter::default();
        for (thread, count) in [(1, 2), (2, 8), (3, 2), (4, 4)] {
            meter.count((thread, Some(7)), Ino(thread.into()), syncs(count));
        }
        let processes =
            [(1, 1), (2, 2), (3, 2)].map(|(thread, pid)| (thread, running(pid, "cc".into())));
        let rows = meter.report(&processes.into(), Duration::from_secs(2)).programs;
        let cc = Program { name: Some("cc".into()), uid: Some(7), pid: Some(2), processes: 2 };
        assert_eq!(rows[0], ProgramLoad { program: cc, last_file: Ino(2), load: syncs(6) });
        assert_eq!(rows[1].program, Program { name: None, uid: Some(7), pid: None, processes: 0 });
    }
}
