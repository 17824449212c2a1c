//! Checks the same rules on every filesystem that can be mounted here: a mirror keeps or names
//! everything, shows no user more than the source, and never harms the last good copy.
//!
//! Without `--long`, only [`TYPICAL`] ones are checked. `OKAPIFS_FILESYSTEMS=nfs4,smb` selects
//! others, and `OKAPIFS_SEED` another story.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::Write;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread;

use super::disks::{Disk, FILESYSTEMS, Filesystem};
use super::model::{Story, contents};
use super::{HOME, killed_at, mirror, mirror_command, mirror_fails};
use crate::common::cluster::{Cluster, success, text};
use crate::common::mounts::shell;
use crate::common::runner::long;
use crate::common::tools::need;

/// A filesystem that keeps everything, one that keeps almost nothing, and a remote one.
const TYPICAL: [&str; 3] = ["ext4", "exfat-fuse", "sshfs"];
const ONE_OF_EVERYTHING: &str = "set -e; echo 1 > owned; chown 5:6 owned; chmod 4750 owned
    echo 2 > acl; chmod 600 acl; setfacl -m u:5:rw acl; echo 3 > noted; setfattr -n user.note -v x noted
    echo 4 > linked; ln linked link; ln -s noted soft; chown -h 5 soft; touch -hd 2001-01-01 soft
    mkfifo pipe; truncate -s 2M sparse; mkdir closed; echo 5 > closed/file; chmod 555 closed
    { yes | head -c 8K; echo THIS-BLOCK-ROTS; } > rots";
const ODD_NAMES: [&[u8]; 12] = [
    b"case",
    b"CASE",
    b"dot",
    b"dot.",
    b"Inc./file",
    b"space ",
    b"a:b?",
    b"back\\slash",
    b"new\nline",
    b"caf\xe9",
    b"con",
    &[b'x'; 255],
];

struct Trial {
    disks: Vec<Disk>,
    cluster: Cluster,
}

pub(super) fn mirrors_keep_their_rules_on_every_filesystem() {
    need(&["rsync", "strace", "setfacl", "setfattr"]);
    let chosen = std::env::var("OKAPIFS_FILESYSTEMS").ok();
    let (kinds, skipped): (Vec<&Filesystem>, Vec<_>) =
        FILESYSTEMS.iter().partition(|kind| match &chosen {
            Some(chosen) => chosen.split(',').any(|name| name == kind.name),
            None => (long() || TYPICAL.contains(&kind.name)) && kind.is_available(),
        });
    let skipped = Vec::from_iter(skipped.iter().map(|kind| kind.name));
    writeln!(std::io::stderr(), "mirrors are not tested on {skipped:?}").expect("printed");
    assert!(!kinds.is_empty());
    let cluster = Cluster::new(3, 2, 1);
    let disks = kinds.iter().map(|kind| Disk::new(&cluster, kind.name, kind.mib)).collect();
    let mut trial = Trial { disks, cluster };
    trial.losses_and_a_bad_block();
    trial.odd_names();
    trial.killed_runs();
    trial.a_full_disk_and_an_unreadable_source();
}

impl Trial {
    /// Runs a step on all filesystems at once. It gets the path of the mirror with this name.
    fn each(&self, name: &str, step: impl Fn(&Disk, &Path) + Sync) {
        thread::scope(|scope| {
            for disk in &self.disks {
                let named = thread::Builder::new().name(disk.kind.name.to_owned());
                named.spawn_scoped(scope, || step(disk, &disk.at.join(name))).expect("started");
            }
        });
    }

    fn source(&self, name: &str, script: &str) -> PathBuf {
        let source = self.cluster.mnt().join(name);
        fs::create_dir(&source).expect("made");
        shell(&source, script);
        source
    }

    fn losses_and_a_bad_block(&self) {
        let source = self.source("fixed", ONE_OF_EVERYTHING);
        self.each("fixed", |disk, copy| {
            let said = mirror(&source, copy, &[]);
            let after =
                |start: &'static str| said.lines().filter_map(move |it| it.strip_prefix(start));
            let lost = after("the destination cannot hold ")
                .filter_map(|rest| rest.split(' ').find(|it| *it != "the"));
            let lacks = String::from_iter(after("the destination keeps no "));
            let found = (&*lacks, &*Vec::from_iter(lost).join(" "));
            assert_eq!(found, (disk.kind.lacks, disk.kind.loses), "{said}");
            assert_stored(disk, &source, copy);
            assert_says(&mirror(&source, copy, &[]), "checked 1 path: 0 copied");
            rot(disk);
            assert_says(&mirror(&source, copy, &["--verify"]), ": 1 copied");
        });
        let changes =
            "chmod 640 rots; echo 6 > closed/file; cp -p link new; echo 7 >> new; mv new link";
        shell(&source, changes);
        self.each("fixed", |disk, copy| {
            assert_says(&mirror(&source, copy, &["--in-place"]), ": 2 copied");
            assert_stored(disk, &source, copy);
        });
    }

