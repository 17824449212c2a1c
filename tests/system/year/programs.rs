//! The programs that work all year, each with a record of what it has synced.
//!
//! Only child processes open files on the mounts. If this process had such a file open, every
//! command that it starts would wait for a sleeping mount when it closes its copy of that file.

use std::collections::VecDeque;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, RecvTimeoutError, Sender};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use crate::common::cluster::{success, text};
use crate::common::files::Random;
use crate::common::mounts::{read_line, shell};
use crate::common::nodes::SLOW;
use crate::common::wait_for;

/// The time between two rounds of a program.
const PAUSE: Duration = Duration::from_millis(300);
/// How programs report ENOSPC.
const NO_SPACE: [&str; 2] = ["No space left on device", "database or disk is full"];

pub(super) fn is_no_space(error: &str) -> bool {
    NO_SPACE.iter().any(|words| error.contains(words))
}

pub(super) trait Work: Send {
    /// Makes one change and syncs it, or returns the program's error message.
    fn round(&mut self) -> Result<(), String>;

    /// Ends the processes that stay between rounds.
    fn close(&mut self) {}

    /// Checks that a mount shows everything that was synced.
    fn assert_intact(&self, mnt: &Path);
}

/// Repeats its work until it is stopped, or gets an error other than ENOSPC.
pub(super) struct Program {
    successes: Arc<AtomicU64>,
    /// The thread ends when this is dropped.
    running: Sender<()>,
    thread: JoinHandle<(Box<dyn Work>, Option<String>)>,
}

impl Program {
    pub(super) fn start(mut work: Box<dyn Work>) -> Self {
        let (successes, (running, stopped)) = (Arc::<AtomicU64>::default(), mpsc::channel());
        let counter = Arc::clone(&successes);
        let thread = thread::spawn(move || {
            let mut failure = None;
            while failure.is_none() && stopped.recv_timeout(PAUSE) == Err(RecvTimeoutError::Timeout)
            {
                let result = work.round();
                counter.fetch_add(result.is_ok().into(), Ordering::Relaxed);
                failure = result.err().filter(|error| !is_no_space(error));
            }
            work.close();
            (work, failure.inspect(|error| println!("a program ends: {error}")))
        });
        Self { successes, running, thread }
    }

    /// Waits until a round that begins after this call has succeeded.
    pub(super) fn assert_works(&self) {
        let enough = self.successes.load(Ordering::Relaxed) + 2;
        wait_for("a program makes progress", SLOW, || {
            assert!(!self.thread.is_finished(), "a program got the error that is printed above");
            (self.successes.load(Ordering::Relaxed) >= enough).then_some(())
        });
    }

    /// Stops a program that must have had no error.
    pub(super) fn stop(self) -> Box<dyn Work> {
        let (work, failure) = self.join();
        assert_eq!(failure, None);
        work
    }

    /// Stops the program, and returns its work and its error.
    pub(super) fn join(self) -> (Box<dyn Work>, Option<String>) {
        drop(self.running);
        self.thread.join().expect("the program did not panic")
    }
}

/// A SQLite database that stays open, and gets one numbered row in each round.
pub(super) struct Database {
    mnt: PathBuf,
    sqlite: Option<Child>,
    last: u64,
    committed: Vec<u64>,
}

impl Database {
    const FILE: &str = "notes.sqlite";

    pub(super) fn create(mnt: &Path, journal_mode: &str) -> Self {
        let table = "CREATE TABLE notes (number INTEGER PRIMARY KEY, body, hash)";
        Self::query(mnt, &format!("PRAGMA journal_mode = {journal_mode}; {table}"));
        Self { mnt: mnt.to_owned(), sqlite: None, last: 0, committed: Vec::new() }
    }

    fn query(mnt: &Path, sql: &str) -> String {
        success(Command::new("sqlite3").arg(mnt.join(Self::FILE)).arg(sql))
    }
}

impl Work for Database {
    fn round(&mut self) -> Result<(), String> {
        // Only the log names the errno of a failed fsync. `EXTRA` syncs the removal of a journal.
        let script =
            r#"exec sqlite3 -cmd '.log stdout' -cmd 'PRAGMA synchronous = EXTRA' "$0" 2>&1"#;
        let sqlite = self.sqlite.get_or_insert_with(|| spawn(script, &self.mnt.join(Self::FILE)));
        self.last += 1;
        let sql = format!(
            "WITH new AS MATERIALIZED (SELECT randomblob(2000) AS body) \
             INSERT INTO notes SELECT {}, body, sha3(body) FROM new; SELECT 'committed';",
            self.last
        );
        let input = sqlite.stdin.as_mut().expect("piped");
        writeln!(input, "{sql}\n.print end").map_err(|error| error.to_string())?;
        let lines = BufReader::new(sqlite.stdout.as_mut().expect("piped")).lines();
        let said: Vec<String> = lines.map_while(Result::ok).take_while(|it| it != "end").collect();
        if said.last().is_none_or(|line| line != "committed") {
            return Err(format!("sqlite3: {said:?}"));
        }
        self.committed.push(self.last);
        Ok(())
    }

