//! Tests in which programs on two mounts change one file through shared mappings.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use std::process::{Child, Command};

use crate::common::cluster::{Cluster, OKAPIFS, send, success, text};
use crate::common::files::Random;
use crate::common::mounts::{finish, read_line, shell, spawn, two_mounts};
use crate::common::runner::{skip, tests};
use crate::posix::calls::{Mapping, errno};

tests![
    two_dirty_copies_of_a_page_are_merged,
    two_changes_of_one_byte_park_one_page,
    a_full_volume_takes_mapped_pages_but_no_growth,
    okapifs_sync_saves_mapped_pages,
    a_mount_that_ends_saves_mapped_pages,
    down_parks_mapped_pages_in_an_outage: Waits,
    down_parks_the_pages_of_a_waiting_program: Waits,
    a_forced_unmount_parks_the_pages_of_a_waiting_program: Waits,
    down_fails_if_a_detached_mount_cannot_park_its_pages: Waits,
    lmdb_has_readers_on_two_mounts_or_a_writer_on_one,
];

const PYTHON: &str = "/usr/bin/python3";
/// Answers each line, `put KEY` or `get KEY`, with one line.
const LMDB_USER: &str = r#"
import lmdb, sys
try:
    database = lmdb.open("db")
    print("open", flush=True)
    for command, key in map(bytes.split, sys.stdin.buffer):
        with database.begin(write=command == b"put") as transaction:
            found = transaction.put(key, key) if command == b"put" else transaction.get(key) == key
        print(found, flush=True)
except lmdb.Error:
    print("refused")
"#;

fn map(path: &Path) -> (File, Mapping) {
    let file = File::options().read(true).write(true).open(path).expect("opened");
    let length = file.metadata().expect("open").len() as usize;
    let mapping = Mapping::of(&file, length, libc::MAP_SHARED).expect("mapped");
    (file, mapping)
}

/// Changes one page on both mounts before either syncs it, and returns the results of the syncs.
fn change_on_both(mounts: [&Path; 2], changes: [(usize, &str); 2]) -> [i32; 2] {
    fs::write(mounts[0].join("file"), "...........").expect("written");
    let mappings = mounts.map(|mount| map(&mount.join("file")).1);
    mappings.iter().for_each(|mapping| assert_eq!(mapping.bytes(0, 1), b"."));
    for (mapping, (at, text)) in mappings.iter().zip(changes) {
        mapping.write(at, text.as_bytes());
    }
    mappings.each_ref().map(|mapping| mapping.sync().map_or_else(|it| errno::<()>(Err(it)), |()| 0))
}

fn two_dirty_copies_of_a_page_are_merged() {
    let (cluster, one, two) = two_mounts();
    assert_eq!(change_on_both([&one, &two], [(0, "one"), (5, "two")]), [0, 0]);
    for mount in [&one, &two] {
        assert_eq!(shell(mount, "cat file"), "one..two...");
    }
    assert!(!cluster.mount_log().contains("through mmap"));
}

fn two_changes_of_one_byte_park_one_page() {
    let (cluster, one, two) = two_mounts();
    let expected = match change_on_both([&one, &two], [(0, "one"), (2, "two")]) {
        [0, libc::EIO] => "one........",
        [libc::EIO, 0] => "..two......",
        results => panic!("exactly one sync must fail, not {results:?}"),
    };
    for mount in [&one, &two] {
        assert_eq!(shell(mount, "cat file"), expected);
    }
    let page = text(&cluster.okapifs(&["metrics"]));
    let mut counts = page.lines().filter(|line| line.starts_with("okapifs_mapped_conflicts_total"));
    assert!(counts.any(|line| line.ends_with(" 1")), "{page}");
    assert!(cluster.mount_log().contains("through mmap"));
}

fn a_full_volume_takes_mapped_pages_but_no_growth() {
    let (cluster, one, two) = two_mounts();
    let (volume, content) = (one.join("volume"), Random::new(1).bytes(4 << 20));
    fs::create_dir(&volume).expect("made");
    cluster.have_done(&["volume", "create", &volume.to_string_lossy(), "--quota=1M"]);
    shell(&volume, "truncate --size=4M file");
    let (file, mapping) = map(&volume.join("file"));
    mapping.write(0, &content);
    mapping.sync().expect("synced");
    assert!(fs::read(two.join("volume/file")).expect("read") == content);
    assert_eq!(errno(file.set_len(5 << 20)), libc::EDQUOT);
}

/// Starts a program that writes "new" into `file` through a mapping, and runs until its input ends.
/// In this process, each child would inherit the mapping, and write its pages back.
pub(crate) fn change_without_sync(mount: &Path) -> Child {
    let work =
        "import mmap; m = mmap.mmap(7, 3); m[:] = b\"new\"; print(1, flush=True); open(0).read()";
    let mut program = spawn(mount, &format!("exec 7<> file {PYTHON} -c '{work}'"));
    assert_eq!(read_line(&mut program).trim(), "1");
    program
}

