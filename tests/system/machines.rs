//! Portability tests for machines that differ from the build machine in their C library, network,
//! disks or installed software.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use crate::common::cluster::{OKAPIFS, need_fuse, success, text};
use crate::common::net::Net;
use crate::common::runner::tests;
use crate::common::tools::need;
use crate::common::wait_for;

tests![
    a_static_program_loads_no_name_service_module,
    a_node_joins_with_its_stable_ipv6_address,
    a_disk_that_shows_keys_to_all_users_is_refused,
    setup_does_not_remove_the_helpers_of_the_package,
    setup_keeps_updatedb_out,
    the_network_hook_suspends_only_before_sleep
];

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Linking all of `okapifs` again takes too long, so a small program gets the one module.
fn a_static_program_loads_no_name_service_module() {
    need_fuse();
    need(&["rustc", "chroot"]);
    let dir = tempfile::tempdir().expect("temporary directory");
    let root = dir.path();
    let module = repository().join("src/runtime/system/name_service.rs");
    let source = format!(
        r#"#[path = {module:?}] mod name_service;
        fn main() {{
            if std::env::args().len() > 1 {{ name_service::avoid_modules_if_static() }}
            print!("{{}}", std::net::ToSocketAddrs::to_socket_addrs("here:1").is_ok());
        }}"#
    );
    fs::write(root.join("lookup.rs"), source).expect("written");
    let flags = ["--edition=2024", "-Ctarget-feature=+crt-static", "lookup.rs"];
    success(Command::new("rustc").args(flags).current_dir(root));
    fs::create_dir(root.join("etc")).expect("made");
    fs::write(root.join("etc/hosts"), "127.0.0.7 here\n").expect("written");
    let order = "hosts: myhostname [UNAVAIL=return] files\n";
    fs::write(root.join("etc/nsswitch.conf"), order).expect("written");
    let finds = |more: &[&str]| success(Command::new("chroot").arg(root).arg("/lookup").args(more));
    assert_eq!(finds(&[]), "false", "by itself glibc tries the module, which is missing here");
    assert_eq!(finds(&["without modules"]), "true");
}

/// Runs a command when it is dropped.
struct CleanUp(Command);

impl CleanUp {
    fn new(program: &str, verb: &str, dir: &Path) -> Self {
        let mut command = Command::new(program);
        command.arg(verb).arg(dir);
        Self(command)
    }
}

impl Drop for CleanUp {
    fn drop(&mut self) {
        drop(self.0.output());
    }
}

fn a_node_joins_with_its_stable_ipv6_address() {
    let net = Net::new(2);
    let dir = tempfile::tempdir().expect("temporary directory");
    let (first, second) = (dir.path().join("first"), dir.path().join("second"));
    let shell = |host, script: &str| success(net.command(host, "sh").args(["-ec", script]));
    shell(1, "ip address add fd00::1/64 dev eth0 nodad");
    shell(
        2,
        "cd /proc/sys/net/ipv6/conf/eth0; echo 2 > use_tempaddr; echo 0 > accept_dad
        ip address add fd00::2/64 dev eth0 nodad mngtmpaddr",
    );
    wait_for("the kernel prefers a temporary address", Duration::from_secs(20), || {
        (!shell(2, "ip route get fd00::1").contains("src fd00::2 ")).then_some(())
    });

    let init = ["init", "--no-start", "--listen", "[fd00::1]"];
    let said = success(net.command(1, OKAPIFS).args(init).arg(&first));
    let token = said.split_whitespace().find(|word| word.starts_with("okapi1")).expect("a token");
    let _down = CleanUp::new(OKAPIFS, "down", &first);
    let log = fs::File::create(dir.path().join("agent.log")).expect("created");
    let mut agent =
        net.command(1, OKAPIFS).arg("agent").arg(&first).stderr(log).spawn().expect("run");
    let join = ["join", "[fd00::1]", token, "--no-start", "--dir"];
    wait_for("it joins", Duration::from_secs(60), || {
        let joined = net.command(2, OKAPIFS).args(join).arg(&second).output().expect("run");
        joined.status.success().then_some(())
    });
    agent.kill().expect("killed");
    agent.wait().expect("it ends");
    let settings = fs::read_to_string(second.join("agent/agent.toml")).expect("read");
    assert!(settings.contains("[fd00::2]:"), "{settings}");
}

