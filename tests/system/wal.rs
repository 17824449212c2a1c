//! Tests in which two mounts compete for a SQLite database, mostly in WAL mode.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::{MetadataExt, chown};
use std::path::Path;
use std::process::{Child, ChildStdout};
use std::time::Duration;

use crate::common::cluster::Cluster;
use crate::common::daemons::{Mount, need_resend};
use crate::common::hosts::{CLIENT, Hosts};
use crate::common::mounts::{shell, spawn, two_mounts};
use crate::common::runner::{only_if_long, tests};
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    a_database_moves_when_its_holder_ends,
    a_holder_keeps_its_database_while_daemons_are_replaced,
    a_chown_to_the_same_owner_leaves_an_index_alone,
    nowalguard_lets_a_second_mount_in,
    a_file_server_has_a_database_for_one_process_at_a_time: Waits,
    a_refused_connection_works_once_the_holder_has_closed: Waits,
    a_holder_that_was_cut_off_overwrites_no_commit: Waits,
    a_writer_that_was_cut_off_leaves_the_winners_journal_alone: Waits,
];

const SOON: Duration = Duration::from_secs(90);
const INSERT: &str = "INSERT INTO rows VALUES(randomblob(3000));";
const REFUSAL: &str = "locking protocol";

/// A running `sqlite3`, which is killed when this is dropped.
struct Connection(Child, BufReader<ChildStdout>);

impl Connection {
    fn open(dir: &Path) -> Self {
        Self::open_with("sqlite3", dir)
    }

    fn open_with(program: &str, dir: &Path) -> Self {
        need(&["sqlite3"]);
        let mut child = spawn(dir, &format!("exec {program} -batch db 2>&1"));
        let output = BufReader::new(child.stdout.take().expect("piped"));
        Self(child, output)
    }

    /// Creates a database with one row. Its commits are synced, which is SQLite's default.
    fn create(dir: &Path) -> Self {
        fs::create_dir_all(dir).expect("made");
        let mut new = Self::open(dir);
        assert_eq!(new.run("PRAGMA journal_mode = WAL; CREATE TABLE rows(filling);"), "wal");
        new.insert();
        new
    }

    fn send(&mut self, statements: &str) {
        writeln!(self.0.stdin.as_ref().expect("piped"), "{statements}\n.print end").expect("sent");
    }

    fn answer(&mut self) -> String {
        let lines = (&mut self.1).lines().map(|line| line.expect("read")).chain(["died".into()]);
        Vec::from_iter(lines.take_while(|line| line != "end")).join(" ")
    }

    fn run(&mut self, statements: &str) -> String {
        self.send(statements);
        self.answer()
    }

    fn insert(&mut self) {
        assert_eq!(self.run(INSERT), "");
    }

    /// Waits for an insertion that was sent, and repeats it for as long as it is refused.
    fn finish_insert(&mut self) {
        let answer = wait_for("the database is free", SOON, || {
            let answer = self.answer();
            if !answer.contains(REFUSAL) {
                return Some(answer);
            }
            self.send(INSERT);
            None
        });
        assert_eq!(answer, "");
    }

    #[track_caller]
    fn has_rows(&mut self, count: usize) {
        let answer = self.run("PRAGMA integrity_check; SELECT count(*) FROM rows;");
        assert_eq!(answer, format!("ok {count}"));
    }

    fn close(mut self) {
        self.0.wait().expect("it ends with its input");
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // This fails only if the program has ended already.
        drop(self.0.kill().and_then(|()| self.0.wait()));
    }
}

/// Starts an insertion on the cluster's first mount, and waits until that mount refuses it.
fn compete(cluster: &Cluster, dir: &Path) -> Connection {
    let mut rival = Connection::open(dir);
    rival.send(INSERT);
    wait_for("the mount refuses", SOON, || (logged_refusals(cluster, dir) > 0).then_some(()));
    rival
}