fn okapifs_sync_saves_mapped_pages() {
    let (cluster, one, two) = two_mounts();
    fs::write(one.join("file"), "old").expect("written");
    assert_eq!(shell(&two, "cat file"), "old");
    let program = change_without_sync(&one);
    cluster.sync();
    assert_eq!(shell(&two, "cat file"), "new");
    finish(program);
}

fn a_mount_that_ends_saves_mapped_pages() {
    let cluster = Cluster::new(3, 2, 1);
    let force = || drop(success(Command::new(OKAPIFS).args(["umount", "-f"]).arg(cluster.mnt())));
    let ends: [(&str, &dyn Fn()); 2] = [("down", &|| cluster.down()), ("umount -f", &force)];
    for (name, end) in ends {
        fs::write(cluster.mnt().join("file"), "old").expect("written");
        let program = change_without_sync(&cluster.mnt());
        end();
        cluster.up();
        assert_eq!(shell(&cluster.mnt(), "cat file"), "new", "after `{name}`");
        finish(program);
    }
}

/// The first mount needs the monitor to write to the file, because the second one wrote it last.
fn changed_in_an_outage() -> (Cluster, Child) {
    let (cluster, one, two) = two_mounts();
    shell(&two, "printf old > file; sync file");
    let program = change_without_sync(&one);
    send(cluster.unit_pid("monitor-1"), libc::SIGKILL);
    (cluster, program)
}

fn down_parks_mapped_pages_in_an_outage() {
    let (cluster, program) = changed_in_an_outage();
    cluster.down();
    cluster.up();
    assert_eq!(shell(&cluster.mount(1), "cat file"), "new");
    finish(program);
}

fn down_parks_the_pages_of_a_waiting_program() {
    pages_of_a_waiting_program_are_parked(|_| {});
}

fn a_forced_unmount_parks_the_pages_of_a_waiting_program() {
    pages_of_a_waiting_program_are_parked(|mount| {
        success(Command::new(OKAPIFS).args(["umount", "-f"]).arg(mount));
    });
}

/// The program's read locks the first page, which the kernel visits before the changed ones.
fn pages_of_a_waiting_program_are_parked(before_down: fn(&Path)) {
    let (cluster, one, two) = two_mounts();
    shell(&two, "head -c 20M /dev/urandom > file; sync file");
    let work = "import mmap; m = mmap.mmap(7, 0); m.madvise(mmap.MADV_RANDOM); \
                m[19 << 20:] = bytes(1 << 20); print(1, flush=True); input(); m[0]";
    let mut program = spawn(&one, &format!("exec 7<> file {PYTHON} -c '{work}'"));
    assert_eq!(read_line(&mut program).trim(), "1");
    for unit in ["server-1", "server-2", "server-3", "monitor-1"] {
        send(cluster.unit_pid(unit), libc::SIGKILL);
    }
    writeln!(program.stdin.as_mut().expect("piped")).expect("written");
    before_down(&one);
    cluster.down();
    assert!(!program.wait().expect("it ends").success(), "it has read the first page");
    cluster.up();
    shell(&two, "cmp -n 1M -i 19M file /dev/zero");
}

fn down_fails_if_a_detached_mount_cannot_park_its_pages() {
    let (cluster, program) = changed_in_an_outage();
    fs::write(cluster.root().join("run/parked"), "no directory").expect("written");
    success(Command::new("umount").args(["--lazy", "--internal-only"]).arg(cluster.mnt()));
    let down = cluster.okapifs(&["down", &cluster.root().to_string_lossy()]);
    assert!(text(&down).contains("they are lost"), "{}", text(&down));
    assert_eq!((down.status.code(), cluster.pids()), (Some(1), Vec::new()));
    finish(program);
}

fn lmdb_has_readers_on_two_mounts_or_a_writer_on_one() {
    if !Command::new(PYTHON)
        .args(["-c", "import lmdb"])
        .output()
        .is_ok_and(|it| it.status.success())
    {
        skip("python3-lmdb is not installed");
    }
    let (_cluster, one, two) = two_mounts();
    let start = |mount: &Path, expected: &str| {
        let mut user = spawn(mount, &format!("exec {PYTHON} -c '{LMDB_USER}'"));
        assert_eq!(read_line(&mut user).trim(), expected);
        user
    };
    let ask = |user: &mut Child, line: &str| {
        writeln!(user.stdin.as_mut().expect("piped"), "{line}").expect("written");
        read_line(user).trim().to_owned()
    };
    let mut writer = start(&one, "open");
    assert_eq!(ask(&mut writer, "put first"), "True");
    finish(start(&two, "refused"));
    finish(writer);

    let mut users = [start(&one, "open"), start(&two, "open")];
    for line in ["get first", "get first"] {
        assert_eq!(users.each_mut().map(|user| ask(user, line)), ["True", "True"]);
    }
    assert_eq!(users.each_mut().map(|user| ask(user, "put second")), ["refused", "True"]);
    assert_eq!(users.map(finish), ["", ""]);
    let mut reader = start(&one, "open");
    assert_eq!(["get first", "get second"].map(|line| ask(&mut reader, line)), ["True", "True"]);
    finish(reader);
}
