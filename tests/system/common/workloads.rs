//! Real programs that work on one mount in a loop, and whose results are checked through another.
//!
//! Each is a bash script that fails at its first error, and shows progress by printing anything.
//! It runs in its own directory, which is `$THERE` on the other mount. `$LOCAL` is on a local disk.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::Duration;

use super::cluster::Cluster;
use super::runner::{long, skip};
use super::tools::{need, program};
use super::wait_for;
use crate::posix::suites::fsx_config;

/// Long enough for several mounts to create a PostgreSQL cluster at once.
const TIMEOUT: Duration = Duration::from_secs(300);

/// `next` counts the rounds in `n`.
const PRELUDE: &str = r#"
    n=0
    trap 'echo "round $n failed: $BASH_COMMAND"' ERR
    next() {
        until [ -e "$LOCAL/../../go" ]; do : > "$LOCAL/ready"; sleep 0.5; done
        sleep 0.02
        [ ! -e "$LOCAL/enough" ] && echo "round $((++n))"
    }
"#;

const APPENDS: &str = r#"
    exec 3>> open
    while next; do
        echo $n >&3
        echo $n >> reopened
        echo $n | dd of=synced oflag=append,dsync conv=notrunc status=none
    done
    for file in open reopened synced; do seq $n | cmp - "$THERE/$file"; done
"#;

/// In every other round, a write-only descriptor makes fsx bypass the page cache.
const FSX: &str = r#"
    fsx() { "$FSX" -f "$LOCAL/../fsx-$((n % 4)).toml" -P "$LOCAL" -N 50 -S $(($$ + n)) "$@"; }
    while next; do
        if ((n % 2)); then fsx -v file; else fsx -v file 3> file; fi
        fsx "$LOCAL/file"
        cmp "$LOCAL/file" "$THERE/file"
    done
"#;

const SQLITE: &str = r#"
    sqlite3 db 'create table t(x)'
    insert() { sqlite3 -cmd '.timeout 120000' db "insert into t values($n); select 'inserted'"; }
    while next; do
        insert & insert
        wait $!
    done
    [ "$(sqlite3 "$THERE/db" 'pragma integrity_check')" = ok ]
    seq $n | sed p | cmp - <(sqlite3 "$THERE/db" 'select x from t order by x')
"#;

/// One connection in the journal mode `$MODE`, which is nearly always inside a transaction.
const TRANSACTIONS: &str = r#"
    coproc sqlite3 -batch -bail db
    sqlite=$!
    ask() { echo "$1;" >&"${COPROC[1]}"; read -r <&"${COPROC[0]}"; [ "$REPLY" = "$2" ]; }
    ask "pragma journal_mode = $MODE" $MODE
    ask 'create table t(x); begin; select 0' 0
    while next; do
        ask "commit; begin; insert into t values($n); select count(*) from t" $n
    done
    printf 'commit;\n.quit\n' >&"${COPROC[1]}"
    wait $sqlite
    [ "$(sqlite3 "$THERE/db" 'pragma integrity_check')" = ok ]
    seq $n | cmp - <(sqlite3 "$THERE/db" 'select x from t order by x')
"#;

const FLOCK: &str = r#"
    exec 3>> locked
    flock 3
    while next; do
        echo $n >&3
        echo $n >> beside
    done
    flock --nonblock "$THERE/locked" echo 'the lock was lost' && false
    exec 3>&-
    flock "$THERE/locked" true
    for file in locked beside; do seq $n | cmp - "$THERE/$file"; done
"#;

const TAR: &str = r#"
    (
        cd "$LOCAL"
        mkdir -p tree/dir
        for lines in 0 1 100 2000 30000; do seq $lines > tree/dir/$lines; done
        ln tree/dir/1 tree/hard
        ln -s dir/1 tree/soft
        tar -cf tree.tar tree
    )
    while next; do
        tar -xvf "$LOCAL/tree.tar"
        tar -dvf "$LOCAL/tree.tar" -C "$THERE"
        rm -rv tree
    done
"#;

