//! Creates a cluster on this machine for the benchmark.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use serde_json::Value;
use tempfile::TempDir;

const SERVERS: u32 = 4;
/// Two data shards of a stripe of 8 MiB.
const SHARD_MIB: f64 = 4.0;
/// Between two looks at the cluster's state, and how long it may take to be as it should.
const LOOK: Duration = Duration::from_millis(200);
const PATIENCE: Duration = Duration::from_secs(300);

/// It ends with this value.
pub(crate) struct Cluster {
    program: PathBuf,
    dir: TempDir,
}

impl Cluster {
    /// A new one, below that directory.
    pub(crate) fn start(program: &Path, dir: &Path) -> anyhow::Result<Self> {
        let dir = tempfile::Builder::new().prefix("okapifs-gentle-").tempdir_in(dir)?;
        let cluster = Self { program: program.to_owned(), dir };
        let mut up = Command::new(program);
        up.arg("up").arg(cluster.root()).args(["--detach", "--servers", &SERVERS.to_string()]);
        if !up.arg("--mount").arg(cluster.mount()).stdout(Stdio::null()).status()?.success() {
            bail!("the cluster does not start");
        }
        Ok(cluster)
    }

    /// Where it is mounted.
    pub(crate) fn mount(&self) -> PathBuf {
        self.dir.path().join("mnt")
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("cluster")
    }

    /// Begins to drain one of the servers, which one depends on the round. Returns its name when
    /// that is under way.
    pub(crate) fn drain(&self, round: u32) -> anyhow::Result<String> {
        let server = format!("server-{}", 1 + round % SERVERS);
        self.okapifs(&["server", "drain", &server])?;
        self.wait("it is drained", |status| !status["rebuild"].is_null())?;
        Ok(server)
    }

    /// The server takes data again.
    pub(crate) fn undo_drain(&self, server: &str) -> anyhow::Result<()> {
        self.okapifs(&["server", "drain", server, "--undo"]).map(drop)
    }

    /// Whether nothing is left of what that server had.
    pub(crate) fn is_empty(&self, server: &str) -> anyhow::Result<bool> {
        let status = self.status()?;
        let mut servers = status["servers"].as_array().context("a list")?.iter();
        let server = servers.find(|one| one["name"] == server).context("it is there")?;
        Ok(server["shards_left"] == 0)
    }

    /// How much was moved since the cluster was made.
    pub(crate) fn moved_mib(&self) -> anyhow::Result<f64> {
        let shards = self.status()?["rebuild"]["shards_done"].as_f64();
        Ok(shards.context("nothing is being moved any more")? * SHARD_MIB)
    }

    /// Waits until nothing is being moved.
    pub(crate) fn wait_until_whole(&self) -> anyhow::Result<()> {
        self.wait("all is where it should be", |status| status["rebuild"].is_null())
    }

    fn wait(&self, what: &str, is_so: impl Fn(&Value) -> bool) -> anyhow::Result<()> {
        let since = Instant::now();
        while !is_so(&self.status()?) {
            if since.elapsed() > PATIENCE {
                bail!("not after {} s: {what}", PATIENCE.as_secs());
            }
            thread::sleep(LOOK);
        }
        Ok(())
    }

    fn status(&self) -> anyhow::Result<Value> {
        Ok(serde_json::from_slice(&self.okapifs(&["status", "--json"])?)?)
    }

    /// What an administration command prints.
    fn okapifs(&self, arguments: &[&str]) -> anyhow::Result<Vec<u8>> {
        let mut command = Command::new(&self.program);
        command.arg("--cluster").arg(self.root()).args(arguments).stderr(Stdio::inherit());
        let output = command.output()?;
        if !output.status.success() {
            bail!("okapifs {} failed", arguments.join(" "));
        }
        Ok(output.stdout)
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        let mut down = Command::new(&self.program);
        // What it complains about, it prints.
        down.arg("down").arg(self.root()).stdout(Stdio::null()).status().ok();
    }
}
