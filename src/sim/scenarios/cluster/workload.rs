//! Programs that keep using the first mount during a fault, and measure how long their calls wait.
//!
//! Afterwards the second mount must show everything that was acknowledged to them.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::cluster::Cluster;
use crate::files::Files;
use okapifs_protocol::types::Errno;

const PAUSE: Duration = Duration::from_millis(200);
/// How long the programs run before and after the script.
const MARGIN: Duration = Duration::from_millis(500);
const BLOCK: usize = 4096;

struct Workload<'a> {
    files: Files,
    dir: &'a str,
    is_over: Cell<bool>,
    longest_wait: Cell<Duration>,
}

/// Runs `script` while programs work in the new directory `dir`. None of their calls may fail.
/// Returns the longest time that a call took.
pub(super) async fn longest_wait(
    cluster: &Cluster,
    dir: &str,
    script: impl Future<Output = ()>,
) -> Duration {
    let files = Files::on(cluster, 1);
    files.mkdir(dir).await.unwrap();
    let load = Workload { files, dir, is_over: false.into(), longest_wait: Cell::default() };
    let script = async {
        sleep(MARGIN).await;
        script.await;
        sleep(MARGIN).await;
        load.is_over.set(true);
    };
    let ((), blocks, log, mut names, value) = tokio::join!(
        script,
        load.overwrite_blocks(),
        load.append_lines(),
        load.change_names(),
        load.replace_value()
    );
    let other = Files::on(cluster, 2);
    for (name, expected) in [("blocks", blocks), ("log", log), ("value", value)] {
        assert!(other.read(&load.path(name)).await.unwrap() == expected, "{dir}/{name} is wrong");
        names.push(name.to_owned());
    }
    names.sort();
    assert_eq!(other.list(dir).await.unwrap(), names);
    println!("{dir}: the longest call took {:?}", load.longest_wait.get());
    load.longest_wait.get()
}

impl Workload<'_> {
    /// Overwrites and syncs one block at a time, like a database.
    async fn overwrite_blocks(&self) -> Vec<u8> {
        let file = self.timed(self.files.open(&self.path("blocks"))).await;
        let mut expected = Vec::new();
        for round in self.rounds() {
            let (at, block) = (round % 8 * BLOCK, (round as u64).to_le_bytes().repeat(BLOCK / 8));
            self.timed(self.files.write_at(file, at, &block)).await;
            self.timed(self.files.fsync(file)).await;
            expected.resize(expected.len().max(at + BLOCK), 0);
            expected[at..at + BLOCK].copy_from_slice(&block);
            sleep(PAUSE).await;
        }
        self.timed(self.files.close(file)).await;
        expected
    }

    /// Appends to a log, which it syncs only now and then.
    async fn append_lines(&self) -> Vec<u8> {
        let file = self.timed(self.files.open(&self.path("log"))).await;
        let mut expected = Vec::new();
        for round in self.rounds() {
            let line = format!("line {round}\n").into_bytes();
            self.timed(self.files.write_at(file, expected.len(), &line)).await;
            expected.extend(line);
            if round % 16 == 0 {
                self.timed(self.files.fsync(file)).await;
            }
            sleep(PAUSE).await;
        }
        self.timed(self.files.close(file)).await;
        expected
    }

    /// Creates, renames and removes files. Returns the names that remain.
    async fn change_names(&self) -> Vec<String> {
        let mut kept = Vec::new();
        for round in self.rounds() {
            let name = format!("new-{round}");
            let (old, new) = (self.path(&format!("old-{round}")), self.path(&name));
            self.timed(self.files.write(&old, b"")).await;
            self.timed(self.files.rename(&old, &new)).await;
            match round % 4 {
                0 => kept.push(name),
                _ => self.timed(self.files.unlink(&new)).await,
            }
            sleep(PAUSE).await;
        }
        kept
    }

    /// Replaces a file as an editor does, and reads it back.
    async fn replace_value(&self) -> Vec<u8> {
        let (path, next, mut value) = (self.path("value"), self.path("next"), Vec::new());
        for round in self.rounds() {
            value = round.to_string().into_bytes();
            let file = self.timed(self.files.open(&next)).await;
            self.timed(self.files.write_at(file, 0, &value)).await;
            self.timed(self.files.fsync(file)).await;
            self.timed(self.files.close(file)).await;
            self.timed(self.files.rename(&next, &path)).await;
            assert_eq!(self.timed(self.files.read(&path)).await, value);
            sleep(2 * PAUSE).await;
        }
        value
    }

    fn rounds(&self) -> impl Iterator<Item = usize> {
        (0..).take_while(|_| !self.is_over.get())
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.dir)
    }

    async fn timed<T>(&self, call: impl Future<Output = Result<T, Errno>>) -> T {
        let (since, name) = (Instant::now(), std::any::type_name_of_val(&call));
        let answer = call.await.unwrap_or_else(|errno| panic!("{}: {errno}", self.dir));
        if since.elapsed() > Duration::from_secs(1) {
            println!("{}: {name} took {:?}", self.dir, since.elapsed());
        }
        self.longest_wait.set(self.longest_wait.get().max(since.elapsed()));
        answer
    }
}
