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

/// The programs of one mount. PostgreSQL runs only with `--long`.
pub(crate) struct Workloads(Vec<Script>);

impl Workloads {
    /// Starts them on each mountpoint, and checks them through the cluster's first mount. No loop
    /// begins before all programs are set up, because the loops would starve the setups.
    pub(crate) fn start(cluster: &Cluster, mountpoints: &[PathBuf]) -> Vec<Self> {
        let mut all: Vec<Self> =
            mountpoints.iter().map(|at| Self::spawn(cluster, at, &cluster.mnt())).collect();
        for script in all.iter_mut().flat_map(|workloads| &mut workloads.0) {
            script.wait_until("is set up", |script| script.local.join("ready").exists());
        }
        fs::write(cluster.scratch().join("workloads/go"), "").expect("written");
        all
    }

    fn spawn(cluster: &Cluster, here: &Path, there: &Path) -> Self {
        need(&["bash", "sqlite3"]);
        let mut scripts =
            vec![("appends", APPENDS), ("fsx", FSX), ("sqlite", SQLITE), ("tar", TAR)];
        let mut tools = vec![("FSX", program("fsx", "0.3.2"))];
        if long() {
            scripts.push(("postgresql", POSTGRESQL));
            tools.push(("POSTGRESQL", postgresql()));
            let open = fs::Permissions::from_mode(0o755);
            fs::set_permissions(cluster.scratch(), open).expect("changed");
        }
        let home = Path::new("workloads").join(here.file_name().expect("a name"));
        fs::create_dir_all(cluster.scratch().join(&home)).expect("made");
        for seed in 0..4 {
            let config = cluster.scratch().join(&home).join(format!("fsx-{seed}.toml"));
            // SIGSTOP makes sendfile(2) return early on any filesystem, and fsx then waits forever.
            let sendfile = if long() { "sendfile = 0" } else { "sendfile = 2" };
            fs::write(config, fsx_config(seed).replace("sendfile = 2", sendfile)).expect("written");
        }
        let start = |(name, script): (&str, &str)| {
            let [here, there, local] =
                [here, there, cluster.scratch()].map(|root| root.join(&home).join(name));
            fs::create_dir_all(&here).and_then(|()| fs::create_dir(&local)).expect("made");
            let output = File::create(local.join("output")).expect("made");
            let mut bash = Command::new("bash");
            bash.arg("-Eec").arg([PRELUDE, script].concat()).current_dir(here).process_group(0);
            bash.envs(tools.clone()).env("THERE", there).env("LOCAL", &local);
            bash.stdin(Stdio::null()).stdout(output.try_clone().expect("cloned")).stderr(output);
            Script { child: bash.spawn().expect("bash can be run"), local }
        };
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

struct Script {
    child: Child,
    local: PathBuf,
}

impl Script {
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

/// The directory of PostgreSQL's server programs, which Debian keeps out of `PATH`.
fn postgresql() -> PathBuf {
    let versions = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let mut dirs = versions.map(|version| version.path().join("bin")).chain(["/usr/bin".into()]);
    dirs.find(|dir| dir.join("initdb").exists())
        .unwrap_or_else(|| skip("PostgreSQL is not installed"))
}
