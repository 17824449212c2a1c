//! Tests of recovery from the servers' disks after all monitors are lost.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::files::{Random, assert_same, copy, make_tree};
use crate::common::mounts::shell;
use crate::common::runner::{long, tests};
use crate::common::wait_for;
use rustix::fs::{XattrFlags, getxattr, setxattr};

/// The metadata on the servers is never older.
const BACKED_UP: Duration = Duration::from_secs(60);

tests![
    a_tree_comes_back_from_two_of_three_servers: Quick,
    data_that_is_newer_than_the_backup_is_listed_and_saved: Waits,
];

fn a_tree_comes_back_from_two_of_three_servers() {
    let cluster = Cluster::new(3, 2, 1);
    let scratch = cluster.scratch();
    let (source, tree) = (scratch.join("source"), cluster.mnt().join("tree"));
    let (files, large_mib) = if long() { (5000, 200) } else { (150, 12) };
    make_tree(&source, files, large_mib, 1);
    copy(&source, &tree);
    cluster.sync();
    change(&source);
    change(&tree);
    for name in ["large", ""] {
        success(Command::new("touch").arg("-r").arg(source.join(name)).arg(tree.join(name)));
    }
    setxattr(tree.join("large"), "user.note", b"kept", XattrFlags::empty()).expect("set");
    let inodes = inodes_of_files(&source, &tree);
    cluster.sync();
    cluster.relieve();
    lose_all_but_two_servers(&cluster);
    let servers = ["server-1", "server-3"].map(|name| cluster.root().join(name));

    let out = scratch.join("out");
    let (code, said) = rescue(&servers, &["--out"], &out);
    assert_eq!(code, Some(0), "{said}");
    assert_same(&source, &out.join("tree"));
    let mut note = [0; 16];
    let length = getxattr(out.join("tree/large"), "user.note", &mut note).expect("there");
    assert_eq!(note[..length], *b"kept");

    let nameless = scratch.join("nameless");
    let (code, said) = rescue(&servers, &["--metadata", "none", "--out"], &nameless);
    assert_eq!(code, Some(0), "{said}");
    for (ino, path) in inodes {
        let expected = fs::read(&path).expect("read");
        let found = fs::read(nameless.join(format!("inode-{ino}"))).expect("found by its number");
        let (content, hole) = expected.split_at(found.len().min(expected.len()));
        assert!(content == found && hole == vec![0; hole.len()], "{}", path.display());
    }

    // The same block of both servers: nobody has it any more.
    servers.iter().for_each(|server| damage_large_shards(server));
    let damaged = scratch.join("damaged");
    let (code, said) = rescue(&servers, &["--out"], &damaged);
    assert_eq!(code, Some(1), "{said}");
    assert!(said.contains("tree/large: "), "{said}");
    assert_all_but_listed(&source.join("large"), &damaged.join("tree/large"));
}

fn data_that_is_newer_than_the_backup_is_listed_and_saved() {
    let cluster = Cluster::new(3, 2, 1);
    let (mnt, old) = (cluster.mnt(), cluster.scratch().join("old"));
    shell(&mnt, "echo old | tee changed same kept; sync .");
    wait_for_backups(&cluster);
    fs::copy(cluster.root().join("server-1/backup/metadata"), &old).expect("copied");
    shell(&mnt, "echo later > changed; echo new > new; echo old 1<> same; sync .");
    let inodes = ["changed", "new"].map(|name| fs::metadata(mnt.join(name)).expect("there").ino());
    cluster.kill_everything();

    let (out, old) = (cluster.scratch().join("out"), old.display().to_string());
    let (code, said) = rescue(&[cluster.root()], &["--metadata", &old, "--out"], &out);
    assert!(code == Some(1) && said.contains("changed was written after the backup"), "{said}");
    let [changed, new] = inodes.map(|ino| format!("okapifs-newer/inode-{ino}"));
    let found = shell(&out, &format!("cat changed {changed} {new}; ls okapifs-newer | wc -l"));
    assert_eq!(found, "old\nlater\nnew\n2\n");
}