fn logged_refusals(cluster: &Cluster, dir: &Path) -> usize {
    let index = fs::metadata(dir.join("db-shm")).expect("there").ino();
    cluster.mount_log().matches(&format!("inode {index}: a SQLite database")).count()
}

fn a_database_moves_when_its_holder_ends() {
    let (cluster, here, there) = two_mounts();
    cluster.save_key();
    let volume = there.join("encrypted");
    cluster.have_done(&["volume", "create", "--encrypt-names", &volume.to_string_lossy()]);
    for dir in ["closed", "killed", "encrypted/closed", "encrypted/killed"] {
        let (here, there) = (here.join(dir), there.join(dir));
        let end = if dir.ends_with("closed") { Connection::close } else { drop };
        let mut holder = Connection::create(&there);
        let mut rival = compete(&cluster, &here);
        holder.insert();
        holder.has_rows(2);
        assert_eq!(holder.run(&format!("BEGIN; {INSERT}")), "");
        end(holder);
        rival.finish_insert();
        rival.has_rows(3);
        assert_eq!(logged_refusals(&cluster, &here), 1);
        end(rival);
        Connection::open(&there).has_rows(3);
    }
}

fn a_holder_keeps_its_database_while_daemons_are_replaced() {
    need_resend();
    let (cluster, here, there) = two_mounts();
    let mut holder = Connection::create(&there);
    let mut rival = compete(&cluster, &here);
    for replace in [Mount::upgrade, Mount::crash] {
        assert_eq!(holder.run(&format!("BEGIN; {INSERT}")), "");
        [&here, &there].iter().for_each(|at| replace(&Mount::of(&cluster, at)));
        assert_eq!(holder.run("COMMIT;"), "");
    }
    Connection::open(&there).has_rows(3);
    holder.close();
    rival.finish_insert();
    rival.has_rows(4);
}

/// SQLite repeats this call while it is refused, and each real change would stall the holder.
fn a_chown_to_the_same_owner_leaves_an_index_alone() {
    let (_cluster, here, there) = two_mounts();
    for (name, uid, is_changed) in [("a-shm", 0, false), ("b-shm", 7, true), ("c", 0, true)] {
        fs::write(there.join(name), "").expect("written");
        let ctime = || fs::metadata(here.join(name)).map(|it| (it.ctime(), it.ctime_nsec()));
        let before = ctime().expect("there");
        chown(here.join(name), Some(uid), Some(0)).expect("changed");
        assert_eq!(ctime().expect("there") != before, is_changed, "{name}");
    }
}

fn nowalguard_lets_a_second_mount_in() {
    let mut cluster = Cluster::new(3, 2, 1);
    let unguarded = cluster.mount_root_with("nowalguard");
    let _holder = Connection::create(&cluster.mnt());
    Connection::open(&unguarded).has_rows(1);
}

/// A `sqlite3` with the name of Samba's process stands in for each client of an export.
fn a_file_server_has_a_database_for_one_process_at_a_time() {
    let cluster = Cluster::new(3, 2, 1);
    shell(cluster.scratch(), "ln -s $(command -v sqlite3) smbd");
    let (dir, smbd) = (cluster.mnt(), cluster.scratch().join("smbd").display().to_string());
    let (local, mut first) = (Connection::create(&dir), Connection::open_with(&smbd, &dir));
    let answer = first.run(INSERT);
    assert!(answer.contains(REFUSAL), "{answer}");
    local.close();
    first.insert();

    let mut others = [Connection::open_with(&smbd, &dir), Connection::open(&dir)];
    for other in &mut others {
        let answer = other.run(INSERT);
        assert!(answer.contains(REFUSAL), "{answer}");
    }
    first.close();
    others[0].has_rows(2);
}

fn a_refused_connection_works_once_the_holder_has_closed() {
    only_if_long("SQLite tries for ten seconds");
    let (_cluster, here, there) = two_mounts();
    let (holder, mut reader) = (Connection::create(&there), Connection::open(&here));
    let answer = reader.run("SELECT count(*) FROM rows;");
    assert!(answer.contains(REFUSAL), "{answer}");
    holder.close();
    reader.has_rows(1);
}