    fn close(&mut self) {
        if let Some(mut sqlite) = self.sqlite.take() {
            sqlite.wait().expect("it ends with its input");
        }
    }

    fn assert_intact(&self, mnt: &Path) {
        assert_eq!(Self::query(mnt, "PRAGMA integrity_check"), "ok\n");
        let rows = Self::query(mnt, "SELECT number FROM notes WHERE hash = sha3(body)");
        let rows: Vec<u64> = rows.lines().map(|row| row.parse().expect("a number")).collect();
        let lost = self.committed.iter().find(|number| rows.binary_search(number).is_err());
        assert_eq!(lost, None, "a committed row is lost");
    }
}

/// Counts in its own eight bytes of a page, which another machine has mapped too.
pub(super) struct Counter {
    mnt: PathBuf,
    slot: usize,
    python: Option<Child>,
    last: u64,
    synced: u64,
}

impl Counter {
    const FILE: &str = "counters";
    const SCRIPT: &str = r#"exec python3 -uc '
import mmap, os, struct, sys
page = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)
for line in sys.stdin:
    try:
        struct.pack_into("<Q", page, *map(int, line.split()))
        page.flush()
        print("synced")
    except OSError as error:
        print(error)' "$0" 2>&1"#;

    pub(super) fn new(mnt: &Path, slot: usize) -> Self {
        Self { mnt: mnt.to_owned(), slot, python: None, last: 0, synced: 0 }
    }
}

impl Work for Counter {
    fn round(&mut self) -> Result<(), String> {
        let python =
            self.python.get_or_insert_with(|| spawn(Self::SCRIPT, &self.mnt.join(Self::FILE)));
        self.last += 1;
        let input = python.stdin.as_mut().expect("piped");
        writeln!(input, "{} {}", 8 * self.slot, self.last).map_err(|error| error.to_string())?;
        let said = read_line(python);
        if said != "synced\n" {
            return Err(format!("python3: {said:?}"));
        }
        self.synced = self.last;
        Ok(())
    }

    fn close(&mut self) {
        if let Some(mut python) = self.python.take() {
            python.wait().expect("it ends with its input");
        }
    }

    fn assert_intact(&self, mnt: &Path) {
        let found = shell(mnt, &format!("od -An -tu8 -N8 -j{} {}", 8 * self.slot, Self::FILE));
        let found: u64 = found.trim().parse().expect("a number");
        assert!((self.synced..=self.last).contains(&found), "{found} instead of {}", self.synced);
    }
}

/// A directory that gets one numbered file in each round, and loses its oldest beyond a limit.
pub(super) struct Album {
    mnt: PathBuf,
    name: &'static str,
    file_bytes_max: u64,
    files_max: usize,
    last: u64,
    synced: VecDeque<u64>,
}

impl Album {
    pub(super) fn create(
        mnt: &Path,
        name: &'static str,
        file_bytes_max: u64,
        files_max: usize,
    ) -> Self {
        std::fs::create_dir(mnt.join(name)).expect("created");
        Self {
            mnt: mnt.to_owned(),
            name,
            file_bytes_max,
            files_max,
            last: 0,
            synced: VecDeque::new(),
        }
    }

    fn path(&self, mnt: &Path, number: u64) -> PathBuf {
        mnt.join(format!("{}/{number}", self.name))
    }

    fn content(&self, number: u64) -> Vec<u8> {
        let mut random = Random::scrambled(self.file_bytes_max + number);
        let size = random.below(self.file_bytes_max);
        random.bytes(size as usize)
    }
}

impl Work for Album {
    fn round(&mut self) -> Result<(), String> {
        if self.synced.len() == self.files_max {
            let oldest = self.synced.pop_front().expect("the limit is not 0");
            run(r#"rm "$0""#, &self.path(&self.mnt, oldest), &[])?;
        }
        self.last += 1;
        let script = r#"cat > "$0" && sync "$0" "${0%/*}" || { rm -f "$0"; false; }"#;
        run(script, &self.path(&self.mnt, self.last), &self.content(self.last))?;
        self.synced.push_back(self.last);
        Ok(())
    }

    fn assert_intact(&self, mnt: &Path) {
        for &number in &self.synced {
            assert_eq!(
                run(r#"cmp - "$0""#, &self.path(mnt, number), &self.content(number)),
                Ok(())
            );
        }
    }
}

/// Starts a script that has the path in `$0`.
fn spawn(script: &str, path: &Path) -> Child {
    let mut command = Command::new("sh");
    command.args(["-c", script]).arg(path).env("LC_ALL", "C");
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command.spawn().expect("sh can be run")
}

fn run(script: &str, path: &Path, input: &[u8]) -> Result<(), String> {
    let mut child = spawn(script, path);
    let sent = child.stdin.as_mut().expect("piped").write_all(input);
    let output = child.wait_with_output().expect("it ends");
    if sent.is_ok() && output.status.success() { Ok(()) } else { Err(text(&output)) }
}