/// Overwrites, removes and renames; what comes of it is the same on any filesystem, but for times.
fn change(root: &Path) {
    let large = File::options().write(true).open(root.join("large")).expect("opened");
    large.write_all_at(&Random::new(7).bytes(300_000), 5_000_001).expect("written");
    fs::remove_file(root.join("hard 2")).expect("removed");
    fs::rename(root.join("sparse"), root.join("renamed")).expect("renamed");
}

/// The inode in `tree` of each file in `source` that is not all holes, and that file.
fn inodes_of_files(source: &Path, tree: &Path) -> Vec<(u64, PathBuf)> {
    let list = success(Command::new("find").current_dir(source).args(["-name", "file *.dat"]));
    let names = list.lines().chain(["large", "renamed"]);
    let with_content =
        names.filter(|name| fs::metadata(source.join(name)).expect("there").len() > 0);
    let inode = |name: &str| fs::metadata(tree.join(name)).expect("there").ino();
    with_content.map(|name| (inode(name), source.join(name))).collect()
}

/// Waits until the servers know all that was done.
fn wait_for_backups(cluster: &Cluster) {
    let last = "the last thing that was done";
    fs::create_dir(cluster.mnt().join(last)).expect("made");
    let since = Instant::now();
    for server in ["server-1", "server-2", "server-3"] {
        let backup = cluster.root().join(server).join("backup/metadata");
        wait_for("the metadata is backed up", BACKED_UP, || {
            let found = fs::read(&backup).unwrap_or_default();
            found.windows(last.len()).any(|bytes| bytes == last.as_bytes()).then_some(())
        });
    }
    println!("backed up after {:.1} s", since.elapsed().as_secs_f32());
}

/// Waits for the backups, then kills everything and removes what a fire would have taken.
pub(crate) fn lose_all_but_two_servers(cluster: &Cluster) {
    wait_for_backups(cluster);
    cluster.kill_everything();
    for entry in fs::read_dir(cluster.root()).expect("read").flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        if name.starts_with("monitor") || name == "server-2" {
            fs::remove_dir_all(entry.path()).expect("removed");
        }
    }
}

/// Runs `okapifs rescue`; its exit code, and what it said.
pub(crate) fn rescue(servers: &[PathBuf], options: &[&str], out: &Path) -> (Option<i32>, String) {
    let since = Instant::now();
    let mut command = Command::new(OKAPIFS);
    command.args(["rescue", "--shards"]).args(servers).args(options).arg(out);
    let output = command.output().expect("the program can be run");
    println!("rescued in {:.1} s", since.elapsed().as_secs_f32());
    (output.status.code(), text(&output))
}

/// Flips a bit at the same place in each large shard's data.
fn damage_large_shards(server: &Path) {
    // A slow copy may fill no stripe completely.
    const LARGE: u64 = 512 << 10;
    let list = success(Command::new("find").arg(server.join("shards")).args(["-name", "*.shard"]));
    for path in list.lines() {
        let file = File::options().read(true).write(true).open(path).expect("opened");
        let length = file.metadata().expect("there").len();
        if length > LARGE {
            let (at, mut byte) = (length - LARGE + 5 * 4096, [0]);
            file.read_exact_at(&mut byte, at).expect("read");
            file.write_all_at(&[byte[0] ^ 1], at).expect("written");
        }
    }
}

/// What is missing is listed beside the file, and all else is right.
fn assert_all_but_listed(expected: &Path, found: &Path) {
    let list = fs::read_to_string(found.with_extension("incomplete")).expect("a list");
    let mut expected = fs::read(expected).expect("read");
    assert!(!list.is_empty());
    for line in list.lines() {
        let (offset, length) = line.split_once(' ').expect("two numbers");
        let offset: usize = offset.parse().expect("a number");
        expected[offset..][..length.parse().expect("a number")].fill(0);
    }
    assert!(fs::read(found).expect("read") == expected);
}
