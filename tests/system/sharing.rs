//! Tests in which programs on two mounts use one file at the same time.

use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::Path;
use std::sync::Barrier;
use std::thread;
use std::time::Duration;

use crate::common::daemons::need_resend;
use crate::common::files::Random;
use crate::common::mounts::{count, shell, two_mounts};
use crate::common::runner::tests;
use crate::common::wait_until;
use crate::posix::calls::Mapping;
use crate::seeded::calls::{USER, as_user};
use crate::seeded::shared::Phase;

tests![
    racing_programs_get_no_errors_and_no_timeouts,
    a_racing_creation_opens_no_forbidden_file,
    a_mapping_shows_a_local_write_that_has_waited,
    a_second_read_comes_from_the_page_cache,
    a_chown_of_a_shared_file_needs_one_request,
    a_chmod_that_races_with_a_chown_leaves_no_setuid_bit,
];

fn racing_programs_get_no_errors_and_no_timeouts() {
    need_resend();
    let (_cluster, one, two) = two_mounts();
    make_common_directory(&one);
    for phase in Phase::ALL {
        let paths = [&one, &two].map(|mount| mount.join(format!("common/{phase:?}")));
        let content = phase.run(&paths, &mut Random::new(1));
        assert!(paths.iter().all(|path| fs::read(path).expect("read") == content), "{phase:?}");
    }
}

fn a_racing_creation_opens_no_forbidden_file() {
    let (_cluster, one, two) = two_mounts();
    make_common_directory(&one);
    let open = |mount: &Path, name: usize| {
        let mut options = File::options();
        options.write(true).create(true).mode(0o644).open(mount.join(format!("common/{name}")))
    };
    for name in 0..50 {
        let opened = thread::scope(|scope| {
            let user = scope.spawn(|| as_user(USER, || open(&two, name)));
            open(&one, name).expect("root may write");
            user.join().expect("no panic")
        });
        match opened {
            Ok(file) => assert_eq!(file.metadata().expect("open").uid(), USER),
            Err(error) => assert_eq!(error.kind(), ErrorKind::PermissionDenied),
        }
    }
}

fn a_mapping_shows_a_local_write_that_has_waited() {
    let (_cluster, one, two) = two_mounts();
    for name in (0..30).map(|round| round.to_string()) {
        fs::write(one.join(&name), vec![0; 60_000]).expect("written");
        let start = Barrier::new(2);
        let write_and_watch = |mount: &Path, at: usize| {
            let path = mount.join(&name);
            let writer = File::options().read(true).write(true).open(&path).expect("opened");
            let reader = File::open(&path).expect("opened");
            let mapping = Mapping::locked(&reader, 4096).expect("mapped");
            start.wait();
            thread::scope(|scope| {
                let write =
                    scope.spawn(|| writer.write_all_at(b"new data", at as u64).expect("written"));
                while !write.is_finished() {
                    mapping.bytes(0, 1);
                    thread::sleep(Duration::from_millis(2));
                }
            });
            wait_until("the mapping shows the write", Duration::from_secs(10), || {
                if mapping.bytes(at, 8) == b"new data" {
                    Ok(())
                } else {
                    Err(format!("in round {name}"))
                }
            });
        };
        thread::scope(|scope| {
            scope.spawn(|| write_and_watch(&two, 8));
            write_and_watch(&one, 0);
        });
        assert_eq!(fs::read(two.join(&name)).expect("read")[..16], *b"new datanew data");
    }
}

fn a_second_read_comes_from_the_page_cache() {
    let (cluster, one, two) = two_mounts();
    fs::write(one.join("file"), Random::new(1).bytes(1 << 20)).expect("written");
    cluster.sync();
    fs::read(two.join("file")).expect("read");
    // An open drops the pages that it may not keep.
    assert_eq!(shell(&two, "fincore --bytes --noheadings --output RES file").trim(), "1048576");
}

fn a_chown_of_a_shared_file_needs_one_request() {
    let (cluster, one, two) = two_mounts();
    shell(&one, "mkdir tree; for n in $(seq 50); do echo $n > tree/$n; done; chmod u+s tree/1");
    cluster.sync();
    for mount in [&two, &one] {
        shell(mount, "ls -l tree");
    }
    let before = count(&one, "monitor_calls ");
    shell(&one, "chown -R 7:7 tree");
    let calls = count(&one, "monitor_calls ") - before;
    assert!(calls <= 70, "{calls} requests");
    assert_eq!(shell(&two, "stat -c '%a %u' tree/* | uniq"), "644 7\n");
}

fn a_chmod_that_races_with_a_chown_leaves_no_setuid_bit() {
    let (_cluster, one, two) = two_mounts();
    let set_ids =
        |path: &Path| as_user(USER, || fs::set_permissions(path, Permissions::from_mode(0o6755)));
    let mode = |path: &Path| fs::metadata(path).expect("it exists").mode() & 0o7777;
    for round in 0..30 {
        let paths = [&one, &two].map(|mount| mount.join(round.to_string()));
        fs::write(&paths[0], "program").expect("written");
        chown(&paths[0], Some(USER), Some(USER)).expect("changed");
        if round == 0 {
            set_ids(&paths[0]).expect("the owner may");
            assert_eq!(mode(&paths[1]), 0o6755);
        }
        assert_eq!(mode(&paths[1]), mode(&paths[0]));
        thread::scope(|scope| {
            scope.spawn(|| chown(&paths[1], Some(0), Some(0)).expect("changed"));
            if let Err(error) = set_ids(&paths[0]) {
                assert_eq!(error.kind(), ErrorKind::PermissionDenied);
            }
        });
        assert_eq!(mode(&paths[1]) & 0o6000, 0, "round {round}");
    }
}

fn make_common_directory(mount: &Path) {
    fs::create_dir(mount.join("common")).expect("made");
    fs::set_permissions(mount.join("common"), Permissions::from_mode(0o777)).expect("changed");
}
