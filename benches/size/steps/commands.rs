//! Runs every operator command on a healthy cluster.

use std::fs;

use anyhow::Context;

use super::coverage;
use crate::bench::Bench;
use crate::report::Growth::{self, Constant, Linear};

/// The commands in the order in which they run. Together they leave the cluster as it was.
const COMMANDS: &[(Growth, &str)] = &[
    (Constant, "status"),
    (Constant, "status --long"),
    (Constant, "status --check"),
    (Constant, "status mnt/small/file"),
    (Constant, "safe-to-stop server-3"),
    (Linear, "safe-to-stop server-3 server-4"),
    (Constant, "simulate-loss server-3"),
    (Linear, "simulate-loss server-3 server-4"),
    (Constant, "events"),
    (Constant, "metrics"),
    (Constant, "top -n 1"),
    (Constant, "top --all -n 1"),
    (Constant, "who"),
    (Constant, "who mnt/vm/image"),
    (Constant, "watch mnt --inotify -n 1"),
    (Constant, "config cluster"),
    (Constant, "machine list"),
    (Constant, "monitor list"),
    (Constant, "server list"),
    (Constant, "server maintenance server-3"),
    (Constant, "server maintenance server-3 --end"),
    (Constant, "server weight server-3 100"),
    (Constant, "server class server-3 none"),
    (Constant, "server allow-deleting --all"),
    (Constant, "client list"),
    (Constant, "token new --role client"),
    (Constant, "token list"),
    (Constant, "key save --yes master.key"),
    (Constant, "key load master.key"),
    (Constant, "volume create mnt/volume"),
    (Constant, "volume set mnt/volume --quota 1G"),
    (Linear, "quota set mnt/volume --each-user 1G"),
    (Constant, "quota mnt"),
    (Constant, "volume list"),
    (Constant, "volume delete mnt/volume --yes"),
    (Constant, "snapshot create new mnt"),
    (Constant, "snapshot list"),
    (Constant, "sync mnt"),
    (Constant, "md5sum mnt/small/file"),
    (Constant, "shard inspect some.shard"),
    (Constant, "where mnt/small/file"),
    (Linear, "where mnt/vm/image"),
    (Constant, "why mnt/small/file"),
    (Linear, "why mnt/vm/image"),
    (Constant, "history mnt/small/file"),
    (Constant, "history mnt/vm/image"),
    (Constant, "restore mnt/small/file --snapshot new --dry-run"),
    (Linear, "restore mnt/flat --snapshot old-0 --rollback --dry-run"),
    (Constant, "diff mnt --from new"),
    (Linear, "diff mnt --from old-0"),
    (Constant, "du mnt/small"),
    (Linear, "du mnt"),
    (Linear, "check"),
    (Constant, "snapshot delete new mnt"),
    (Constant, "umount mnt"),
];

/// The commands that read or copy all data.
const COPIES: &[&str] = &["check --data", "mirror mnt/tree copy"];

pub(super) fn run(bench: &mut Bench<'_>) -> anyhow::Result<()> {
    let lines = COMMANDS.iter().map(|(_, line)| line).chain(COPIES);
    let covered = coverage::check_commands(&bench.cluster, &Vec::from_iter(lines.copied()));
    bench.note(covered);

    let disk = &bench.cluster.disks[0];
    let shard = disk.shards(1)?.pop().context("server-1 has no shard")?;
    fs::copy(disk.home.join(shard), bench.cluster.dir.join("some.shard"))?;
    for (growth, line) in COMMANDS {
        bench.command("healthy", &format!("okapifs {line}"), *growth);
    }
    bench.measure("mount", Constant, |cluster, _| cluster.remount())?;
    for line in COPIES {
        bench.copy("healthy", &format!("okapifs {line}"));
    }
    Ok(fs::remove_dir_all(bench.cluster.dir.join("copy"))?)
}