const POSTGRESQL: &str = r#"
    export PGHOST=$LOCAL PGDATABASE=postgres
    pg() { setpriv --reuid nobody --regid 65534 --clear-groups "$POSTGRESQL/$1" "${@:2}"; }
    serve() {
        pg postgres -D "$1" -k "$LOCAL" -h '' -c restart_after_crash=off 2>> "$LOCAL/server.log" &
        server=$!
        until pg pg_isready -q; do kill -0 $server; sleep 0.2; done
    }
    stop() { pg pg_ctl -D "$1" stop; wait $server; }
    trap 'tail "$LOCAL/server.log"' EXIT
    chown nobody "$LOCAL"
    pg initdb -A trust --no-locale --no-sync --data-checksums --wal-segsize 1 "$LOCAL/data" > /dev/null
    # The templates are two thirds of the files.
    printf '%s\n' 'update pg_database set datistemplate = false' 'drop database template'{0,1} |
        pg postgres --single -F -D "$LOCAL/data" postgres
    cp -a "$LOCAL/data" .
    serve data
    pg psql -qc 'create table t(x int primary key)'
    coproc pg psql -qAt -v ON_ERROR_STOP=1
    while next; do
        ((n % 50)) || echo 'checkpoint;' >&"${COPROC[1]}"
        echo "insert into t values($n) returning x;" >&"${COPROC[1]}"
        read -r <&"${COPROC[0]}"
    done
    echo '\q' >&"${COPROC[1]}"
    stop data
    pg pg_checksums "$THERE/data"
    serve "$THERE/data"
    seq $n | cmp - <(pg psql -Atc 'select x from t order by x')
    stop "$THERE/data"
    ! grep -E 'ERROR|PANIC|Input/output' "$LOCAL/server.log"
"#;

/// A group of running programs. PostgreSQL runs only with `--long`.
pub(crate) struct Workloads(Vec<Script>);

impl Workloads {
    /// Starts a group on each mountpoint, and checks it through the cluster's first mount.
    pub(crate) fn start(cluster: &Cluster, mountpoints: &[PathBuf]) -> Vec<Self> {
        let mut all: Vec<Self> =
            mountpoints.iter().map(|at| Self::spawn(cluster, at, &cluster.mnt())).collect();
        begin_loops(cluster.scratch(), all.iter_mut().flat_map(|workloads| &mut workloads.0));
        all
    }

    /// Starts programs that keep their files open or locked. They are spread over the mountpoints,
    /// and checked through `there`.
    pub(crate) fn with_locks(scratch: &Path, mountpoints: &[PathBuf], there: &Path) -> Self {
        need(&["bash", "sqlite3", "flock"]);
        let [rollback, wal] = ["delete", "wal"].map(|mode| format!("MODE={mode}{TRANSACTIONS}"));
        let mut scripts = vec![("rollback", &*rollback), ("wal", &*wal), ("flock", FLOCK)];
        let mut tools = Vec::new();
        if long() {
            scripts.push(("postgresql", POSTGRESQL));
            tools.push(("POSTGRESQL", prepare_postgresql(scratch)));
        }
        let placed = scripts.into_iter().zip(mountpoints.iter().cycle());
        let mut all: Vec<Script> = placed
            .map(|(script, here)| Script::spawn(script, [here, there, scratch], &tools))
            .collect();
        begin_loops(scratch, all.iter_mut());
        Self(all)
    }

    fn spawn(cluster: &Cluster, here: &Path, there: &Path) -> Self {
        need(&["bash", "sqlite3"]);
        let mut scripts =
            vec![("appends", APPENDS), ("fsx", FSX), ("sqlite", SQLITE), ("tar", TAR)];
        let mut tools = vec![("FSX", program("fsx", "0.3.2"))];
        if long() {
            scripts.push(("postgresql", POSTGRESQL));
            tools.push(("POSTGRESQL", prepare_postgresql(cluster.scratch())));
        }
        let home = home(here);
        fs::create_dir_all(cluster.scratch().join(&home)).expect("made");
        for seed in 0..4 {
            let config = cluster.scratch().join(&home).join(format!("fsx-{seed}.toml"));
            // SIGSTOP makes sendfile(2) return early on any filesystem, and fsx then waits forever.
            let sendfile = if long() { "sendfile = 0" } else { "sendfile = 2" };
            fs::write(config, fsx_config(seed).replace("sendfile = 2", sendfile)).expect("written");
        }
        let start = |script| Script::spawn(script, [here, there, cluster.scratch()], &tools);
        Self(scripts.into_iter().map(start).collect())
    }