fn a_holder_that_was_cut_off_overwrites_no_commit() {
    only_if_long("it waits for a session to end");
    let mut hosts = Hosts::of(CLIENT, 3);
    let (here, there) = (hosts.mnt(), hosts.mount(4));
    // The names say when each holder commits: during the outage, or after it.
    let dirs = ["during", "after"];
    let mut holders = dirs.map(|dir| Connection::create(&here.join(dir)));
    for holder in &mut holders {
        assert_eq!(holder.run(&format!("BEGIN; {INSERT}")), "");
    }
    hosts.net.cut(CLIENT);
    holders[0].send("COMMIT;");
    let mut rivals = dirs.map(|dir| Connection::open(&there.join(dir)));
    for rival in &mut rivals {
        rival.send(INSERT);
        rival.finish_insert();
        rival.insert();
    }
    hosts.net.heal();
    wait_for("the mount has recovered", SOON, || fs::write(here.join("probe"), "").ok());
    // Without these pages in the cache, the holder would die of SIGBUS before it writes.
    fs::read(here.join("after/db-shm")).expect("read");
    holders[1].send("COMMIT;");
    for ((dir, mut holder), mut rival) in dirs.into_iter().zip(holders).zip(rivals) {
        assert_ne!(holder.answer(), "", "the commit {dir} the outage must fail");
        holder.close();
        rival.insert();
        // The next user of a killed program's database has only the log to go by.
        drop(rival);
        Connection::open(&there.join(dir)).has_rows(4);
        // After losing unsaved pages of an index, the mount refuses truncations for a while.
        wait_for("the database moves back", SOON, || {
            let rows = Connection::open(&here.join(dir)).run("SELECT count(*) FROM rows;");
            (!rows.contains("disk I/O error")).then(|| assert_eq!(rows, "4"))
        });
    }
}

fn a_writer_that_was_cut_off_leaves_the_winners_journal_alone() {
    only_if_long("it waits for a session to end");
    let mut hosts = Hosts::of(CLIENT, 3);
    let (here, there) = (hosts.mnt(), hosts.mount(4));
    // A loser without a first change opens its journal only after the outage.
    let cases = ["delete", "truncate", "persist"].map(|mode| [(mode, INSERT), (mode, "")]).concat();
    let losers = Vec::from_iter(cases.iter().enumerate().map(|(number, (mode, first))| {
        let dir = number.to_string();
        fs::create_dir(here.join(&dir)).expect("made");
        let mut loser = Connection::open(&here.join(&dir));
        let setup = format!("PRAGMA journal_mode = {mode}; CREATE TABLE rows(filling); {INSERT}");
        assert_eq!(loser.run(&format!("{setup} BEGIN IMMEDIATE; {first}")), *mode);
        (there.join(dir), loser)
    }));
    // A lost write would make the mount refuse removals anyway.
    fs::File::open(&here).and_then(|dir| dir.sync_all()).expect("synced");
    hosts.net.cut(CLIENT);
    let winners = Vec::from_iter(losers.iter().map(|(dir, _)| {
        let mut winner = Connection::open(dir);
        assert_eq!(winner.run(&format!(".timeout 90000\nBEGIN IMMEDIATE; {INSERT}")), "");
        winner
    }));
    hosts.net.heal();
    wait_for("the mount has recovered", SOON, || fs::write(here.join("probe"), "").ok());
    for ((dir, mut loser), mut winner) in losers.into_iter().zip(winners) {
        let journal = || fs::read(dir.join("db-journal")).expect("the winner has a journal");
        let before = journal();
        assert_ne!(loser.run(&format!("{INSERT} COMMIT;")), "");
        loser.close();
        assert!(journal() == before, "the journal in {} has changed", dir.display());
        assert_eq!(winner.run("COMMIT;"), "");
        winner.has_rows(2);
    }
}
