//! A property test: random changes, runs that are killed at random system calls, and rsync as the
//! judge. `OKAPIFS_SEED` chooses another story.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, PermissionsExt, lchown, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, UNIX_EPOCH};

use rustix::fs::{CWD, FallocateFlags, FileType, RenameFlags, XattrFlags};
use serde_json::Value;

use super::{HOME, assert_mirrored, killed_at, mirror, mirror_command, rsync_changes};
use crate::common::cluster::{Cluster, OKAPIFS, success, text};
use crate::common::files::Random;
use crate::common::runner::long;
use crate::common::tools::need;

const NAMES: [&str; 5] = ["a", "b", "c", "d", "e"];
/// The calls at which a run may be killed, each with the range of its number. The probe makes the
/// first few of most kinds.
const KILLS: [(&str, Range<u64>); 7] = [
    ("?renameat,renameat2", 1..15),
    ("?renameat,renameat2", 1..6),
    ("linkat", 1..4),
    ("mkdirat", 4..16),
    ("fsync", 1..7),
    ("pwrite64", 3..4),
    ("utimensat", 4..6),
];

pub(super) fn killed_runs_lose_nothing_and_the_next_run_repairs_them() {
    need(&["rsync", "strace", "setfacl"]);
    let cluster = Cluster::new(3, 2, 1);
    let ((mut story, source), copy) = (Story::begin(&cluster), cluster.scratch().join("copy"));
    let (mut kills, mut base) = (0, None::<String>);
    for round in 0..if long() { 200 } else { 16 } {
        story.change(if round == 0 { 60 } else { 25 });
        if let Some(base) = base.take() {
            assert_diff_is_complete(&source, &copy, &base);
        }
        let before = contents(&copy);
        let (calls, nth) = story.draw_kill();
        let is_killed = round % 4 != 3 && {
            let run = mirror_command(&source, &copy, &[]);
            let output = killed_at(&run, calls, nth).output().expect("run");
            assert!(output.status.code() != Some(1), "round {round}: {}", text(&output));
            !output.status.success()
        };
        kills += u32::from(is_killed);
        // Often the source changes again before a run completes.
        if !is_killed || story.random.below(2) == 0 {
            mirror(&source, &copy, &[]);
            base = Some(assert_equals_snapshots(&cluster, &source, &copy));
        }
        assert!(before.is_subset(&contents(&copy)), "round {round} has destroyed a file");
    }
    assert!(kills >= 3, "only {kills} runs were killed");
    assert_mirrored(&source, &copy);
    cluster.assert_clean();
}

pub(super) fn exclusions_hold_across_renames_links_and_kills() {
    need(&["rsync", "strace", "setfacl"]);
    let cluster = Cluster::new(3, 2, 1);
    let ((mut story, source), copy) = (Story::begin(&cluster), cluster.scratch().join("copy"));
    let mut excluded = Vec::<PathBuf>::new();
    for round in 0..if long() { 200 } else { 8 } {
        story.change(if round == 0 { 60 } else { 25 });
        let (before, mut flags) = (contents(&copy), Vec::new());
        if round % 3 == 0 {
            let paths = walk(&source).split_off(1);
            let kinds = [is_dir, is_dir, is_file];
            excluded = kinds.iter().filter_map(|kind| story.pick(&paths, kind).ok()).collect();
            flags.extend(excluded.iter().map(|path| format!("--exclude={}", path.display())));
            flags.extend(excluded.is_empty().then(|| "--exclude-nothing".to_owned()));
        }
        let flags = Vec::from_iter(flags.iter().map(String::as_str));
        if round % 2 == 1 {
            let (calls, nth) = story.draw_kill();
            killed_at(&mirror_command(&source, &copy, &flags), calls, nth).output().expect("run");
            if flags.is_empty() {
                story.change(10);
            }
        }
        mirror(&source, &copy, &flags);
        let hidden = excluded.iter().filter_map(|path| path.strip_prefix(&source).ok());
        let hidden = hidden.map(|path| format!("--filter=hide /{}", path.display()));
        let flags = Vec::from_iter(hidden.chain(["-H".to_owned()]));
        assert_eq!(rsync_changes(&source, &copy, &flags), "", "round {round}: {excluded:?}");
        assert!(before.is_subset(&contents(&copy)), "round {round} has destroyed a file");
    }
}