    /// Waits until every program has got past the call that it is in. In a long run, the faster
    /// ones are stopped meanwhile, or they would take the CPUs from the others.
    pub(crate) fn none_is_stuck(&mut self) {
        thread::scope(|scope| {
            for script in &mut self.0 {
                scope.spawn(move || {
                    let before = script.progress();
                    script.wait_until("makes progress", |script| script.progress() > before);
                    if long() {
                        script.signal(libc::SIGSTOP);
                    }
                });
            }
        });
        self.0.iter().for_each(|script| script.signal(libc::SIGCONT));
        // The next fault should find them in the middle of their calls.
        thread::sleep(Duration::from_millis(30));
    }

    /// Lets the programs finish their rounds and check their results.
    pub(crate) fn finish(self) {
        for script in &self.0 {
            fs::write(script.local.join("enough"), "").expect("written");
        }
        for mut script in self.0 {
            let what = format!("{} ends", script.local.display());
            wait_for(&what, TIMEOUT, || script.has_succeeded().then_some(()));
        }
    }
}

/// Returns the relative path of the directory for the programs of a mount.
fn home(mountpoint: &Path) -> PathBuf {
    Path::new("workloads").join(mountpoint.file_name().expect("a name"))
}

/// No loop begins before all programs are set up, because the loops would starve the setups.
fn begin_loops<'a>(scratch: &Path, scripts: impl Iterator<Item = &'a mut Script>) {
    for script in scripts {
        script.wait_until("is set up", |script| script.local.join("ready").exists());
    }
    fs::write(scratch.join("workloads/go"), "").expect("written");
}

struct Script {
    child: Child,
    local: PathBuf,
}

impl Script {
    /// The roots are the script's own mount, the other mount and a local directory.
    fn spawn((name, script): (&str, &str), roots: [&Path; 3], tools: &[(&str, PathBuf)]) -> Self {
        let [here, there, local] = roots.map(|root| root.join(home(roots[0])).join(name));
        fs::create_dir_all(&here).and_then(|()| fs::create_dir_all(&local)).expect("made");
        let output = File::create(local.join("output")).expect("made");
        let mut bash = Command::new("bash");
        bash.arg("-Eec").arg([PRELUDE, script].concat()).current_dir(here).process_group(0);
        bash.envs(tools.iter().cloned()).env("THERE", there).env("LOCAL", &local);
        bash.stdin(Stdio::null()).stdout(output.try_clone().expect("cloned")).stderr(output);
        Self { child: bash.spawn().expect("bash can be run"), local }
    }

    fn signal(&self, signal: i32) {
        // SAFETY: killpg(3) takes two numbers and touches no memory of ours.
        unsafe { libc::killpg(self.child.id().cast_signed(), signal) };
    }

    fn wait_until(&mut self, what: &str, is_so: impl Fn(&Self) -> bool) {
        wait_for(&format!("{} {what}", self.local.display()), TIMEOUT, || {
            assert!(!self.has_succeeded(), "it has ended early");
            is_so(self).then_some(())
        });
    }

    fn progress(&self) -> u64 {
        fs::metadata(self.local.join("output")).expect("there").len()
    }

    /// Keeps an unfinished script running. Panics with the last lines of one that has failed.
    fn has_succeeded(&mut self) -> bool {
        let Some(status) = self.child.try_wait().expect("ours") else {
            // A child that is being forked gets its group's SIGSTOP, but misses the SIGCONT.
            self.signal(libc::SIGCONT);
            return false;
        };
        let output = fs::read_to_string(self.local.join("output")).expect("read");
        let lines: Vec<&str> = output.lines().collect();
        let last = lines[lines.len().saturating_sub(80)..].join("\n");
        assert!(status.success(), "{} ended with {status}:\n{last}", self.local.display());
        true
    }
}

impl Drop for Script {
    /// Sends SIGTERM, because PostgreSQL would leave its shared memory behind after SIGKILL.
    fn drop(&mut self) {
        if thread::panicking() {
            self.signal(libc::SIGTERM);
            self.signal(libc::SIGCONT);
        }
    }
}

/// Lets PostgreSQL's user enter `scratch`. Returns the directory of the server programs, which
/// Debian keeps out of `PATH`.
fn prepare_postgresql(scratch: &Path) -> PathBuf {
    fs::set_permissions(scratch, fs::Permissions::from_mode(0o755)).expect("changed");
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut dirs = versions.map(|version| version.path().join("bin")).chain(["/usr/bin".into()]);
    dirs.find(|dir| dir.join("initdb").exists())
        .unwrap_or_else(|| skip("PostgreSQL is not installed"))
}