    fn odd_names(&self) {
        let source = self.source("odd", "mkdir Inc.; echo x > good; ln good 'bad*link'");
        let names = ODD_NAMES.map(|name| Path::new(OsStr::from_bytes(name)));
        for round in 0..2 {
            for (number, name) in names.iter().enumerate() {
                fs::write(source.join(name), format!("{round} {number}")).expect("written");
            }
            self.each("odd", |_, copy| {
                let output = mirror_command(&source, copy, &[]).output().expect("run");
                let said = text(&output);
                assert_eq!(output.status.success(), !said.contains("cannot copy"), "{said}");
                let listed =
                    fs::read_dir(copy).expect("read").map(|it| it.expect("read").file_name());
                let listed = BTreeSet::from_iter(listed.filter(|name| name != HOME));
                assert!(listed.iter().all(|name| source.join(name).exists()), "{listed:?}");
                for name in names.into_iter().chain([Path::new("good")]) {
                    let first = name.iter().next().expect("a name");
                    let shown = [format!("copy {first:?}:"), format!("copy {}:", first.display())];
                    let is_named = first != "good" && shown.iter().any(|it| said.contains(it));
                    let is_copied = listed.contains(first)
                        && fs::read(copy.join(name)).ok() == fs::read(source.join(name)).ok();
                    assert_ne!(is_copied, is_named, "{name:?}: {said}");
                }
            });
        }
        shell(&source, "mv Inc. inc; find . -maxdepth 1 -type f ! -name good ! -name CASE -delete");
        self.each("odd", |disk, copy| {
            mirror(&source, copy, &[]);
            assert_stored(disk, &source, copy);
        });
    }

    fn killed_runs(&self) {
        let (mut story, source) = Story::begin(&self.cluster);
        let mut public = BTreeSet::new();
        for round in 0..if long() { 30 } else { 2 } {
            story.change(if round == 0 { 60 } else { 25 });
            shell(
                &source,
                &format!(
                    "[ -d {round} ] || rm -f {round}; mkdir -p {round} {}; chmod 700 {round}; echo secret {round} > {round}/new",
                    round + 1
                ),
            );
            public.extend(readable(&source));
            let ((calls, nth), flags) =
                (story.draw_kill(), [&[][..], &["--verify"], &["--in-place"]][round % 3]);
            self.each("story", |disk, copy| {
                let before = contents(copy);
                let killed = killed_at(&mirror_command(&source, copy, &[]), calls, nth)
                    .output()
                    .expect("run");
                assert!(killed.status.code() != Some(1), "round {round}: {}", text(&killed));
                assert!(before.is_subset(&contents(copy)), "round {round} has destroyed a file");
                // A share without modes leaves its own files to its administrator.
                let behind =
                    (!disk.kind.lacks.contains("modes")).then(|| disk.dir.join("back/story"));
                let seen =
                    Vec::from_iter(behind.as_deref().into_iter().chain([copy]).map(readable));
                assert!(seen.iter().all(|it| it.is_subset(&public)), "round {round}: {seen:?}");
                mirror(&source, copy, flags);
                assert_stored(disk, &source, copy);
                assert!(flags == ["--in-place"] || before.is_subset(&contents(copy)));
            });
        }
    }

    fn a_full_disk_and_an_unreadable_source(&mut self) {
        let source = self.source("last", "yes old | head -c 200K > file");
        let assert_old = |disk: &Disk, copy: &Path| {
            disk.unmount();
            disk.mount();
            shell(copy, "yes old | head -c 200K | cmp - file");
        };
        self.each("last", |_, copy| drop(mirror(&source, copy, &[])));
        shell(&source, "yes new | head -c 12M > file; echo fits > small");
        self.each("last", |disk, copy| {
            let fill = "n=$(($(stat -fc '%a * %S' .) - 4000000)); [ $n -gt 99000000 ] && fallocate -l $n ballast || head -c $n /dev/zero > ballast; sync ballast";
            shell(&disk.at, &format!("rm -rf */{HOME}/replaced/*; sync -f .; {fill}"));
            mirror_fails(&source, copy, &["--in-place"], "the destination is full");
            assert_old(disk, copy);
            shell(copy, "grep fits small && rm ../ballast");
        });
        shell(&source, "yes new | head -c 150K > file");
        self.cluster.sync();
        let source = self.cluster.add_mount().join("last");
        self.cluster.destroy_servers(&["server-1", "server-2"]);
        self.each("last", |disk, copy| {
            mirror_fails(&source, copy, &["--in-place"], "cannot copy file");
            assert_old(disk, copy);
        });
    }
}

fn assert_says(said: &str, part: &str) {
    assert!(said.contains(part), "{said}");
}

/// Mounts the disk again, so that no cache answers, and compares the mirror with its source.
fn assert_stored(disk: &Disk, source: &Path, copy: &Path) {
    disk.unmount();
    disk.mount();
    let mut rsync = Command::new("rsync");
    rsync.args(["-nic", "--delete", "--info=nonreg0"]).args(disk.kind.rsync.split(' '));
    rsync.arg(format!("--exclude=/{HOME}")).args([source.join(""), copy.join("")]);
    assert_eq!(success(&mut rsync), "");
}

/// Damages a cached copy behind the back of its filesystem, where that is possible.
fn rot(disk: &Disk) {
    let script = match disk.is_local() {
        true => {
            "for at in $(LC_ALL=C grep -abo THIS-BLOCK-ROTS image | cut -d: -f1); do printf x | dd of=image bs=1 seek=$at conv=notrunc; done"
        }
        false => {
            "f=$(find back at -name rots | head -n 1); touch -r $f time; printf x | dd of=$f conv=notrunc; touch -r time $f"
        }
    };
    shell(&disk.dir, script);
}

/// Returns the checksums of the files that an unrelated user can read.
fn readable(dir: &Path) -> BTreeSet<String> {
    let read = "find . -type f -print0 | setpriv --reuid 77 --regid 7 --clear-groups xargs -0r md5sum | cut -c -32";
    let sums = if dir.exists() { shell(dir, read) } else { String::new() };
    sums.lines().map(str::to_owned).collect()
}
