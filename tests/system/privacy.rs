//! Tests of the permission to read old versions.

use std::path::Path;

use crate::common::cluster::{Cluster, OKAPIFS, text};
use crate::common::mounts::{shell, shell_as};
use crate::common::runner::tests;
use crate::common::tools::need;

tests![
    closing_a_file_closes_its_old_versions,
    an_old_path_stays_as_closed_as_it_was,
    a_subtree_mount_ignores_the_directories_above_it
];

const ALICE: u32 = 1501;
const BOB: u32 = 1502;
const STAFF: u32 = 1600;

fn cluster() -> Cluster {
    need(&["setpriv", "setfacl", "getfattr"]);
    let cluster = Cluster::new(3, 2, 1);
    cluster.without_history();
    shell(cluster.scratch(), "chmod 755 .");
    cluster
}

fn may(user: u32, dir: &Path, line: &str) -> bool {
    let output = shell_as(user, &[user, STAFF], dir, line);
    let said = text(&output);
    assert!(output.status.success() || said.contains("Permission denied"), "{line}: {said}");
    output.status.success()
}

/// Each change is made on another mount, in a directory of its own that has Alice's file `d/f`.
fn closing_a_file_closes_its_old_versions() {
    let mut cluster = cluster();
    let (here, there) = (cluster.mnt(), cluster.add_mount());
    let save = "cp -p d/f d/new; mv d/new d/f";
    let closing = [
        "chmod 600 d/f",
        "chmod 000 d/f",
        "chmod 700 d",
        "chmod 700 .",
        "chgrp 1600 d/f; chmod 604 d/f",
        "setfacl -m u:1502:--- d/f",
        "setfacl -m g:1600:r-- d",
        "chmod 600 d/f; rm d/f",
        "chmod 700 d; rm -r d",
        "chmod 700 d; rm d/f; chmod 755 d",
        "mkdir -m 700 private; mv d/f private",
        "mkdir -m 700 private; mv d private; rm -r private",
        "mv d/f f; chmod 700 d",
        "rm -r d; mkdir -m 700 d",
        &format!("{save}; chmod 600 d/f"),
        &format!("{save}; chmod 600 d/f; rm d/f; touch d/f; rm d/f"),
        &format!("{save}; chmod 600 d/f; mv d/f d/g"),
    ];
    let harmless = [
        "rm -r d",
        "mv d e",
        "chmod 600 d/f; chmod 644 d/f",
        "chgrp 1600 d d/f; chmod 750 d; chmod 640 d/f",
        "chmod 600 d/f; setfacl -m u:1502:r-- d/f; rm d/f",
        save,
    ];
    let changes = [&closing[..], &harmless].concat();
    for case in 0..changes.len() {
        let make =
            "mkdir -p $n/d; cd $n; echo old > d/f; setfattr -n user.a -v b d/f; ln -s x d/link";
        shell(&here, &format!("n={case}; {make}; chown -hR {ALICE} ."));
    }
    shell(&here, &format!("{OKAPIFS} snapshot create S ."));

    for (case, change) in changes.iter().enumerate() {
        let file = format!(".snapshot/S/{case}/d/f");
        assert!(may(BOB, &here, &format!("cat {file}")), "before {change}");
        shell(&there.join(case.to_string()), change);
        // The kernel keeps what root has just looked up.
        assert_eq!(shell(&here, &format!("stat -c %a {file}; cat {file}")), "644\nold\n");
        for read in ["cat", "getfattr -n user.a", "getfattr -n user.okapifs.md5"] {
            let line = format!("{read} {file}");
            assert_eq!(may(BOB, &here, &line), case >= closing.len(), "{change}; {line}");
            assert!(may(ALICE, &here, &line), "the owner after {change}; {line}");
        }
    }
    let closed = ".snapshot/S/2/d";
    shell(&here, &format!("readlink {closed}/link"));
    for line in [format!("ls {closed}"), format!("readlink -v {closed}/link")] {
        assert!(!may(BOB, &here, &line) && may(ALICE, &here, &line), "{line}");
    }
    shell(&here, &format!("chown {BOB} 0/d/f"));
    assert!(!may(ALICE, &here, "cat .snapshot/S/0/d/f"), "a former owner");
    let backup = "setpriv --reuid=7 --inh-caps=+dac_read_search --ambient-caps=+dac_read_search";
    assert_eq!(shell(&here, &format!("{backup} cat .snapshot/S/0/d/f")), "old\n");

    shell(&here, &format!("{OKAPIFS} snapshot delete S ."));
    cluster.assert_clean();
}

fn an_old_path_stays_as_closed_as_it_was() {
    let cluster = cluster();
    let mnt = cluster.mnt();
    let run = |line: &str| shell(&mnt, &line.replace("okapifs", OKAPIFS));
    run("mkdir -m 700 home vault; mkdir home/p public open; okapifs volume create vault/v");
    run("for f in home/p/pw vault/v/pw home/first open/f; do echo x > $f; done");
    run("ln home/first public/second; ln open/f home/f");
    run("okapifs snapshot create S .; okapifs snapshot create S vault/v");
    assert!(may(BOB, &mnt, "cat .snapshot/S/public/second"), "the other name was open");
    run("chmod 700 open; find .snapshot/S -ls");
    assert!(!may(BOB, &mnt, "cat .snapshot/S/open/f"), "both names are closed");

    run("rm home/p/pw vault/v/pw; mv home/p public; chmod 755 home vault");
    for dir in ["public/p", "vault/v"] {
        run(&format!("cat {dir}/.snapshot/S/pw"));
        for read in ["cat DIR/.snapshot/S/pw", "ls DIR/.snapshot/S/"] {
            assert!(!may(BOB, &mnt, &read.replace("DIR", dir)), "{read} of {dir}");
        }
        let history = shell_as(BOB, &[BOB], &mnt, &format!("okapifs history {dir}"));
        assert!(!text(&history).contains("pw"), "{}", text(&history));
    }
}

fn a_subtree_mount_ignores_the_directories_above_it() {
    let mut cluster = cluster();
    let make = "mkdir -m 700 app; mkdir app/data; echo x > app/data/f";
    shell(&cluster.mnt(), &format!("{make}; {OKAPIFS} snapshot create S .; rm app/data/f"));
    let monitor = cluster.status()["monitors"][0]["address"].as_str().expect("text").to_owned();
    let config = cluster.root().join("client").display().to_string();
    let data = cluster.mount_as(&config, &format!("{monitor}:/app/data"));
    assert!(may(BOB, &data, "cat .snapshot/S/f"));
}
