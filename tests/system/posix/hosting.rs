//! Tests of file handles, overlayfs and idmapped mounts.

use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, FromRawFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use super::calls::{self, errno};
use crate::common::cluster::{Cluster, OKAPIFS, text};
use crate::common::mounts::{shell, shell_as};
use crate::common::runner::skip;
use crate::common::tools::need;
use crate::common::wait_for;

/// A `struct file_handle` with room for any handle.
#[repr(C)]
struct Handle {
    length: u32,
    kind: i32,
    bytes: [u8; 128],
}

impl Handle {
    fn of(path: &Path) -> Self {
        let path = CString::new(path.as_os_str().as_bytes()).expect("no zero byte");
        let (mut handle, mut mount) = (Self { length: 128, kind: 0, bytes: [0; 128] }, 0_i32);
        // SAFETY: all pointers are valid during the call, and `length` is the room in `handle`.
        let done = unsafe {
            libc::syscall(
                libc::SYS_name_to_handle_at,
                libc::AT_FDCWD,
                path.as_ptr(),
                &raw mut handle,
                &raw mut mount,
                0,
            )
        };
        assert_eq!(done, 0, "{}", io::Error::last_os_error());
        handle
    }

    fn open(&self, mount: &Path) -> io::Result<File> {
        let (mount, flags) = (File::open(mount)?, libc::O_RDONLY | libc::O_CLOEXEC);
        // SAFETY: the handle is valid during the call, and a descriptor that it returns is ours.
        unsafe {
            match libc::syscall(
                libc::SYS_open_by_handle_at,
                mount.as_raw_fd(),
                &raw const *self,
                flags,
            ) {
                -1 => Err(io::Error::last_os_error()),
                opened => Ok(File::from_raw_fd(opened as i32)),
            }
        }
    }

    fn read(&self, mount: &Path) -> String {
        let mut text = String::new();
        self.open(mount).expect("opened").read_to_string(&mut text).expect("read");
        text
    }
}

pub(crate) fn a_file_handle_works_on_every_mount() {
    let mut cluster = Cluster::new(3, 2, 1);
    let mnt = cluster.mnt();
    shell(&mnt, "mkdir -p a/b/c inside; echo kept > a/b/c/file; echo 1 > one; echo 2 > two");
    shell(&mnt, &format!("{OKAPIFS} snapshot create S ."));
    let [file, dir, removed] =
        ["a/b/c/file", "a/b/c", "one"].map(|path| Handle::of(&mnt.join(path)));
    shell(&mnt, "mv a/b moved; rm one; sync .");

    // A new mount has nothing cached, like one after a restart or on another machine.
    let other = cluster.add_mount();
    assert_eq!(file.read(&other), "kept\n");
    let opened = dir.open(&other).expect("opened");
    let path = fs::read_link(format!("/proc/self/fd/{}", opened.as_raw_fd())).expect("read");
    assert_eq!(path, other.join("moved/c"));
    shell(&mnt, "echo changed > moved/c/file");
    assert_eq!(file.read(&other), "changed\n");
    assert_eq!(errno(removed.open(&other)), libc::ESTALE);

    // A handle does not say by which path an old version was reached, which decides who may read
    // it.
    let past = cluster.mount_root_with("snapshot=S");
    assert_eq!(errno(file.open(&past)), libc::ESTALE);
    assert_eq!(Handle::of(&past.join("a/b/c/file")).read(&past), "kept\n");

    // These two mounts give the same number to different files.
    let [first, second] = [(); 2].map(|()| cluster.mount_root_with("inode32"));
    let (one, two) = (first.join(".snapshot/S/one"), second.join(".snapshot/S/two"));
    let number = |path: &Path| fs::metadata(path).expect("it is there").ino();
    assert_eq!(number(&one), number(&two));
    assert_eq!(errno(Handle::of(&one).open(&second)), libc::ESTALE);

    let monitor = cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
    let config = cluster.root().join("client").display().to_string();
    let inside = cluster.mount_as(&config, &format!("{monitor}:/inside"));
    assert_eq!(errno(dir.open(&inside)), libc::ESTALE);
}

/// Tries to take the lock with which a process begins to use a SQLite index.
fn join(file: &File) -> bool {
    let (l_type, l_whence) = (libc::F_RDLCK as i16, libc::SEEK_SET as i16);
    let lock = libc::flock { l_type, l_whence, l_start: 128, l_len: 1, l_pid: 0 };
    // SAFETY: the lock is valid during the call.
    unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_SETLK, &raw const lock) == 0 }
}

pub(crate) fn the_guards_know_the_name_of_a_file_that_is_found_by_handle() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (mnt, other) = (cluster.mnt(), cluster.add_mount());
    shell(&mnt, "touch db-shm linked-shm records; ln linked-shm backup");
    for (name, is_shared) in [("db-shm", false), ("linked-shm", false), ("records", true)] {
        let first = File::open(mnt.join(name)).expect("opened");
        let second = Handle::of(&mnt.join(name)).open(&other).expect("opened");
        assert_eq!([join(&first), join(&second)], [true, is_shared], "{name}");
    }
}

/// A thread with the name of the NFS server takes the lock of a SQLite user for two clients.
pub(crate) fn a_sqlite_index_that_is_found_by_handle_admits_one_client() {
    let mut cluster = Cluster::new(3, 2, 1);
    let (mnt, export) = (cluster.mnt(), cluster.add_mount());
    shell(&mnt, "touch db-shm records");
    let serve = move || {
        let index = Handle::of(&mnt.join("db-shm"));
        let clients = [(); 2].map(|()| index.open(&export).expect("opened"));
        assert_eq!(clients.each_ref().map(join), [true, false]);
        let clients = [(); 2].map(|()| File::open(export.join("records")).expect("opened"));
        assert_eq!(clients.each_ref().map(join), [true, true], "another file is shared");
    };
    let server = std::thread::Builder::new().name("lockd".into()).spawn(serve).expect("started");
    server.join().expect("the guard has held");
}