fn a_disk_that_shows_keys_to_all_users_is_refused() {
    need_fuse();
    need(&["mkntfs", "ntfs-3g"]);
    let dir = tempfile::tempdir().expect("temporary directory");
    let (image, disk) = (dir.path().join("image"), dir.path().join("disk"));
    fs::File::create(&image).and_then(|file| file.set_len(16 << 20)).expect("created");
    fs::create_dir(&disk).expect("made");
    success(Command::new("mkntfs").args(["--force", "--fast"]).arg(&image));
    success(Command::new("ntfs-3g").args([&image, &disk]));
    let _unmount = CleanUp::new("umount", "--lazy", &disk);
    let init = |node: &Path, disks: &[&Path]| {
        let mut init = Command::new(OKAPIFS);
        init.args(["init", "--no-start", "--listen", "127.0.0.1:0"]).arg(node);
        init.args(disks.iter().map(|disk| format!("--disk={}", disk.display())));
        init.output().expect("run")
    };
    let node = dir.path().join("node");
    for output in [init(&disk.join("node"), &[]), init(&node, &[&disk])] {
        assert!(
            !output.status.success() && text(&output).contains("umask=077"),
            "{}",
            text(&output)
        );
    }
    assert_eq!(success(Command::new("find").arg(&disk).args(["-name", "*.key"])), "");
    assert!(init(&node, &[]).status.success());
}

fn setup(root: &Path, more: &[&str]) {
    success(Command::new(OKAPIFS).args(["setup", "--root"]).arg(root).args(more));
}

fn setup_does_not_remove_the_helpers_of_the_package() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let root = dir.path();
    setup(root, &[]);
    fs::create_dir(root.join("usr/bin")).expect("made");
    fs::write(root.join("usr/bin/okapifs"), "the package's program").expect("written");
    setup(root, &["--remove"]);
    assert!(!root.join("usr/local/bin/okapifs").exists());
    for helper in ["mount", "umount", "mount.fuse", "umount.fuse"] {
        assert!(root.join(format!("sbin/{helper}.okapifs")).exists(), "{helper}");
    }
}

fn setup_keeps_updatedb_out() {
    let root = tempfile::tempdir().expect("temporary directory");
    fs::create_dir(root.path().join("etc")).expect("made");
    let path = root.path().join("etc/updatedb.conf");
    let settings = |types: &str| {
        [b"# caf\xe9 PRUNEFS=\"fuse.okapifs\"\nPRUNEFS = \"", types.as_bytes(), b"\"\n"].concat()
    };
    fs::write(&path, settings("nfs okapifs")).expect("written");
    for _ in 0..2 {
        setup(root.path(), &[]);
        assert_eq!(fs::read(&path).expect("read"), settings("nfs okapifs fuse.okapifs"));
    }
    setup(root.path(), &["--remove"]);
    assert_eq!(fs::read(&path).expect("read"), settings("nfs okapifs"));
}

fn the_network_hook_suspends_only_before_sleep() {
    let dir = tempfile::tempdir().expect("temporary directory");
    let root = dir.path();
    setup(root, &[]);
    for (name, script) in [("busctl", "echo \"b $SLEEPING\""), ("okapifs", "echo \"$@\"")] {
        fs::write(root.join(name), format!("#!/bin/sh\n{script}\n")).expect("written");
        fs::set_permissions(root.join(name), fs::Permissions::from_mode(0o755)).expect("set");
    }
    let hook = |sleeping| {
        let mut hook =
            Command::new(root.join("etc/NetworkManager/dispatcher.d/pre-down.d/okapifs"));
        success(hook.args(["eth0", "pre-down"]).env("PATH", root).env("SLEEPING", sleeping))
    };
    assert_eq!([hook("true"), hook("false")], ["suspend\n", ""]);
}