/// Compares the mirror with the latest snapshot of each volume. Returns that snapshot's name.
fn assert_equals_snapshots(cluster: &Cluster, source: &Path, copy: &Path) -> String {
    let list = |what| {
        let output = cluster.okapifs(&[what, "list", "--json"]);
        serde_json::from_slice::<Vec<Value>>(&output.stdout).expect("JSON")
    };
    let snapshots = list("snapshot");
    let of_root = snapshots.iter().filter(|it| it["volume"] == "/");
    let name = of_root.filter_map(|it| it["name"].as_str()).rfind(|it| it.starts_with("_mirror"));
    let name = name.expect("the mirror has a base");
    let volumes = list("volume");
    let nested = volumes.iter().filter_map(|it| it["path"].as_str()?.strip_prefix("/all/source/"));
    let parts = Vec::from_iter(nested.chain([""]).map(Path::new));
    for part in &parts {
        let below = parts.iter().filter(|other| *other != part);
        let below = below.filter_map(|other| other.strip_prefix(part).ok());
        let mut flags = Vec::from_iter(below.map(|it| format!("--exclude=/{}/*", it.display())));
        flags.push("-H".to_owned());
        let snapshot = source.join(part).join(".snapshot").join(name);
        assert_eq!(rsync_changes(&snapshot, &copy.join(part), &flags), "", "in {part:?}");
    }
    name.to_owned()
}

/// Checks that `diff -0` lists every path at which the source differs from an exact copy of `base`.
fn assert_diff_is_complete(source: &Path, copy: &Path, base: &str) {
    let output = Command::new(OKAPIFS).args(["diff", "-0", "--from", base]).arg(source).output();
    let output = output.expect("it can be run");
    let listed = str::from_utf8(&output.stdout).expect("text");
    let listed = BTreeSet::from_iter(listed.split('\0').map(Path::new));
    let has_lost_volume = text(&output).contains("has left since");
    assert!(output.status.success() || has_lost_volume, "{}", text(&output));
    let is_gone = |path: &Path| source.join(path).symlink_metadata().is_err();
    for line in rsync_changes(source, copy, &["--out-format=%i %n"]).lines() {
        let path = Path::new(line[12..].trim_end_matches('/'));
        let is_listed = listed.contains(path) || has_lost_volume && is_gone(path);
        assert!(is_listed || path == ".", "{line} is not among {listed:?}");
    }
}

/// Returns all paths at and below one, without following links.
fn walk(top: &Path) -> Vec<PathBuf> {
    let mut paths = vec![top.to_owned()];
    if top.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        let entries = fs::read_dir(top).expect("read").map(|entry| entry.expect("read").path());
        paths.extend(BTreeSet::from_iter(entries).iter().flat_map(|path| walk(path)));
    }
    paths
}

/// Returns the contents of all files in a mirror, including those that were set aside.
pub(super) fn contents(copy: &Path) -> BTreeSet<Vec<u8>> {
    let own = ["state", "suspects", "abilities", "volumes", "complete", "lock", "new"]
        .map(|name| copy.join(HOME).join(name));
    let mut paths = walk(copy);
    paths.retain(|path| is_file(path) && !own.iter().any(|own| path.starts_with(own)));
    paths.iter().map(|path| fs::read(path).expect("read")).collect()
}

fn is_file(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_file())
}

fn is_dir(path: &Path) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_dir())
}

pub(super) struct Story {
    random: Random,
    /// Contains `source` and `outside`.
    top: PathBuf,
    volumes: u32,
}

impl Story {
    /// Returns the story and the directory to mirror.
    pub(super) fn begin(cluster: &Cluster) -> (Self, PathBuf) {
        let seed = std::env::var("OKAPIFS_SEED").map_or(1, |seed| seed.parse().expect("a number"));
        println!("mirrors: OKAPIFS_SEED={seed}");
        let top = cluster.mnt().join("all");
        let source = top.join("source");
        for dir in ["source/a", "source/b", "outside"] {
            fs::create_dir_all(top.join(dir)).expect("made");
        }
        let mut story = Self { random: Random::new(seed), top, volumes: 0 };
        story.create_volume(&source.join("a/c"));
        (story, source)
    }

    pub(super) fn draw_kill(&mut self) -> (&'static str, u64) {
        let (calls, numbers) = KILLS[self.random.below(KILLS.len() as u64) as usize].clone();
        (calls, numbers.start + self.random.below(numbers.end - numbers.start))
    }

    fn create_volume(&mut self, path: &Path) {
        self.volumes += 1;
        success(Command::new(OKAPIFS).args(["volume", "create"]).arg(path));
    }