pub(crate) fn overlayfs_has_its_upper_directory_on_a_mount() {
    need(&["unshare"]);
    let mut cluster = Cluster::new(3, 2, 1);
    let (mnt, other) = (cluster.mnt(), cluster.add_mount());
    shell(
        &mnt,
        "mkdir -p lower/dir upper work merged; cd lower; echo text | tee moved removed changed dir/file",
    );
    let overlay = |script: &str| {
        let mount = "mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work overlay merged";
        shell(&mnt, &format!("unshare --mount sh -ec '{mount}; cd merged; {script}'"))
    };
    // Overlayfs has to delete what a crash has left in its work directory.
    shell(&other, "mkdir work/work; touch 'work/work/#1f'; sync work/work");
    overlay("mv moved new; rm removed; echo more >> changed; rm -r dir; mkdir dir");
    assert_eq!(shell(&other, "ls work/work | grep -c 1f; find work -type f"), "0\n");
    overlay("echo 1 > one; echo 2 > two; sync .");
    shell(&other, "ls upper");
    overlay("mv one two; rm two");
    assert_eq!(
        overlay("ls . dir; cat new changed"),
        ".:\nchanged\ndir\nnew\n\ndir:\ntext\ntext\nmore\n"
    );
    assert_eq!(shell(&other, "stat -c '%F %t:%T' upper/moved"), "character special file 0:0\n");

    // A rename that is refused leaves no whiteout, and one whose whiteout is refused does not
    // happen.
    let keeping = libc::RENAME_WHITEOUT | libc::RENAME_NOREPLACE;
    shell(&mnt, &format!("{OKAPIFS} volume create --quota-files 3 full; touch full/one full/two"));
    let [one, two, three] = ["one", "two", "three"].map(|name| mnt.join("full").join(name));
    assert_eq!(errno(calls::rename(&one, &two, keeping)), libc::EEXIST);
    assert_eq!(errno(calls::rename(&one, &three, keeping)), libc::EDQUOT);
    assert_eq!(shell(&other, "find full -type f | sort"), "full/one\nfull/two\n");
    cluster.assert_clean();
}

/// Mounts `source` at `target` again, with 100,000 added to every owner.
fn mount_shifted(source: &Path, target: &Path) -> io::Result<()> {
    let mut holder =
        Command::new("unshare").args(["--user", "cat"]).stdin(Stdio::piped()).spawn()?;
    let process = Path::new("/proc").join(holder.id().to_string());
    wait_for("it has its namespace", Duration::from_secs(20), || {
        fs::write(process.join("uid_map"), "0 100000 65536").ok()
    });
    fs::write(process.join("gid_map"), "0 100000 65536")?;
    let namespace = File::open(process.join("ns/user"))?;
    holder.wait()?;
    let tree = open_tree(
        rustix::fs::CWD,
        source,
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC,
    )?;
    // The fields of `struct mount_attr`.
    let attr: [u64; 4] = [libc::MOUNT_ATTR_IDMAP, 0, 0, namespace.as_raw_fd() as u64];
    // SAFETY: both pointers are valid during the call, and the size argument matches `attr`.
    let done = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            tree.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            attr.as_ptr(),
            size_of_val(&attr),
        )
    };
    if done != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(move_mount(tree, "", rustix::fs::CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

pub(crate) fn an_idmapped_mount_shifts_owners() {
    need(&["unshare", "fallocate"]);
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").expect("read");
    if Vec::from_iter(release.split('.').take(2).flat_map(str::parse::<u32>)) < vec![6, 12] {
        skip("FUSE has idmapped mounts from Linux 6.12 on");
    }
    let mut cluster = Cluster::new(3, 2, 1);
    let (plain, mnt) = (cluster.mnt(), cluster.mount_root_with("idmap"));
    shell(&mnt, "mkdir -m 777 shared shifted");
    // The cluster unmounts it together with the mount that it is in.
    let shifted = mnt.join("shifted");
    assert_eq!(errno(mount_shifted(&plain.join("shared"), &shifted)), libc::EINVAL);
    mount_shifted(&mnt.join("shared"), &shifted).expect("mounted");
    let run = |user: u32, dir: &Path, line: &str| {
        let output = shell_as(user, &[user], dir, line);
        if output.status.success() { Ok(text(&output)) } else { Err(text(&output)) }
    };
    assert_eq!(
        run(100_005, &shifted, "echo text > file; stat -c %u file"),
        Ok("100005\n".to_owned())
    );
    assert_eq!(shell(&plain, "stat -c %u shared/file"), "5\n");

    // The requests of this mount carry no user, and yet it tells users apart.
    shell(&mnt, &format!("{OKAPIFS} snapshot create S .; chmod 4700 shared/file"));
    let read_old = |user| run(user, &mnt, "cat .snapshot/S/shared/file");
    assert_eq!([0, 5, 6].map(|user| read_old(user).is_ok()), [true, true, false]);
    let mode_after =
        |user| run(user, &mnt, "fallocate -l 9000 shared/file; stat -c %a shared/file");
    assert_eq!([0, 5].map(mode_after), ["4700\n", "700\n"].map(|mode| Ok(mode.to_owned())));
}
