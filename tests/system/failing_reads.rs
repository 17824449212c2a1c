//! Tests in which a server's filesystem fails reads or refuses new files, while the server runs on.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use crate::common::cluster::{Cluster, success};
use crate::common::disks::SmallDisk;
use crate::common::files::{Random, files_below};
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

const SOON: Duration = Duration::from_secs(60);

tests![
    a_rebuild_continues_when_read_errors_have_passed: Waits,
    servers_without_free_inodes_are_full
];

/// Makes all reads of a server's present shards fail, until this value is dropped.
struct LooseCable(Child);

impl LooseCable {
    fn of(cluster: &Cluster, server: &str) -> Self {
        let mut strace = Command::new("strace");
        strace.args(["-fqq", "-o", "/dev/null", "-e", "inject=pread64:error=EIO"]);
        for shard in files_below(&cluster.root().join(server).join("shards")) {
            strace.arg("-P").arg(shard);
        }
        Self(strace.arg("-p").arg(cluster.server_pid(server).to_string()).spawn().expect("started"))
    }
}

impl Drop for LooseCable {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).expect("ended");
    }
}

fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = File::create(path)?;
    file.write_all(content).and_then(|()| file.sync_all())
}

fn a_rebuild_continues_when_read_errors_have_passed() {
    need(&["strace"]);
    let mut cluster = Cluster::new(4, 2, 1);
    // The janitor would merge smaller stripes.
    let content = Random::new(1).bytes(2 << 20);
    for number in 0..16 {
        write_synced(&cluster.mnt().join(number.to_string()), &content).expect("written");
    }
    cluster.lose_server("server-4");
    let cable = LooseCable::of(&cluster, "server-1");
    wait_for("a stripe lacks two shards", SOON, || {
        (cluster.status()["stripes"]["unreadable"].as_u64()? > 0).then_some(())
    });
    drop(cable);
    cluster.wait_redundant(SOON);
}

fn servers_without_free_inodes_are_full() {
    let cluster = Cluster::new(3, 2, 1);
    cluster.down();
    let dirs = [1, 2, 3].map(|number| cluster.root().join(format!("server-{number}")));
    let _disks = dirs.each_ref().map(|dir| SmallDisk::under(dir, 1024));
    let limit_inodes = |count: u32| {
        let options = format!("remount,nr_inodes={count}");
        for dir in &dirs {
            success(Command::new("mount").args(["-o", &options]).arg(dir));
        }
    };
    // A server's directories take about 270 inodes, and it keeps 64 in reserve.
    limit_inodes(350);
    cluster.up();
    let content = Random::new(1).bytes(2 << 20);
    let write = |number: u32| write_synced(&cluster.mnt().join(number.to_string()), &content);
    let refused = (0..100).find_map(|number| write(number).err()).expect("the inodes run out");
    assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
    wait_for("`status` says so", SOON, || {
        cluster.status()["reasons"].to_string().contains("full").then_some(())
    });
    // One or two inodes are left, so one more file may fit. Whatever is accepted must be stored.
    let unsynced =
        |number: u32| fs::write(cluster.mnt().join(format!("unsynced-{number}")), &content);
    let refused = (0..4).find_map(|number| unsynced(number).err()).expect("`write` itself refuses");
    assert_eq!(refused.kind(), io::ErrorKind::StorageFull, "{refused}");
    cluster.sync();
    limit_inodes(10_000);
    wait_for("writes work again", SOON, || write(100).ok());
    cluster.down();
}