    pub(super) fn change(&mut self, steps: u32) {
        let mut paths = Vec::new();
        for step in 0..steps {
            if step % 5 == 0 {
                paths = [walk(&self.top.join("source")), walk(&self.top.join("outside"))].concat();
            }
            // The story does not know which changes are possible.
            let impossible = [
                libc::ENOENT,
                libc::EEXIST,
                libc::EXDEV,
                libc::EINVAL,
                libc::EISDIR,
                libc::ENOTDIR,
                libc::ENOTEMPTY,
                libc::EBUSY,
            ];
            if let Err(error) = self.step(&paths) {
                assert!(error.raw_os_error().is_some_and(|it| impossible.contains(&it)), "{error}");
            }
        }
    }

    fn pick(
        &mut self,
        paths: &[PathBuf],
        is_wanted: impl Fn(&Path) -> bool,
    ) -> io::Result<PathBuf> {
        let wanted = Vec::from_iter(paths.iter().filter(|path| is_wanted(path)));
        let index = self.random.below(wanted.len().max(1) as u64) as usize;
        wanted.get(index).copied().cloned().ok_or(io::Error::from_raw_os_error(libc::ENOENT))
    }

    fn step(&mut self, paths: &[PathBuf]) -> io::Result<()> {
        let top = self.top.clone();
        let is_movable = |path: &Path| path.parent() != Some(&top);
        let name = NAMES[self.random.below(NAMES.len() as u64) as usize];
        let place = self.pick(paths, is_dir)?.join(name);
        let (any, other) = (self.pick(paths, is_movable)?, self.pick(paths, is_movable)?);
        // Equal sizes and mtimes hide changes from a careless mirror.
        let (bytes, time) = (self.random.bytes(100), UNIX_EPOCH + Duration::from_secs(1000));
        let write =
            |file: File, offset| file.write_all_at(&bytes, offset).and(file.set_modified(time));
        let open = |story: &mut Self| File::options().write(true).open(story.pick(paths, is_file)?);
        match self.random.below(24) {
            0..3 => write(File::create_new(place)?, 0),
            3..5 => fs::create_dir(place),
            5..7 => write(open(self)?, 0),
            7..10 => fs::rename(any, place),
            10..12 => Ok(rustix::fs::renameat_with(CWD, any, CWD, other, RenameFlags::EXCHANGE)?),
            12..14 => fs::hard_link(self.pick(paths, |path| !is_dir(path))?, place),
            14 => {
                if is_dir(&any) && walk(&any).len() < 5 {
                    fs::remove_dir_all(any)
                } else {
                    fs::remove_file(any)
                }
            }
            15 if is_dir(&any) => {
                fs::rename(&any, place).and_then(|()| write(File::create_new(any)?, 0))
            }
            15 => fs::remove_file(&any).and_then(|()| fs::create_dir(any)),
            16 => write(open(self)?, self.random.below(300_000)),
            17 => {
                let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
                Ok(rustix::fs::fallocate(open(self)?, flags, 0, 1 + self.random.below(200_000))?)
            }
            // An identical copy takes the place of what may be a hard link.
            18 => {
                let (old, new) = (self.pick(paths, is_file)?, top.join("new"));
                fs::write(&new, fs::read(&old)?)?;
                File::open(&new)?.set_modified(time).and_then(|()| fs::rename(new, old))
            }
            19 if self.random.below(2) == 0 => symlink(format!("nowhere-{name}"), place),
            19 => Ok(rustix::fs::mknodat(CWD, place, FileType::Fifo, 0o640.into(), 0)?),
            20 if self.volumes < 5 && place.symlink_metadata().is_err() => {
                self.create_volume(&place);
                Ok(())
            }
            20 => lchown(any, Some(self.random.below(3) as u32), Some(7)),
            _ => {
                let path = self.pick(paths, |path| is_file(path) || is_dir(path))?;
                self.change_attributes(&path, &bytes[..4])
            }
        }
    }

    fn change_attributes(&mut self, path: &Path, value: &[u8]) -> io::Result<()> {
        match self.random.below(4) {
            0 => fs::set_permissions(
                path,
                fs::Permissions::from_mode(self.random.below(0o10000) as u32),
            ),
            1 => Ok(rustix::fs::setxattr(path, "user.note", value, XattrFlags::empty())?),
            2 => File::open(path)?
                .set_modified(UNIX_EPOCH + Duration::from_nanos(self.random.next() >> 4)),
            _ => {
                let entry = if is_dir(path) { "u:5:r,d:u:6:rw" } else { "u:5:r" };
                success(Command::new("setfacl").args(["-m", entry]).arg(path));
                Ok(())
            }
        }
    }
}
